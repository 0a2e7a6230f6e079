//! Parity, which corrects damage to a page or a `series` file.
//!
//! The bytes are divided into stripes, and the parity is their XOR. The parity shows which bits of a damaged stripe
//! have changed, and the data's checksum shows which stripe is damaged. Parity needs no checksum or flag of its own: if
//! it is damaged or absent, no correction matches the checksum.

use bytes::Bytes;

const STRIPES: u64 = 48;

/// The length of the parity of `len` bytes.
pub(crate) fn parity_len(len: u64) -> u64 {
    len.div_ceil(STRIPES)
}

pub(super) fn parity_of(bytes: &[u8]) -> Vec<u8> {
    let mut parity = vec![0; parity_len(bytes.len() as u64) as usize];
    for stripe in bytes.chunks(parity.len().max(1)) {
        xor(&mut parity, stripe);
    }
    parity
}

/// Returns the original of `damaged` if only one of its stripes has changed.
pub(super) fn correct(damaged: &[u8], parity: &[u8], is_intact: impl Fn(&[u8]) -> bool) -> Option<Bytes> {
    let (mut change, mut bytes) = (parity_of(damaged), damaged.to_vec());
    xor(&mut change, parity);
    for start in (0..bytes.len()).step_by(change.len().max(1)) {
        xor(&mut bytes[start..], &change);
        if is_intact(&bytes) {
            return Some(bytes.into());
        }
        xor(&mut bytes[start..], &change);
    }
    None
}

fn xor(target: &mut [u8], other: &[u8]) {
    target.iter_mut().zip(other).for_each(|(byte, other)| *byte ^= other);
}
