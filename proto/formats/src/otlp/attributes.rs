//! Decodes OTLP attributes into names and text values.

use base64::{Engine, prelude::BASE64_STANDARD};
use opentelemetry_proto::tonic::common::v1::{AnyValue, KeyValue, any_value::Value};
use prost::Message;
use proto::protobuf::{Fault, Reader, wire};
use std::collections::BTreeMap;

/// Maximum number of attributes of one resource, scope, data point or exemplar.
const ATTRIBUTES_MAX: usize = 4_096;

/// Maximum total encoded size of one set of attributes. Decoding needs many times as much memory.
pub(super) const BYTES_MAX: usize = 512 << 10;

/// Decoded attributes as pairs of name and text value.
pub(super) type Attributes = Vec<(String, String)>;

/// Calls `visit` with the contents of each occurrence of the length-delimited field `number` in `message`.
pub(super) fn for_each_field<'a>(
    message: &'a [u8],
    number: u32,
    mut visit: impl FnMut(&'a [u8]) -> Result<(), String>,
) -> Result<(), String> {
    let invalid = |fault: Fault| format!("invalid protobuf: {fault}");
    let mut reader = Reader::new(message);
    while let Some(tag) = reader.tag().map_err(invalid)? {
        if tag.field == number {
            tag.expect(wire::BYTES).map_err(invalid)?;
            visit(reader.bytes().map_err(invalid)?)?;
        } else {
            reader.skip(tag).map_err(invalid)?;
        }
    }
    Ok(())
}

/// The attributes in the repeated field `number` of `message`.
pub(super) fn decode(message: &[u8], number: u32) -> Result<Attributes, String> {
    let (mut attributes, mut bytes) = (Vec::with_capacity(16), 0);
    for_each_field(message, number, |encoded| {
        bytes += encoded.len();
        if attributes.len() == ATTRIBUTES_MAX || bytes > BYTES_MAX {
            return Err(format!(
                "more than {ATTRIBUTES_MAX} attributes or {BYTES_MAX} bytes of them"
            ));
        }
        let attribute = KeyValue::decode(encoded).map_err(|error| format!("invalid attribute: {error}"))?;
        attributes.push(pair(attribute));
        Ok(())
    })?;
    Ok(attributes)
}

/// Converts an attribute to its name and its value as text. Bytes become base64; arrays and maps become JSON.
pub(super) fn pair(attribute: KeyValue) -> (String, String) {
    let text = match attribute.value.and_then(|value| value.value) {
        None | Some(Value::StringValueStrindex(_)) => String::new(),
        Some(Value::StringValue(text)) => text,
        Some(Value::BytesValue(bytes)) => BASE64_STANDARD.encode(bytes),
        value => json(&AnyValue { value }),
    };
    (attribute.key, text)
}

fn json(value: &AnyValue) -> String {
    let string = |text: &str| serde_json::Value::from(text).to_string();
    match &value.value {
        None | Some(Value::StringValueStrindex(_)) => "null".to_owned(),
        Some(Value::StringValue(text)) => string(text),
        Some(Value::BytesValue(bytes)) => string(&BASE64_STANDARD.encode(bytes)),
        Some(Value::BoolValue(value)) => value.to_string(),
        Some(Value::IntValue(value)) => value.to_string(),
        Some(Value::DoubleValue(value)) => double(*value),
        Some(Value::ArrayValue(array)) => {
            format!("[{}]", array.values.iter().map(json).collect::<Vec<_>>().join(","))
        }
        Some(Value::KvlistValue(list)) => {
            let sorted: BTreeMap<_, _> = list.values.iter().map(|entry| (&entry.key, &entry.value)).collect();
            let entries = sorted
                .into_iter()
                .map(|(key, value)| format!("{}:{}", string(key), value.as_ref().map_or("null".to_owned(), json)));
            format!("{{{}}}", entries.collect::<Vec<_>>().join(","))
        }
    }
}

/// Formats a float as JavaScript does.
fn double(value: f64) -> String {
    match value.abs() {
        f64::INFINITY => if value > 0.0 { "Infinity" } else { "-Infinity" }.to_owned(),
        size if size >= 1e21 => format!("{value:e}").replace('e', "e+"),
        size if size > 0.0 && size < 1e-6 => format!("{value:e}"),
        _ => value.to_string(),
    }
}
