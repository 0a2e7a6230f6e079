//! Binary encoding of the values in a partial aggregation result. Numbers are 64-bit little-endian, and strings are
//! length-prefixed.

use crate::query::QueryError;
use model::{
    histogram::{Histogram, ResetHint, Span},
    label::Labels,
};

/// The counter reset hints. A hint is encoded as its index in this array.
const RESET_HINTS: [ResetHint; 4] = [
    ResetHint::Unknown,
    ResetHint::Reset,
    ResetHint::NotReset,
    ResetHint::Gauge,
];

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

    pub(super) fn histogram(&mut self, histogram: &Histogram) {
        self.flag(histogram.integer);
        self.number(
            RESET_HINTS
                .iter()
                .take_while(|hint| **hint != histogram.reset_hint)
                .count() as u64,
        );
        self.number(histogram.schema.cast_unsigned().into());
        for value in [
            histogram.zero_threshold,
            histogram.zero_count,
            histogram.count,
            histogram.sum,
        ] {
            self.float(value);
        }
        for spans in [&histogram.positive_spans, &histogram.negative_spans] {
            self.number(spans.len() as u64);
            for span in spans {
                self.number(u64::from(span.offset.cast_unsigned()) << 32 | u64::from(span.length));
            }
        }
        for values in [
            &histogram.positive_buckets,
            &histogram.negative_buckets,
            &histogram.custom_values,
        ] {
            self.number(values.len() as u64);
            values.iter().for_each(|value| self.float(*value));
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

    /// Reads an index, which must be less than `count`.
    pub(super) fn step(&mut self, count: usize) -> Option<usize> {
        usize::try_from(self.number()?).ok().filter(|step| *step < count)
    }

    fn list<T>(&mut self, read: impl Fn(&mut Self) -> Option<T>) -> Option<Vec<T>> {
        (0..self.number()?).map(|_| read(self)).collect()
    }

    pub(super) fn histogram(&mut self) -> Option<Histogram> {
        let span = |input: &mut Self| {
            input.number().map(|number| Span {
                offset: (number >> 32) as i32,
                length: number as u32,
            })
        };
        let histogram = Histogram {
            integer: self.flag()?,
            reset_hint: RESET_HINTS[self.step(RESET_HINTS.len())?],
            schema: self.number()? as i32,
            zero_threshold: self.float()?,
            zero_count: self.float()?,
            count: self.float()?,
            sum: self.float()?,
            positive_spans: self.list(span)?,
            negative_spans: self.list(span)?,
            positive_buckets: self.list(Self::float)?,
            negative_buckets: self.list(Self::float)?,
            custom_values: self.list(Self::float)?,
        };
        let fits = |spans: &[Span], buckets: &[f64]| {
            spans.iter().map(|span| u64::from(span.length)).sum::<u64>() == buckets.len() as u64
        };
        let is_whole = fits(&histogram.positive_spans, &histogram.positive_buckets)
            && fits(&histogram.negative_spans, &histogram.negative_buckets);
        is_whole.then_some(histogram)
    }
}
