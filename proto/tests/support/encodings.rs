//! Seeded random messages of a schema, and the many valid encodings of one message. Uses prost only, none of our
//! codecs.
#![allow(dead_code, reason = "shared by the tests of proto and receiver")]

use prost::encoding::{WireType, decode_key, decode_varint, encode_key, encode_varint};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use std::collections::{BTreeMap, VecDeque};

/// The content of a message as text, without unknown fields and independent of its encoding.
pub(crate) fn content(message: &DynamicMessage) -> String {
    fn show(value: &Value) -> String {
        match value {
            Value::Message(message) => content(message),
            Value::List(values) => values.iter().map(|value| show(value) + ",").collect(),
            Value::Map(map) => format!(
                "{:?}",
                BTreeMap::from_iter(map.iter().map(|(key, value)| (key, show(value))))
            ),
            scalar => format!("{scalar:?}"),
        }
    }
    let fields = message
        .fields()
        .map(|(field, value)| format!("{}: {}", field.name(), show(value)));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(" "))
}

/// A generator of random protobuf messages and encodings. The field is its SplitMix64 state.
pub(crate) struct Generator(pub(crate) u64);

impl Generator {
    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.bits() % bound as u64) as usize
    }

    fn bits(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let x = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    /// A message with random values. Its histograms are valid.
    pub(crate) fn message(&mut self, schema: &MessageDescriptor) -> DynamicMessage {
        if schema.name() == "Histogram" {
            return self.histogram(schema);
        }
        let mut message = DynamicMessage::new(schema.clone());
        for field in schema.fields() {
            let (kind, count) = (field.kind(), self.below(4));
            let value = match kind.as_message() {
                _ if count == 0 => continue,
                Some(entry) if field.is_map() => {
                    let values = entry.map_entry_value_field().kind();
                    let pair = |_| (self.value(&Kind::String).into_map_key().unwrap(), self.value(&values));
                    Value::Map((0..count).map(pair).collect())
                }
                _ if field.is_list() => Value::List((0..count).map(|_| self.value(&kind)).collect()),
                _ => self.value(&kind),
            };
            message.set_field(&field, value);
        }
        message
    }

    fn value(&mut self, kind: &Kind) -> Value {
        let number = self.bits() as i64 >> self.below(64);
        match kind {
            Kind::Message(schema) => Value::Message(self.message(schema)),
            Kind::Enum(values) => Value::EnumNumber(self.below(values.values().len()) as i32),
            Kind::Int32 => Value::I32(self.below(8) as i32),
            Kind::Uint32 => Value::U32(number as u32),
            Kind::Int64 => Value::I64(number),
            Kind::Uint64 => Value::U64(number as u64),
            Kind::Double => Value::F64(number as f64 / 8.0),
            Kind::Bool => Value::Bool(true),
            Kind::String => Value::String(format!("é{number}").repeat([1, 1, 1, 20][self.below(4)])),
            Kind::Bytes => Value::Bytes(number.to_le_bytes().to_vec().into()),
            other => panic!("no generator for {other:?}"),
        }
    }

    fn histogram(&mut self, schema: &MessageDescriptor) -> DynamicMessage {
        let mut message = DynamicMessage::new(schema.clone());
        let mut set = |name: &str, value| message.set_field_by_name(name, value);
        let (integer, custom) = (self.below(2) == 0, self.below(3) == 0);
        let zero = if custom { 0 } else { self.below(5) };
        let mut total = zero;
        for side in &["positive", "negative"][..if custom { 1 } else { 2 }] {
            let kind = schema.get_field_by_name("positive_spans").unwrap().kind();
            let (mut spans, mut buckets, mut previous) = (Vec::new(), Vec::new(), 0);
            for index in 0..self.below(3) {
                let (mut span, length) = (
                    DynamicMessage::new(kind.as_message().unwrap().clone()),
                    1 + self.below(3),
                );
                let shift = if index == 0 && !custom { 2 } else { 0 };
                span.set_field_by_name("offset", Value::I32(self.below(4) as i32 - shift));
                span.set_field_by_name("length", Value::U32(length as u32));
                spans.push(Value::Message(span));
                for count in (0..length).map(|_| self.below(300)) {
                    buckets.push(match integer {
                        true => Value::I64(count as i64 - previous),
                        false => Value::F64(count as f64),
                    });
                    (total, previous) = (total + count, count as i64);
                }
            }
            set(&format!("{side}_spans"), Value::List(spans));
            set(
                &format!("{side}_{}", if integer { "deltas" } else { "counts" }),
                Value::List(buckets),
            );
        }
        for (name, count) in [("count", total), ("zero_count", zero)] {
            match integer {
                true => set(&format!("{name}_int"), Value::U64(count as u64)),
                false => set(&format!("{name}_float"), Value::F64(count as f64)),
            }
        }
        if custom {
            set("schema", Value::I32(-53));
            set(
                "custom_values",
                Value::List((0..12).map(|bound| Value::F64(bound.into())).collect()),
            );
        } else {
            set("schema", Value::I32(self.below(13) as i32 - 4));
            set("zero_threshold", Value::F64(0.001));
        }
        set("sum", self.value(&Kind::Double));
        set("timestamp", self.value(&Kind::Int64));
        set("reset_hint", Value::EnumNumber(self.below(4) as i32));
        message
    }

    /// Another encoding of `bytes`, checked by prost to mean the same: fields reordered, scalars overwritten, lists
    /// unpacked or split, messages split, varints padded and unknown fields added.
    pub(crate) fn reencode(&mut self, schema: &MessageDescriptor, bytes: &[u8]) -> Vec<u8> {
        let other = self.fields(schema, bytes).concat();
        let decoded = |bytes| content(&DynamicMessage::decode(schema.clone(), bytes).unwrap());
        assert_eq!(decoded(&other[..]), decoded(bytes));
        other
    }

    fn fields(&mut self, schema: &MessageDescriptor, mut bytes: &[u8]) -> Vec<Vec<u8>> {
        // Leave a quarter of the messages in their usual encoding, so that the decoder alternates between its fast and
        // general paths.
        if self.below(4) == 0 {
            return vec![bytes.to_vec()];
        }
        let mut by_number = BTreeMap::<u32, VecDeque<Vec<u8>>>::new();
        while !bytes.is_empty() {
            let (number, wire) = decode_key(&mut bytes).unwrap();
            let field = schema.get_field(number).expect("a field of the schema");
            let parts = self.occurrences(&field, wire, take_value(&mut bytes, wire));
            let encoded = parts.into_iter().map(|(wire, value)| self.field(number, wire, &value));
            by_number.entry(number).or_default().extend(encoded);
        }
        let number = [1 + self.below(16) as u32, 1000, (1 << 29) - 1][self.below(3)];
        if self.below(2) == 0 && schema.get_field(number).is_none() {
            by_number.entry(number).or_default().push_back(self.unknown(number));
        }
        let (mut queues, mut out) = (Vec::from_iter(by_number.into_values()), Vec::new());
        let shuffle = self.below(2) == 0;
        while !queues.is_empty() {
            let index = if shuffle { self.below(queues.len()) } else { 0 };
            out.extend(queues[index].pop_front());
            queues.retain(|queue| !queue.is_empty());
        }
        out
    }

    /// Returns one or more occurrences of `field`, as wire type and bytes, that together decode to `value`.
    fn occurrences(&mut self, field: &FieldDescriptor, wire: WireType, mut value: &[u8]) -> Vec<(WireType, Vec<u8>)> {
        // Never split a oneof member into two occurrences: Go's generated decoders keep only the last one, whereas
        // prost merges them.
        let singular = !field.is_list() && !field.is_map() && field.containing_oneof().is_none();
        let twice = singular && self.below(3) == 0;
        if let Kind::Message(schema) = field.kind() {
            let fields = self.fields(&schema, value);
            let (first, second) = fields.split_at(self.below(fields.len() + 1));
            return match twice {
                true => vec![(wire, first.concat()), (wire, second.concat())],
                false => vec![(wire, fields.concat())],
            };
        }
        let mut parts = Vec::new();
        if field.is_packed() {
            let element = field.kind().wire_type();
            while !value.is_empty() && self.below(3) > 0 {
                parts.push(([wire, element][self.below(2)], take_value(&mut value, element).to_vec()));
            }
        } else if twice {
            parts.push((wire, vec![1; if wire == WireType::Varint { 1 } else { 8 }]));
        }
        parts.push((wire, value.to_vec()));
        parts
    }

    fn unknown(&mut self, number: u32) -> Vec<u8> {
        match self.below(5) {
            0 => self.field(number, WireType::Varint, &[0x81, 1]),
            1 => self.field(number, WireType::SixtyFourBit, &[0x0a; 8]),
            2 => self.field(number, WireType::ThirtyTwoBit, &[0x12; 4]),
            // An unknown field whose content looks like the trailing sample that the fast paths expect in a series.
            3 => self.field(
                number,
                WireType::LengthDelimited,
                b"\x12\x07\x10\x80\xd0\x95\xff\xbc\x31",
            ),
            _ => [
                self.field(number, WireType::StartGroup, &[0x08, 1]),
                self.field(number, WireType::EndGroup, &[]),
            ]
            .concat(),
        }
    }

    fn field(&mut self, number: u32, wire: WireType, value: &[u8]) -> Vec<u8> {
        let mut out = Vec::new();
        encode_key(number, wire, &mut out);
        self.pad_varint(&mut out);
        if wire == WireType::LengthDelimited {
            encode_varint(value.len() as u64, &mut out);
            self.pad_varint(&mut out);
        }
        out.extend(value);
        if wire == WireType::Varint && value.len() < 10 {
            self.pad_varint(&mut out);
        }
        out
    }

    /// Sometimes adds a redundant byte to the varint that `out` ends with.
    fn pad_varint(&mut self, out: &mut Vec<u8>) {
        if self.below(16) == 0 {
            *out.last_mut().unwrap() |= 0x80;
            out.push(0);
        }
    }
}

fn take_value<'a>(bytes: &mut &'a [u8], wire: WireType) -> &'a [u8] {
    let length = match wire {
        WireType::Varint => 1 + bytes.iter().position(|byte| *byte < 0x80).unwrap(),
        WireType::SixtyFourBit => 8,
        WireType::LengthDelimited => decode_varint(bytes).unwrap() as usize,
        other => panic!("no schema uses {other:?}"),
    };
    bytes.split_off(..length).unwrap()
}
