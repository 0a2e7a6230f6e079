//! Transcodes OTLP/JSON to protobuf in one pass, so that one decoder serves both.
//!
//! The serde support of `opentelemetry-proto` is not used: it builds the whole request in memory, and it reads a metric
//! with one field that it cannot parse, such as `"asDouble": "NaN"`, as a metric without data.

use base64::{
    Engine,
    prelude::{BASE64_STANDARD_NO_PAD, BASE64_URL_SAFE_NO_PAD},
};
use model::error::{ErrorKind, Fault};
use proto::protobuf::{put_bytes, put_double, put_integer, put_tag, put_varint, wire, zigzag};
use serde::de::{
    self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::value::RawValue;
use std::fmt;

#[derive(Clone, Copy)]
enum Type {
    Message(&'static Schema),
    /// A JSON array whose elements have the given type.
    Repeated(&'static Type),
    String,
    Hex,
    Base64,
    Bool,
    Int,
    Uint,
    Sint32,
    Fixed,
    Sfixed,
    Double,
    Temporality,
}

/// Lists the JSON name, protobuf field number and type of each field that the decoder reads from a message. Other
/// fields are skipped, as OTLP requires.
struct Schema(&'static [(&'static str, u32, Type)]);

use Type::{Base64, Bool, Double, Fixed, Hex, Int, Message, Repeated, Sfixed, Sint32, Temporality, Uint};

static REQUEST: Schema = Schema(&[("resourceMetrics", 1, Repeated(&Message(&RESOURCE_METRICS)))]);
static RESOURCE_METRICS: Schema = Schema(&[
    ("resource", 1, Message(&RESOURCE)),
    ("scopeMetrics", 2, Repeated(&Message(&SCOPE_METRICS))),
    ("instrumentationLibraryMetrics", 2, Repeated(&Message(&SCOPE_METRICS))),
]);
static RESOURCE: Schema = Schema(&[("attributes", 1, Repeated(&KEY_VALUE_TYPE))]);
static SCOPE_METRICS: Schema = Schema(&[
    ("scope", 1, Message(&SCOPE)),
    ("metrics", 2, Repeated(&Message(&METRIC))),
    ("schemaUrl", 3, Type::String),
]);
static SCOPE: Schema = Schema(&[
    ("name", 1, Type::String),
    ("version", 2, Type::String),
    ("attributes", 3, Repeated(&KEY_VALUE_TYPE)),
]);
static METRIC: Schema = Schema(&[
    ("name", 1, Type::String),
    ("description", 2, Type::String),
    ("unit", 3, Type::String),
    ("gauge", 5, Message(&SUM)),
    ("sum", 7, Message(&SUM)),
    ("histogram", 9, Message(&HISTOGRAM)),
    ("exponentialHistogram", 10, Message(&EXPONENTIAL)),
    ("summary", 11, Message(&SUMMARY)),
]);
static SUM: Schema = Schema(&[
    ("dataPoints", 1, Repeated(&Message(&NUMBER_POINT))),
    ("aggregationTemporality", 2, Temporality),
    ("isMonotonic", 3, Bool),
]);
static HISTOGRAM: Schema = Schema(&[
    ("dataPoints", 1, Repeated(&Message(&HISTOGRAM_POINT))),
    ("aggregationTemporality", 2, Temporality),
]);
static EXPONENTIAL: Schema = Schema(&[
    ("dataPoints", 1, Repeated(&Message(&EXPONENTIAL_POINT))),
    ("aggregationTemporality", 2, Temporality),
]);
static SUMMARY: Schema = Schema(&[("dataPoints", 1, Repeated(&Message(&SUMMARY_POINT)))]);
static NUMBER_POINT: Schema = Schema(&[
    ("attributes", 7, Repeated(&KEY_VALUE_TYPE)),
    ("startTimeUnixNano", 2, Fixed),
    ("timeUnixNano", 3, Fixed),
    ("asDouble", 4, Double),
    ("asInt", 6, Sfixed),
    ("exemplars", 5, Repeated(&Message(&EXEMPLAR))),
    ("flags", 8, Uint),
]);
static HISTOGRAM_POINT: Schema = Schema(&[
    ("attributes", 9, Repeated(&KEY_VALUE_TYPE)),
    ("startTimeUnixNano", 2, Fixed),
    ("timeUnixNano", 3, Fixed),
    ("count", 4, Fixed),
    ("sum", 5, Double),
    ("bucketCounts", 6, Repeated(&Fixed)),
    ("explicitBounds", 7, Repeated(&Double)),
    ("exemplars", 8, Repeated(&Message(&EXEMPLAR))),
    ("flags", 10, Uint),
]);
static EXPONENTIAL_POINT: Schema = Schema(&[
    ("attributes", 1, Repeated(&KEY_VALUE_TYPE)),
    ("startTimeUnixNano", 2, Fixed),
    ("timeUnixNano", 3, Fixed),
    ("count", 4, Fixed),
    ("sum", 5, Double),
    ("scale", 6, Sint32),
    ("zeroCount", 7, Fixed),
    ("positive", 8, Message(&BUCKETS)),
    ("negative", 9, Message(&BUCKETS)),
    ("flags", 10, Uint),
    ("exemplars", 11, Repeated(&Message(&EXEMPLAR))),
    ("zeroThreshold", 14, Double),
]);
static BUCKETS: Schema = Schema(&[("offset", 1, Sint32), ("bucketCounts", 2, Repeated(&Uint))]);
static SUMMARY_POINT: Schema = Schema(&[
    ("attributes", 7, Repeated(&KEY_VALUE_TYPE)),
    ("startTimeUnixNano", 2, Fixed),
    ("timeUnixNano", 3, Fixed),
    ("count", 4, Fixed),
    ("sum", 5, Double),
    ("quantileValues", 6, Repeated(&Message(&QUANTILE))),
    ("flags", 8, Uint),
]);
static QUANTILE: Schema = Schema(&[("quantile", 1, Double), ("value", 2, Double)]);
static EXEMPLAR: Schema = Schema(&[
    ("filteredAttributes", 7, Repeated(&KEY_VALUE_TYPE)),
    ("timeUnixNano", 2, Fixed),
    ("asDouble", 3, Double),
    ("asInt", 6, Sfixed),
    ("spanId", 4, Hex),
    ("traceId", 5, Hex),
]);
static KEY_VALUE_TYPE: Type = Message(&KEY_VALUE);
static KEY_VALUE: Schema = Schema(&[("key", 1, Type::String), ("value", 2, Message(&ANY_VALUE))]);
static ANY_VALUE: Schema = Schema(&[
    ("stringValue", 1, Type::String),
    ("boolValue", 2, Bool),
    ("intValue", 3, Int),
    ("doubleValue", 4, Double),
    ("arrayValue", 5, Message(&ARRAY)),
    ("kvlistValue", 6, Message(&KEY_VALUE_LIST)),
    ("bytesValue", 7, Base64),
]);
static ARRAY: Schema = Schema(&[("values", 1, Repeated(&Message(&ANY_VALUE)))]);
static KEY_VALUE_LIST: Schema = Schema(&[("values", 1, Repeated(&KEY_VALUE_TYPE))]);

/// Transcodes the OTLP/JSON request in `json` to protobuf, replacing the contents of `out`. Fails if the output exceeds
/// `limit` bytes.
pub fn transcode(json: &[u8], out: &mut Vec<u8>, limit: usize) -> Result<(), Fault> {
    out.clear();
    let json = json.strip_prefix("\u{feff}".as_bytes()).unwrap_or(json);
    let invalid = |error: &dyn fmt::Display| format!("invalid OTLP JSON: {error}");
    let mut deserializer = serde_json::Deserializer::from_str(str::from_utf8(json).map_err(|error| invalid(&error))?);
    let request = Field {
        name: "the request",
        number: 0,
        kind: Message(&REQUEST),
        out,
        limit,
    };
    let result = deserializer.deserialize_map(request).and_then(|()| deserializer.end());
    result.map_err(|error| match out.len() > limit {
        true => ErrorKind::TooLarge.because(invalid(&error)),
        false => invalid(&error).into(),
    })
}

/// A serde visitor that reads the JSON value of one field and appends it to `out` as protobuf.
struct Field<'a> {
    name: &'static str,
    /// The protobuf field number, or 0 for the top-level request, which is written without a tag or length.
    number: u32,
    kind: Type,
    out: &'a mut Vec<u8>,
    limit: usize,
}

impl Field<'_> {
    fn inner(&mut self, (name, number, kind): (&'static str, u32, Type)) -> Field<'_> {
        Field {
            name,
            number,
            kind,
            out: self.out,
            limit: self.limit,
        }
    }

    fn integer<E: de::Error>(self, value: i128) -> Result<(), E> {
        let (unsigned, signed) = (u64::try_from(value).is_ok(), i64::try_from(value).is_ok());
        let (out, number, bits) = (&mut *self.out, self.number, value as u64);
        match self.kind {
            Uint if unsigned => put_integer(out, number, bits),
            Int | Temporality if signed => put_integer(out, number, bits),
            Sint32 if i32::try_from(value).is_ok() => put_integer(out, number, zigzag(value as i64)),
            Fixed if unsigned => put_double(out, number, f64::from_bits(bits)),
            Sfixed if signed => put_double(out, number, f64::from_bits(bits)),
            _ => return Err(E::invalid_value(Unexpected::Other(&format!("number {value}")), &self)),
        }
        Ok(())
    }
}

impl<'de> DeserializeSeed<'de> for Field<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        if self.out.len() > self.limit {
            let text = format!("the decoded request exceeds the limit of {} bytes", self.limit);
            return Err(de::Error::custom(text));
        }
        if !matches!(self.kind, Double) {
            return deserializer.deserialize_any(self);
        }
        // Parse the number from its raw text, because the float parser of `serde_json` may be wrong in the last digit.
        match <&RawValue>::deserialize(deserializer)?.get() {
            "null" => Ok(()),
            text => self.visit_str(text.trim_matches('"')),
        }
    }
}

impl<'de> Visitor<'de> for Field<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = match self.kind {
            Message(_) => "an object",
            Repeated(_) => "an array",
            Type::String => "a string",
            Hex => "hexadecimal digits",
            Base64 => "base64",
            Bool => "true or false",
            Int | Sint32 | Sfixed | Temporality => "an integer",
            Uint | Fixed => "an unsigned integer",
            Double => "a number",
        };
        write!(f, "{kind} for {}", self.name)
    }

    fn visit_unit<E: de::Error>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_bool<E: de::Error>(self, value: bool) -> Result<(), E> {
        match self.kind {
            Bool => put_integer(self.out, self.number, value.into()),
            _ => return Err(E::invalid_type(Unexpected::Bool(value), &self)),
        }
        Ok(())
    }

    fn visit_u64<E: de::Error>(self, value: u64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_i64<E: de::Error>(self, value: i64) -> Result<(), E> {
        self.integer(value.into())
    }

    fn visit_f64<E: de::Error>(self, value: f64) -> Result<(), E> {
        match value.fract() == 0.0 {
            true => self.integer(value as i128),
            false => Err(E::invalid_type(Unexpected::Float(value), &self)),
        }
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<(), E> {
        let (out, number) = (&mut *self.out, self.number);
        let written = match self.kind {
            Type::String => {
                put_bytes(out, number, text.as_bytes());
                Some(())
            }
            Hex => hex(text).map(|bytes| put_bytes(out, number, &bytes)),
            Base64 => base64(text).map(|bytes| put_bytes(out, number, &bytes)),
            Double => text.parse().ok().map(|value| put_double(out, number, value)),
            Temporality if text.starts_with("AGGREGATION_TEMPORALITY_") => ["_UNSPECIFIED", "_DELTA", "_CUMULATIVE"]
                .iter()
                .position(|name| text.ends_with(name))
                .map(|value| put_integer(out, number, value as u64)),
            _ => match text.parse() {
                Ok(value) => return self.integer(value),
                Err(_) => None,
            },
        };
        written.ok_or_else(|| E::invalid_value(Unexpected::Str(&text[..text.floor_char_boundary(60)]), &self))
    }

    fn visit_seq<A: SeqAccess<'de>>(mut self, mut elements: A) -> Result<(), A::Error> {
        let Repeated(kind) = self.kind else {
            return Err(de::Error::invalid_type(Unexpected::Seq, &self));
        };
        let element = (self.name, self.number, *kind);
        while elements.next_element_seed(self.inner(element))?.is_some() {}
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut entries: A) -> Result<(), A::Error> {
        let Message(schema) = self.kind else {
            return Err(de::Error::invalid_type(Unexpected::Map, &self));
        };
        if self.number > 0 {
            put_tag(self.out, self.number, wire::BYTES);
            self.out.push(0);
        }
        let (start, mut has_known, mut has_unknown) = (self.out.len(), false, false);
        while let Some(field) = entries.next_key_seed(schema)? {
            match field {
                Some(field) => has_known = entries.next_value_seed(self.inner(field)).map(|()| true)?,
                None => has_unknown = entries.next_value::<IgnoredAny>().map(|_| true)?,
            }
        }
        let len = self.out.len() - start;
        if self.number == 0 {
            // Reject a body with only unknown fields, such as traces sent to the wrong URL. Success would imply that
            // they were stored.
            if has_unknown && !has_known {
                return Err(de::Error::missing_field("resourceMetrics"));
            }
        } else if len < 0x80 {
            self.out[start - 1] = len as u8;
        } else {
            // Only one byte was reserved for the length prefix, so insert the remaining varint bytes before the
            // message.
            self.out[start - 1] = len as u8 | 0x80;
            put_varint(self.out, len as u64 >> 7);
            let added = self.out.len() - start - len;
            self.out[start..].rotate_right(added);
        }
        Ok(())
    }
}

/// Finds the field that a JSON key names, in camel case or, as protobuf parsers allow, in snake case.
impl<'de> DeserializeSeed<'de> for &'static Schema {
    type Value = Option<(&'static str, u32, Type)>;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Self::Value, D::Error> {
        deserializer.deserialize_str(self)
    }
}

impl Visitor<'_> for &'static Schema {
    type Value = Option<(&'static str, u32, Type)>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a field name")
    }

    fn visit_str<E: de::Error>(self, key: &str) -> Result<Self::Value, E> {
        let letters = || key.bytes().filter(|byte| *byte != b'_');
        let is_snake_case = |name: &str| name.bytes().map(|byte| byte.to_ascii_lowercase()).eq(letters());
        let exact = self.0.iter().find(|(name, ..)| *name == key);
        Ok(exact
            .or_else(|| self.0.iter().find(|(name, ..)| is_snake_case(name)))
            .copied())
    }
}

fn hex(text: &str) -> Option<Vec<u8>> {
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let (pairs, []) = text.as_bytes().as_chunks() else {
        return None;
    };
    pairs
        .iter()
        .map(|[high, low]| Some((digit(*high)? << 4 | digit(*low)?) as u8))
        .collect()
}

fn base64(text: &str) -> Option<Vec<u8>> {
    let text = text.trim_end_matches('=');
    BASE64_STANDARD_NO_PAD
        .decode(text)
        .or_else(|_| BASE64_URL_SAFE_NO_PAD.decode(text))
        .ok()
}
