//! Deserializes a [`Node`] into a serde type.

use super::{
    error::Error,
    node::{Node, Value},
    scalar::{parse_bool, parse_bytes, parse_integer},
};
use serde::de::{DeserializeOwned, DeserializeSeed, Deserializer, IntoDeserializer, MapAccess, SeqAccess, Visitor};
use std::{iter::Enumerate, slice::Iter};

impl Node {
    /// Deserializes this value by the rules of the [module](super).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, Error> {
        T::deserialize(Decoder(self)).map_err(|error| error.at(self.line))
    }
}

struct Decoder<'n>(&'n Node);

impl Decoder<'_> {
    fn scalar<T: Default>(&self, parse: impl Fn(&str) -> Result<T, &'static str>) -> Result<T, Error> {
        match self.0.is_blank() {
            true => Ok(T::default()),
            false => parse(self.0.text()?).map_err(Error::new),
        }
    }
}

macro_rules! forward {
    ($target:ident: $($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
            self.$target(visitor)
        }
    )*};
}

impl<'de> Deserializer<'de> for Decoder<'_> {
    type Error = Error;

    /// Infers the type when the target does not specify one. An unquoted scalar becomes a boolean or number only if
    /// that value prints as the original text.
    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match &self.0.value {
            _ if self.0.is_blank() => visitor.visit_unit(),
            Value::List(_) => self.deserialize_seq(visitor),
            Value::Map(_) => self.deserialize_map(visitor),
            Value::Scalar { text, plain: false } => visitor.visit_str(text),
            Value::Scalar { text, .. } => match (text.parse(), text.parse::<serde_json::Number>()) {
                (Ok(boolean), _) => visitor.visit_bool(boolean),
                (_, Ok(number)) if number.to_string() == **text => match number.is_f64() {
                    true => self.deserialize_f64(visitor),
                    false => self.deserialize_i64(visitor),
                },
                _ => visitor.visit_str(text),
            },
        }
    }

    fn deserialize_bool<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_bool(self.scalar(parse_bool)?)
    }

    fn deserialize_i64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        let number = self.scalar(parse_integer)?;
        match (u64::try_from(number), i64::try_from(number)) {
            (Ok(number), _) => visitor.visit_u64(number),
            (_, Ok(number)) => visitor.visit_i64(number),
            _ => Err(Error::new("integer is out of range")),
        }
    }

    fn deserialize_f64<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_f64(self.scalar(|text| text.parse().map_err(|_| "expected a number"))?)
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_str(self.0.text()?)
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        match self.0.is_blank() {
            true => visitor.visit_none(),
            false => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: &str, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_seq(Items(self.0.items()?.iter().enumerate()))
    }

    fn deserialize_map<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Error> {
        visitor.visit_map(Entries {
            rest: self.0.entries()?.iter(),
            of_struct: false,
        })
    }

    fn deserialize_struct<V: Visitor<'de>>(self, _: &str, keys: &[&str], visitor: V) -> Result<V::Value, Error> {
        self.0.check_keys(keys)?;
        visitor.visit_map(Entries {
            rest: self.0.entries()?.iter(),
            of_struct: true,
        })
    }

    fn deserialize_enum<V: Visitor<'de>>(self, _: &str, variants: &[&str], visitor: V) -> Result<V::Value, Error> {
        let text = self.0.text()?;
        let variant = variants.iter().copied().find(|name| name.eq_ignore_ascii_case(text));
        visitor.visit_enum(variant.unwrap_or(text).into_deserializer())
    }

    forward!(deserialize_i64: deserialize_i8 deserialize_i16 deserialize_i32);
    forward!(deserialize_i64: deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64);
    forward!(deserialize_f64: deserialize_f32);
    forward!(deserialize_str: deserialize_string deserialize_char deserialize_identifier);
    serde::forward_to_deserialize_any!(bytes byte_buf unit unit_struct tuple tuple_struct ignored_any);
}

struct Items<'n>(Enumerate<Iter<'n, Node>>);

impl<'de> SeqAccess<'de> for Items<'_> {
    type Error = Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some((index, item)) = self.0.next() else {
            return Ok(None);
        };
        let decoded = seed.deserialize(Decoder(item));
        decoded
            .map(Some)
            .map_err(|error| error.at(item.line).under_index(index))
    }
}

struct Entries<'n> {
    rest: Iter<'n, (Node, Node)>,
    of_struct: bool,
}

impl<'de> MapAccess<'de> for Entries<'_> {
    type Error = Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, Error> {
        let Some((key, _)) = self.rest.as_slice().first() else {
            return Ok(None);
        };
        seed.deserialize(Decoder(key))
            .map(Some)
            .map_err(|error| error.at(key.line))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, Error> {
        let (key, value) = self.rest.next().ok_or_else(|| Error::new("value without a key"))?;
        let name = key.text()?;
        let mut value = value.clone();
        if self.of_struct && name.contains("bytes") && !value.is_blank() {
            let bytes = parse_bytes(value.text()?).map_err(|message| key.error(message).under_key(name))?;
            value = Node::scalar(&bytes.to_string(), true, value.line);
        }
        seed.deserialize(Decoder(&value))
            .map_err(|error| error.at(key.line).under_key(name))
    }
}
