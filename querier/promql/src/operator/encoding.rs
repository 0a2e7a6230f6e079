//! The primitives of a partial result: numbers are 64 bits, little-endian, and a text is its length and its bytes.

use crate::query::QueryError;
use model::label::Labels;

pub(super) fn malformed() -> QueryError {
    QueryError::Internal("malformed partial aggregation result".into())
}

#[derive(Default)]
pub(super) struct Writer(pub(super) Vec<u8>);

impl Writer {
    pub(super) fn number(&mut self, number: u64) {
        self.0.extend(number.to_le_bytes());
    }

    pub(super) fn float(&mut self, value: f64) {
        self.number(value.to_bits());
    }

    pub(super) fn flag(&mut self, flag: bool) {
        self.0.push(flag.into());
    }

    pub(super) fn text(&mut self, text: &str) {
        self.number(text.len() as u64);
        self.0.extend(text.as_bytes());
    }

    pub(super) fn labels(&mut self, labels: &Labels) {
        self.number(labels.len() as u64);
        for (name, value) in labels.iter() {
            self.text(name);
            self.text(value);
        }
    }
}

pub(super) struct Reader<'a>(pub(super) &'a [u8]);

impl<'a> Reader<'a> {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn number(&mut self) -> Option<u64> {
        Some(u64::from_le_bytes(self.0.split_off(..8)?.try_into().ok()?))
    }

    pub(super) fn float(&mut self) -> Option<f64> {
        self.number().map(f64::from_bits)
    }

    pub(super) fn flag(&mut self) -> Option<bool> {
        Some(*self.0.split_off_first()? != 0)
    }

    pub(super) fn text(&mut self) -> Option<&'a str> {
        let len = usize::try_from(self.number()?).ok()?;
        std::str::from_utf8(self.0.split_off(..len)?).ok()
    }

    pub(super) fn labels(&mut self) -> Option<Labels> {
        let pairs = (0..self.number()?).map(|_| Some((self.text()?, self.text()?)));
        Labels::new(pairs.collect::<Option<Vec<_>>>()?).ok()
    }
}
