//! The series table of one connection, with samples in Prometheus's XOR encoding.

use super::log::Log;
use std::{
    collections::HashMap,
    hash::{BuildHasher, RandomState},
};

/// Samples per full chunk, as in Prometheus.
const CHUNK_SAMPLES: u8 = 120;

/// Tags of the protobuf fields that the parser reads.
const SERIES: u8 = 0x0a;
const LABEL: u8 = 0x0a;
const SAMPLE: u8 = 0x12;
const VALUE: u8 = 0x09;
const TIMESTAMP: u8 = 0x10;

/// All series in order of first arrival. Senders repeat that order, so one comparison with the label bytes of the next
/// entry usually replaces a hash lookup.
#[derive(Default)]
pub(super) struct Table {
    /// The concatenated label bytes of all series, and the end offset of each.
    labels: Vec<u8>,
    ends: Vec<usize>,
    series: Vec<Series>,
    /// Series numbers by hash of the label bytes; collisions use linear probing.
    index: HashMap<u64, u32>,
    hasher: RandomState,
    next: u32,
    /// Complete chunks.
    sealed: Vec<u8>,
}

impl Table {
    /// Stores all samples of a request. Returns `None` if the message is malformed.
    pub(super) fn take(&mut self, mut message: &[u8], log: &mut Log) -> Option<()> {
        while let Some((&SERIES, rest)) = message.split_first() {
            let (series, remaining) = prefixed(rest)?;
            self.series(series, log)?;
            message = remaining;
        }
        message.is_empty().then_some(())
    }

    fn series(&mut self, message: &[u8], log: &mut Log) -> Option<()> {
        let (number, mut samples) = match self.expected(message) {
            Some(samples) => (self.next, samples),
            None => self.find(message)?,
        };
        self.next = number + 1;
        let series = &mut self.series[number as usize];
        while let Some((&SAMPLE, rest)) = samples.split_first() {
            let (sample, remaining) = prefixed(rest)?;
            let (at, bits) = read_sample(sample)?;
            log.push(number, at, bits ^ series.bits);
            series.append(at, bits, &mut self.sealed);
            samples = remaining;
        }
        samples.is_empty().then_some(())
    }

    fn labels_of(&self, number: u32) -> Option<&[u8]> {
        let number = number as usize;
        let begin = number.checked_sub(1).map_or(0, |before| self.ends[before]);
        Some(&self.labels[begin..*self.ends.get(number)?])
    }

    /// If `message` starts with the labels of the series that is expected next, returns the bytes after those labels.
    #[inline]
    fn expected<'m>(&self, message: &'m [u8]) -> Option<&'m [u8]> {
        let samples = message.strip_prefix(self.labels_of(self.next)?)?;
        samples.starts_with(&[SAMPLE]).then_some(samples)
    }

    /// Looks up or creates a series by its labels. Returns its number and the bytes after the labels.
    fn find<'m>(&mut self, message: &'m [u8]) -> Option<(u32, &'m [u8])> {
        let mut samples = message;
        while let Some((&LABEL, rest)) = samples.split_first() {
            samples = prefixed(rest)?.1;
        }
        let labels = &message[..message.len() - samples.len()];
        let mut hash = self.hasher.hash_one(labels);
        while let Some(&number) = self.index.get(&hash) {
            if self.labels_of(number) == Some(labels) {
                return Some((number, samples));
            }
            hash = hash.wrapping_add(1);
        }
        let number = self.series.len() as u32;
        self.index.insert(hash, number);
        self.labels.extend_from_slice(labels);
        self.ends.push(self.labels.len());
        self.series.push(Series::default());
        Some((number, samples))
    }
}

fn varint(bytes: &[u8]) -> Option<(u64, &[u8])> {
    let mut value = 0;
    for (index, byte) in bytes.iter().enumerate().take(10) {
        value |= u64::from(byte & 0x7f) << (7 * index);
        if *byte < 0x80 {
            return Some((value, &bytes[index + 1..]));
        }
    }
    None
}

/// Splits off a length-prefixed field and returns it with the remaining bytes.
fn prefixed(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = varint(bytes)?;
    rest.split_at_checked(usize::try_from(len).ok()?)
}

/// Decodes a sample into its timestamp and the bits of its value.
fn read_sample(mut bytes: &[u8]) -> Option<(i64, u64)> {
    let (mut at, mut bits) = (0, 0);
    if let Some((&VALUE, rest)) = bytes.split_first() {
        let (value, rest) = rest.split_first_chunk()?;
        (bits, bytes) = (u64::from_le_bytes(*value), rest);
    }
    if let Some((&TIMESTAMP, rest)) = bytes.split_first() {
        let (value, rest) = varint(rest)?;
        (at, bytes) = (value as i64, rest);
    }
    bytes.is_empty().then_some((at, bits))
}

/// The open chunk of a series. Bits are written most significant first.
#[derive(Debug)]
struct Series {
    at: i64,
    delta: i64,
    bits: u64,
    word: u64,
    words: Vec<u8>,
    /// Unused bits in `word`.
    free: u32,
    /// Leading and trailing zero counts of the current XOR window.
    leading: u8,
    trailing: u8,
    samples: u8,
}

impl Default for Series {
    fn default() -> Self {
        Self {
            at: 0,
            delta: 0,
            bits: 0,
            word: 0,
            words: Vec::new(),
            free: 64,
            leading: u8::MAX,
            trailing: 0,
            samples: 0,
        }
    }
}

impl Series {
    fn append(&mut self, at: i64, bits: u64, sealed: &mut Vec<u8>) {
        if self.samples == CHUNK_SAMPLES {
            self.seal(sealed);
        }
        let delta = at.wrapping_sub(self.at);
        match self.samples {
            0 => {
                self.put_varint((at << 1 ^ at >> 63) as u64);
                self.put(bits, 64);
            }
            1 => self.put_varint(delta as u64),
            _ => self.put_time(delta.wrapping_sub(self.delta)),
        }
        if self.samples > 0 {
            self.put_value(bits ^ self.bits);
            self.delta = delta;
        }
        (self.at, self.bits) = (at, bits);
        self.samples += 1;
    }

    /// Writes the lowest `count` bits of `value`. Its higher bits must be zero.
    #[inline]
    fn put(&mut self, value: u64, count: u32) {
        if count < self.free {
            self.free -= count;
            self.word |= value << self.free;
            return;
        }
        let over = count - self.free;
        self.words.extend_from_slice(&(self.word | value >> over).to_be_bytes());
        self.free = 64 - over;
        self.word = if over == 0 { 0 } else { value << self.free };
    }

    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.put(value & 0x7f | 0x80, 8);
            value >>= 7;
        }
        self.put(value, 8);
    }

    #[inline]
    fn put_time(&mut self, change: i64) {
        let low = |count: u32| change as u64 & ((1 << count) - 1);
        match change {
            0 => self.put(0, 1),
            -8_191..=8_192 => self.put(0b10 << 14 | low(14), 16),
            -65_535..=65_536 => self.put(0b110 << 17 | low(17), 20),
            -524_287..=524_288 => self.put(0b1110 << 20 | low(20), 24),
            _ => {
                self.put(0b1111, 4);
                self.put(change as u64, 64);
            }
        }
    }

    #[inline]
    fn put_value(&mut self, change: u64) {
        if change == 0 {
            return self.put(0, 1);
        }
        let (leading, trailing) = (change.leading_zeros().min(31) as u8, change.trailing_zeros() as u8);
        if self.leading == u8::MAX || leading < self.leading || trailing < self.trailing {
            (self.leading, self.trailing) = (leading, trailing);
            let count = 64 - u64::from(leading) - u64::from(trailing);
            self.put(0b11 << 11 | u64::from(leading) << 6 | count & 63, 13);
        } else {
            self.put(0b10, 2);
        }
        let count = 64 - u32::from(self.leading) - u32::from(self.trailing);
        self.put(change >> self.trailing, count);
    }

    /// Appends the open chunk to `sealed` and starts a new one.
    fn seal(&mut self, sealed: &mut Vec<u8>) {
        sealed.extend_from_slice(&u16::from(self.samples).to_be_bytes());
        sealed.extend_from_slice(&self.words);
        let used = (64 - self.free).div_ceil(8) as usize;
        sealed.extend_from_slice(&self.word.to_be_bytes()[..used]);
        let mut words = std::mem::take(&mut self.words);
        words.clear();
        *self = Self {
            bits: self.bits,
            words,
            ..Self::default()
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::{sample::SampleBuffer, time::TimeRange};
    use storage::chunk::{ENCODING_XOR, decode};

    #[test]
    fn chunks_decode_as_prometheus_xor() {
        let values = [0.0, 1.0, 1.0, 1.5, -7.25, 1e300, f64::MIN_POSITIVE, 0.1, 0.2, 3.0];
        let steps = [15_000, 15_000, 15_001, 14_000, 80_000, 500_000, 3_000_000, 1, 15_000];
        let (mut series, mut sealed, mut at) = (Series::default(), Vec::new(), 1_700_000_000_000);
        let mut expected = Vec::new();
        for index in 0..usize::from(CHUNK_SAMPLES) {
            let value = values[index * index % values.len()] * (1 + index / 50) as f64;
            expected.push((at, value.to_bits()));
            series.append(at, value.to_bits(), &mut sealed);
            at += steps[index % steps.len()];
        }
        series.append(at, 0, &mut sealed);
        let mut samples = SampleBuffer::default();
        decode(ENCODING_XOR, &sealed, TimeRange::ALL, &mut samples).unwrap();
        let bits = samples.values.iter().map(|value| value.to_bits());
        let found: Vec<(i64, u64)> = samples.timestamps.iter().copied().zip(bits).collect();
        assert_eq!(found, expected);
        assert_eq!(series.samples, 1, "the next chunk has begun");
    }
}
