//! Request bodies that are compressed once and patched for each scrape.
//!
//! Compression is most of a generator's cost. A snappy stream consists of literals and back-references. If all bytes of
//! values and timestamps are in literals that no back-reference copies, they can be overwritten in the compressed
//! stream. [`Template::new`] compresses this way. The stream is valid but longer than usual, because repeated
//! timestamps are not compressed. See <https://github.com/google/snappy/blob/main/format_description.txt> for the
//! format.

use crate::workload::wire::{Body, put_varint};

/// Size of a sample's patched region: the value, a tag and the timestamp.
const PATCH_LEN: usize = 15;

/// Minimum length of a back-reference.
const MATCH_MIN: usize = 4;

/// Maximum distance of a back-reference with a two-byte offset.
const DISTANCE_MAX: usize = u16::MAX as usize;

/// Log2 of the size of the hash table that maps four bytes to their last position.
const TABLE_BITS: u32 = 14;

/// A compressed body with known offsets of its values and timestamps.
pub struct Template {
    compressed: Vec<u8>,
    /// The offset of each sample's value in `compressed`.
    offsets: Vec<usize>,
}

impl Template {
    /// Compresses `body`.
    pub fn new(body: &Body) -> Self {
        let message = body.bytes();
        let mut patched = vec![false; message.len()];
        for &at in body.samples_at() {
            patched[at..at + PATCH_LEN].fill(true);
        }
        let mut template = Self {
            compressed: Vec::with_capacity(message.len() / 4),
            offsets: Vec::with_capacity(body.samples()),
        };
        put_varint(&mut template.compressed, message.len() as u64);
        let mut last_seen = vec![usize::MAX; 1 << TABLE_BITS];
        let (mut position, mut literal) = (0, 0);
        while position + MATCH_MIN <= message.len() {
            let Some(next) = four_bytes(message, &patched, position) else {
                position += 1;
                continue;
            };
            let entry = &mut last_seen[(next.wrapping_mul(0x9e37_79b1) >> (32 - TABLE_BITS)) as usize];
            let candidate = std::mem::replace(entry, position);
            let in_range = candidate != usize::MAX && position - candidate <= DISTANCE_MAX;
            if !in_range || four_bytes(message, &patched, candidate) != Some(next) {
                position += 1;
                continue;
            }
            let len = match_len(message, &patched, candidate, position);
            template.put_literal(body, literal..position);
            template.put_copy(position - candidate, len);
            position += len;
            literal = position;
        }
        template.put_literal(body, literal..message.len());
        template
    }

    /// Appends a range of the message as a literal and records the offsets of the samples in it.
    fn put_literal(&mut self, body: &Body, range: std::ops::Range<usize>) {
        let Some(last) = range.len().checked_sub(1) else { return };
        if last < 60 {
            self.compressed.push((last as u8) << 2);
        } else {
            self.compressed.push(63 << 2);
            self.compressed.extend_from_slice(&(last as u32).to_le_bytes());
        }
        let start = self.compressed.len();
        self.compressed.extend_from_slice(&body.bytes()[range.clone()]);
        let samples = body.samples_at()[self.offsets.len()..].iter();
        self.offsets.extend(
            samples
                .take_while(|&&at| at < range.end)
                .map(|&at| start + at - range.start),
        );
    }

    /// Appends back-references that copy `len` bytes from `back` bytes earlier.
    fn put_copy(&mut self, back: usize, mut len: usize) {
        while len > 0 {
            let piece = len.min(64);
            self.compressed.push((piece as u8 - 1) << 2 | 2);
            self.compressed.extend_from_slice(&(back as u16).to_le_bytes());
            len -= piece;
        }
    }

    /// Writes sample number `sample`; `timestamp` must lie in [`crate::workload::wire::TIMESTAMPS`].
    #[inline]
    pub fn set(&mut self, sample: usize, value: f64, timestamp: i64) {
        let at = self.offsets[sample];
        Body::write_sample(&mut self.compressed[at..at + PATCH_LEN], value, timestamp);
    }

    /// The request body.
    pub fn bytes(&self) -> &[u8] {
        &self.compressed
    }
}

/// Returns the four bytes at `at` as an integer, or `None` if any of them belongs to a sample and so will be
/// overwritten.
fn four_bytes(message: &[u8], patched: &[bool], at: usize) -> Option<u32> {
    let bytes = message.get(at..at + MATCH_MIN)?;
    let fixed = !patched[at..at + MATCH_MIN].contains(&true);
    fixed.then(|| u32::from_le_bytes([bytes[0], bytes[1], bytes[2], bytes[3]]))
}

/// Returns the length of the match between two positions, up to the first patched byte.
fn match_len(message: &[u8], patched: &[bool], first: usize, second: usize) -> usize {
    (0..message.len() - second)
        .take_while(|&step| {
            message[first + step] == message[second + step] && !patched[first + step] && !patched[second + step]
        })
        .count()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload::{
        population::{Population, Workload},
        wire::{LabelTable, Protocol},
    };

    #[test]
    fn overwriting_samples_in_a_compressed_template_gives_the_same_message_as_in_the_plain_body() {
        let population = Population::new(4_000, Vec::new());
        for protocol in [Protocol::V1, Protocol::V2] {
            let labels = (0..4_000).map(|series| population.labels(series, 0));
            let table = LabelTable::new(protocol, labels);
            for (members, samples_each) in [
                (vec![0], 1),
                ((0..2_000).collect(), 1),
                ((1_000..4_000).rev().collect::<Vec<u32>>(), 3),
                (vec![5; 100], 1),
            ] {
                let mut body = table.body(&members, samples_each);
                let mut template = Template::new(&body);
                for scrape in 0..2 {
                    for sample in 0..body.samples() {
                        let value = population.value(members[sample / samples_each] as usize, scrape, 0);
                        let timestamp = 1_700_000_000_000 + scrape as i64 * 15_000;
                        template.set(sample, value, timestamp);
                        body.set(sample, value, timestamp);
                    }
                    let message = snap::raw::Decoder::new().decompress_vec(template.bytes()).unwrap();
                    assert_eq!(message, body.bytes(), "{protocol:?}, {} series", members.len());
                }
                let standard = snap::raw::Encoder::new().compress_vec(body.bytes()).unwrap().len();
                let longer = template.bytes().len() as f64 / standard as f64;
                println!("{protocol:?}, {} series: {longer:.2} × as long as usual", members.len());
                // The overhead grows with the samples' share of the body, since timestamps are not compressed.
                let is_usual = protocol == Protocol::V1 && samples_each == 1 && members.len() > 1_000;
                assert!(longer < 1.35 || !is_usual, "{longer} × as long as usual");
            }
        }
    }
}
