//! The files in `chunks_head`, which hold the full chunks of Prometheus's head.
//!
//! ```text
//! file:  magic (4) | version (1) | padding (3) | chunk … | zeros
//! chunk: series (8) | min time (8) | max time (8) | encoding (1; bit 7: out of order) | length (uvarint) | data | CRC32C (4)
//! ```

use crate::cursor::Cursor;
use bytes::Bytes;
use model::select::Chunk;

const HEADER: [u8; 5] = [0x01, 0x30, 0xbc, 0x91, 1];
const OUT_OF_ORDER: u8 = 0x80;

pub(super) struct HeadChunk {
    pub(super) reference: u64,
    pub(super) is_out_of_order: bool,
    pub(super) chunk: Chunk,
}

/// Calls `visit` for each chunk of a file, stopping at the first damage. Returns `true` if the file is intact.
pub(super) fn read_file(bytes: &[u8], mut visit: impl FnMut(HeadChunk)) -> bool {
    let is_blank = |bytes: &[u8]| bytes.iter().take(24).all(|&byte| byte == 0);
    let Some(mut rest) = bytes.get(8..).filter(|_| bytes.starts_with(&HEADER)) else {
        return is_blank(bytes);
    };
    while !is_blank(rest) {
        let Some((chunk, len)) = read_chunk(rest) else {
            return false;
        };
        visit(chunk);
        rest = &rest[len..];
    }
    true
}

fn read_chunk(bytes: &[u8]) -> Option<(HeadChunk, usize)> {
    let mut cursor = Cursor::new(bytes);
    let (reference, min_time, max_time) = (cursor.be64()?, cursor.be64()? as i64, cursor.be64()? as i64);
    let ([encoding], data) = (cursor.array()?, cursor.counted()?);
    let len = bytes.len() - cursor.remaining();
    let chunk = (cursor.be32()? == crc32c::crc32c(&bytes[..len])).then(|| HeadChunk {
        reference,
        is_out_of_order: encoding & OUT_OF_ORDER != 0,
        chunk: Chunk {
            min_time,
            max_time,
            encoding: encoding & !OUT_OF_ORDER,
            data: Bytes::copy_from_slice(data),
        },
    })?;
    Some((chunk, len + 4))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_file_is_reported_and_yields_only_intact_chunks() {
        let mut file = [&HEADER[..], &[0; 3]].concat();
        for (reference, encoding) in [(1u64, 1), (2, 0x81)] {
            let times = [reference, 10, 20].map(u64::to_be_bytes).concat();
            let chunk = [&times[..], &[encoding, 3, 7, 8, 9]].concat();
            file.extend([&chunk[..], &crc32c::crc32c(&chunk).to_be_bytes()].concat());
        }
        let read = |bytes: &[u8]| {
            let mut found = Vec::new();
            let is_whole = read_file(bytes, |held| {
                found.push((held.reference, held.is_out_of_order, held.chunk.data.to_vec()));
            });
            (found, is_whole)
        };
        let all = vec![(1, false, vec![7, 8, 9]), (2, true, vec![7, 8, 9])];
        assert_eq!(read(&[&file[..], &[0; 100]].concat()), (all.clone(), true));
        for bit in 64..file.len() * 8 {
            let mut damaged = file.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            let (found, is_whole) = read(&damaged);
            assert!(!is_whole && found.len() < 2 && all.starts_with(&found), "bit {bit}");
        }
    }
}
