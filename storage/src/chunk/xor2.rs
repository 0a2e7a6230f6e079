//! Decodes XOR2 chunks: floats with start timestamps, where an unchanged sample takes one bit.
//!
//! Prometheus writes them when configured to; Narthex only reads them. Unlike in XOR chunks, deltas of deltas are in
//! two's complement, and stale markers have their own code that leaves the XOR baseline unchanged.

use super::{
    ChunkError,
    bits::{BitReader, XorField},
    start::StartReader,
};
use model::{
    sample::{STALE_NAN_BITS, SampleBuffer, is_stale},
    time::{TimeRange, Timestamp},
};

/// Header size: the sample count and the start timestamp header.
const HEADER_BYTES: usize = 3;

struct Reader<'a> {
    bits: BitReader<'a>,
    starts: StartReader,
    at: Timestamp,
    delta: i64,
    /// Bits of the last value that was not a stale marker.
    float: XorField,
    /// Whether the current sample is a stale marker.
    stale: bool,
    read: u16,
    total: u16,
}

/// Decodes the chunk's samples in `range`. Fails if timestamps do not increase.
pub(super) fn decode(chunk: &[u8], range: TimeRange, out: &mut SampleBuffer) -> Result<(), ChunkError> {
    let (&[high, low, starts], body) = chunk.split_first_chunk::<HEADER_BYTES>().ok_or(ChunkError::Truncated)?;
    let mut reader = Reader {
        bits: BitReader::new(body),
        starts: StartReader::new(starts),
        at: 0,
        delta: 0,
        float: XorField::default(),
        stale: false,
        read: 0,
        total: u16::from_be_bytes([high, low]),
    };
    let mut previous: Option<Timestamp> = None;
    while reader.read < reader.total {
        let start = reader.next()?;
        if previous.is_some_and(|previous| reader.at <= previous) {
            return Err(ChunkError::Order);
        }
        previous = Some(reader.at);
        if reader.at > range.max {
            break;
        }
        if reader.at >= range.min {
            let bits = if reader.stale {
                STALE_NAN_BITS
            } else {
                reader.float.value
            };
            out.push_float_started(reader.at, f64::from_bits(bits), start);
        }
    }
    Ok(())
}

impl Reader<'_> {
    /// Reads one sample and returns its start timestamp.
    fn next(&mut self) -> Result<Timestamp, ChunkError> {
        let previous = self.at;
        match self.read {
            0 => {
                self.at = self.bits.read_varint()?;
                let value = self.bits.read(64)?;
                self.stale = is_stale(f64::from_bits(value));
                self.float.value = if self.stale { 0 } else { value };
            }
            1 => {
                self.delta = self.bits.read_uvarint()? as i64;
                self.at = self.at.wrapping_add(self.delta);
                self.read_value()?;
            }
            _ => {
                self.read_joint()?;
                self.at = self.at.wrapping_add(self.delta);
            }
        }
        let start = self.starts.read(&mut self.bits, self.read, self.at, previous)?;
        self.read += 1;
        Ok(start)
    }

    /// Reads the combined timestamp and value code, used from the third sample on.
    fn read_joint(&mut self) -> Result<(), ChunkError> {
        self.bits.prepare(5);
        let ones = self.bits.peek().leading_ones().min(5);
        self.bits.consume((ones + 1).min(5))?;
        self.stale = false;
        let width = match ones {
            0 => return Ok(()),
            1 => {
                let window_is_new = self.bits.read_bit()?;
                return self.float.read_change(&mut self.bits, window_is_new);
            }
            2 => 13,
            3 => 20,
            4 => 64,
            _ => {
                self.stale = true;
                return Ok(());
            }
        };
        let raw = self.bits.read(width)?;
        // Sign extension: the top bit of the field is the sign.
        let dod = (raw << (64 - width)) as i64 >> (64 - width);
        self.delta = self.delta.wrapping_add(dod);
        self.read_value()
    }

    /// Reads a value that has its own control bits, as do the second sample and any sample with a nonzero delta of
    /// deltas.
    fn read_value(&mut self) -> Result<(), ChunkError> {
        self.bits.prepare(3);
        let ones = self.bits.peek().leading_ones().min(3);
        self.bits.consume((ones + 1).min(3))?;
        self.stale = ones == 3;
        match ones {
            1 => self.float.read_change(&mut self.bits, false),
            2 => self.float.read_change(&mut self.bits, true),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::chunk::bits::{BitWriter, put_uvarint, put_varint};

    fn put_bytes(out: &mut BitWriter, bytes: &[u8]) {
        bytes.iter().for_each(|&byte| out.write(u64::from(byte), 8));
    }

    /// Builds a chunk field by field that exercises the format's codes, and returns it with its samples.
    fn sample_chunk() -> (Vec<u8>, Vec<(i64, u64, i64)>) {
        // Seven samples; the first start is known, and the start first changes at sample 3.
        let mut out = BitWriter::new(vec![0, 7, 0x80 | 3]);
        let mut bytes = Vec::new();
        put_varint(&mut bytes, 100_000);
        put_bytes(&mut out, &bytes);
        out.write_float(1.0);
        bytes.clear();
        put_varint(&mut bytes, 400);
        put_bytes(&mut out, &bytes);
        // Sample 1: time delta 15000, and value 3.0 in a new XOR window. 1.0 ^ 3.0 = 0x7ff8 << 48 has 1 leading zero
        // bit, 12 significant bits and 51 trailing zero bits.
        bytes.clear();
        put_uvarint(&mut bytes, 15_000);
        put_bytes(&mut out, &bytes);
        let xor = 1f64.to_bits() ^ 3f64.to_bits();
        let (leading, trailing) = (xor.leading_zeros(), xor.trailing_zeros());
        let significant = 64 - leading - trailing;
        out.write(0b110, 3);
        out.write(u64::from(leading), 5);
        out.write(u64::from(significant), 6);
        out.write(xor >> trailing, significant);
        // Sample 2: same time delta and value.
        out.write(0, 1);
        // Sample 3: a stale marker with the same time delta. The start timestamp becomes 120000, encoded as its
        // distance from sample 2 at 130000.
        out.write(0b11111, 5);
        out.write_varbit_int(130_000 - 120_000);
        // Sample 4: the time delta shrinks by 4096, the lowest 13-bit number, and the value is 3.0 again. The start
        // timestamp is unchanged, so its distance from the previous sample grows by 15000.
        out.write(0b110, 3);
        out.write(0x1000, 13);
        out.write(0, 1);
        out.write_varbit_int(15_000);
        // Sample 5: the time delta grows by 100000, encoded in 20 bits. The value is 1.0 in the same XOR window, and
        // the start timestamp is unchanged.
        out.write(0b1110, 4);
        out.write(100_000, 20);
        out.write(0b10, 2);
        out.write(xor >> trailing, significant);
        out.write_varbit_int(15_000 - 4096);
        // Sample 6: same time delta, and value 3.0 in the same XOR window.
        out.write(0b10, 2);
        out.write(0, 1);
        out.write(xor >> trailing, significant);
        out.write_varbit_int(15_000 - 4096 + 100_000);
        let one = 1f64.to_bits();
        let three = 3f64.to_bits();
        let expected = vec![
            (100_000, one, 99_600),
            (115_000, three, 99_600),
            (130_000, three, 99_600),
            (145_000, STALE_NAN_BITS, 120_000),
            (155_904, three, 120_000),
            (266_808, one, 120_000),
            (377_712, three, 120_000),
        ];
        (out.into_bytes(), expected)
    }

    #[test]
    fn chunk_that_uses_every_control_code_decodes_to_the_expected_samples() {
        let (chunk, expected) = sample_chunk();
        let mut out = SampleBuffer::default();
        decode(&chunk, TimeRange::ALL, &mut out).unwrap();
        let read: Vec<(i64, u64, i64)> = (0..out.timestamps.len())
            .map(|i| (out.timestamps[i], out.values[i].to_bits(), out.starts[i]))
            .collect();
        assert_eq!(read, expected);
    }

    #[test]
    fn truncation_is_an_error_and_bit_flips_never_panic() {
        let (chunk, _) = sample_chunk();
        for end in 0..chunk.len() {
            assert!(
                decode(&chunk[..end], TimeRange::ALL, &mut SampleBuffer::default()).is_err(),
                "cut at {end}"
            );
        }
        for bit in 0..chunk.len() * 8 {
            let mut broken = chunk.clone();
            broken[bit / 8] ^= 1 << (bit % 8);
            let _ = decode(&broken, TimeRange::ALL, &mut SampleBuffer::default());
        }
    }
}
