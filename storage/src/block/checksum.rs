//! The CRC-32C of whole files.

use model::env::Fs;
use std::{io, path::Path};

/// A file is remapped after this many bytes, so that the pages already read do not stay resident.
const MAPPED_BYTES: usize = 4 << 20;

/// The polynomial of CRC-32C, with its bits reversed.
const POLYNOMIAL: u32 = 0x82f6_3b78;

pub(crate) fn file_checksum(fs: &dyn Fs, path: &Path, size: u64) -> io::Result<u32> {
    (0..(size as usize).div_ceil(MAPPED_BYTES)).try_fold(0, |checksum, number| {
        let file = fs.map(path)?;
        let part = file
            .chunks(MAPPED_BYTES)
            .nth(number)
            .ok_or(io::ErrorKind::UnexpectedEof)?;
        Ok(crc32c::crc32c_append(checksum, part))
    })
}

pub(crate) fn differ_in_one_bit(a: &[u8], b: &[u8]) -> bool {
    a.len() == b.len() && a.iter().zip(b).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>() == 1
}

/// Flips the one bit that gives `bytes` the `expected` checksum, if there is one. A CRC is linear, so the difference
/// between the checksums depends only on that bit's distance from the end.
pub(super) fn correct_bit(bytes: &[u8], expected: u32) -> Option<Vec<u8>> {
    let difference = Some(crc32c::crc32c(bytes) ^ expected).filter(|difference| *difference != 0)?;
    let mut effect = 1;
    let bit = (0..8 * bytes.len()).rev().find(|_| {
        effect = (effect >> 1) ^ ((effect & 1) * POLYNOMIAL);
        effect == difference
    })?;
    let mut corrected = bytes.to_vec();
    corrected[bit / 8] ^= 1 << (bit % 8);
    Some(corrected)
}
