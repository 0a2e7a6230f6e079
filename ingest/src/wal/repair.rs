//! Repairs a record with one corrupt byte.
//!
//! A CRC is linear: the stored and the recomputed CRC differ by the CRC of the error alone, whatever the record
//! contains. Running that difference backwards byte by byte yields the position and value of a one-byte error. The
//! independent second checksum confirms the result.

use super::format::{
    PAYLOAD_BYTES_MAX, RECORD_HEADER_BYTES, computed_crc, crc_matches, second_check, second_matches, stored,
};

/// The reflected Castagnoli polynomial.
const POLYNOMIAL: u32 = 0x82f6_3b78;

/// The CRC of each single byte, without the initial and final inversion.
const TABLE: [u32; 256] = table();

/// For each top byte of an entry in `TABLE`, the index of that entry. Every top byte occurs exactly once.
const BYTE_OF_TOP: [u8; 256] = byte_of_top();

const fn table() -> [u32; 256] {
    let mut table = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = byte as u32;
        let mut bit = 0;
        while bit < 8 {
            crc = if crc & 1 == 1 { crc >> 1 ^ POLYNOMIAL } else { crc >> 1 };
            bit += 1;
        }
        table[byte] = crc;
        byte += 1;
    }
    table
}

const fn byte_of_top() -> [u8; 256] {
    let mut bytes = [0; 256];
    let mut byte = 0;
    while byte < 256 {
        bytes[(TABLE[byte] >> 24) as usize] = byte as u8;
        byte += 1;
    }
    bytes
}

/// Returns the original of a record with one corrupt byte, or `None` for other damage. `bytes` must extend exactly from
/// the start of the record to the start of the next.
pub(crate) fn repair(bytes: &[u8]) -> Option<Vec<u8>> {
    if bytes.len() < RECORD_HEADER_BYTES || bytes.len() - RECORD_HEADER_BYTES > PAYLOAD_BYTES_MAX {
        return None;
    }
    let mut record = bytes.to_vec();
    // The true length follows from where the next record starts.
    let payload_len = (bytes.len() - RECORD_HEADER_BYTES) as u32;
    record[..4].copy_from_slice(&payload_len.to_le_bytes());
    if crc_matches(&record) {
        // Either the length or the second checksum was corrupt.
        let second = second_check(&record[..16], &record[RECORD_HEADER_BYTES..]);
        record[20..24].copy_from_slice(&second.to_le_bytes());
        return Some(record);
    }
    if second_matches(&record) {
        // The CRC field itself is corrupt.
        let crc = computed_crc(&record);
        record[16..20].copy_from_slice(&crc.to_le_bytes());
        return Some(record);
    }
    let difference = stored(&record, 16)? ^ computed_crc(&record);
    let (distance, error) = locate(difference, record.len() - 8)?;
    // The CRC covers the first 16 bytes and the payload, but not the two checksums between them.
    let covered = record.len() - 8 - 1 - distance;
    let offset = if covered < 16 { covered } else { covered + 8 };
    record[offset] ^= error;
    (crc_matches(&record) && second_matches(&record)).then_some(record)
}

/// Given that a one-byte error changed the CRC of `len` bytes by `difference`, returns its distance from the end and
/// its XOR mask.
fn locate(mut difference: u32, len: usize) -> Option<(usize, u8)> {
    for distance in 0..len {
        let byte = BYTE_OF_TOP[(difference >> 24) as usize];
        let before = difference ^ TABLE[usize::from(byte)];
        if before == 0 {
            return (byte != 0).then_some((distance, byte));
        }
        difference = before << 8 | u32::from(byte);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{
        super::format::{RecordHeader, RecordKind},
        *,
    };

    fn record(payload: &[u8]) -> Vec<u8> {
        let header = RecordHeader::new(payload.len(), 42, RecordKind::Floats, 40);
        [&header.encode(payload)[..], payload].concat()
    }

    #[test]
    fn any_single_corrupt_byte_is_repaired() {
        let payload: Vec<u8> = (0..700u32).map(|i| ((i * i) >> 3) as u8).collect();
        let good = record(&payload);
        for offset in 0..good.len() {
            for error in [1, 0x80, 0xff, (offset % 255) as u8 + 1] {
                let mut broken = good.clone();
                broken[offset] ^= error;
                assert_eq!(
                    repair(&broken).as_deref(),
                    Some(&good[..]),
                    "byte {offset} error {error}"
                );
            }
        }
    }

    #[test]
    fn damage_to_two_bytes_is_not_repaired() {
        let payload: Vec<u8> = (0..5000u32).map(|i| (i * 7) as u8).collect();
        let good = record(&payload);
        for offset in (24..good.len() - 40).step_by(97) {
            let mut broken = good.clone();
            broken[offset] ^= 0x11;
            broken[offset + 33] ^= 0x11;
            assert_eq!(repair(&broken), None, "bytes {offset}");
        }
        assert_eq!(repair(&[0; 10]), None);
    }
}
