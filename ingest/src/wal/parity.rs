//! By what an image is mended that the disk did not keep whole.
//!
//! Segments name a series once, when it is new, and give only its number later. When an image takes the place of old segments, it is the
//! only file that says which series a number means. So a hole in it would cost not only what lies there but also what came later, in files
//! that are whole. Beside each image lies a small file with a checksum for each page of it, and with parity: pages of which each is the
//! exclusive or of many pages of the image, every 256th. As long as no two wrong pages belong to the same one, all can be made anew.
//! A hole that touches up to 256 pages, about a mebibyte, is such a damage wherever it lies.

use super::format::FileKind;
use crate::codec::{Cursor, Damage};
use rayon::prelude::*;
use std::collections::BTreeMap;

/// Bytes of a page: what file systems and disks lose at a time.
pub(crate) const PAGE_BYTES: usize = 4096;

/// Pages of parity at most.
const GROUPS_MAX: usize = 256;

/// Checksums and parity of a file that is being written.
#[derive(Default)]
pub(crate) struct Parity {
    len: u64,
    sums: Vec<u32>,
    /// Of the page that is not full yet.
    sum: u32,
    groups: Vec<u8>,
}

impl Parity {
    /// Takes what comes next in the file.
    pub(crate) fn take(&mut self, mut bytes: &[u8]) {
        while !bytes.is_empty() {
            let at = (self.len % PAGE_BYTES as u64) as usize;
            let group = (self.len / PAGE_BYTES as u64) as usize % GROUPS_MAX * PAGE_BYTES;
            let (part, rest) = bytes.split_at(bytes.len().min(PAGE_BYTES - at));
            if self.groups.len() < group + PAGE_BYTES {
                self.groups.resize(group + PAGE_BYTES, 0);
            }
            xor(&mut self.groups[group + at..], part);
            self.sum = crc32c::crc32c_append(self.sum, part);
            self.len += part.len() as u64;
            if at + part.len() == PAGE_BYTES {
                self.sums.push(std::mem::take(&mut self.sum));
            }
            bytes = rest;
        }
    }

    /// The file that goes beside the one that was taken.
    pub(crate) fn encode(mut self) -> Vec<u8> {
        if !self.len.is_multiple_of(PAGE_BYTES as u64) {
            self.sums.push(self.sum);
        }
        let mut out = Vec::with_capacity(20 + self.sums.len() * 4 + self.groups.len());
        out.extend_from_slice(&FileKind::Parity.magic());
        out.extend_from_slice(&self.len.to_le_bytes());
        self.sums
            .iter()
            .for_each(|sum| out.extend_from_slice(&sum.to_le_bytes()));
        out.extend_from_slice(&crc32c::crc32c(&out).to_le_bytes());
        out.extend_from_slice(&self.groups);
        out
    }
}

/// What is to be done about a damaged file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct Mending {
    /// Its length when it was whole.
    pub(crate) len: usize,
    /// Pages as they were, by number.
    pub(crate) pages: BTreeMap<usize, Vec<u8>>,
    /// How many more are wrong and cannot be made anew.
    pub(crate) lost: usize,
}

/// How `data` is mended by the file that was made with it; `None` when nothing is wrong with it.
pub(crate) fn mending(data: &[u8], parity: &[u8]) -> Result<Option<Mending>, Damage> {
    let mut cursor = Cursor::new(parity);
    if cursor.array::<8>()? != FileKind::Parity.magic() {
        return Err(Damage("not a parity file of a known version"));
    }
    let len = usize::try_from(cursor.u64()?).map_err(|_| Damage("the declared file size exceeds the address space"))?;
    let count = len.div_ceil(PAGE_BYTES);
    let head = count.checked_mul(4).and_then(|sums| sums.checked_add(16));
    let Some((head, rest)) = head.and_then(|head| parity.split_at_checked(head)) else {
        return Err(Damage("the parity file is shorter than its header declares"));
    };
    let Some((sum, groups)) = rest.split_first_chunk() else {
        return Err(Damage("the parity file is truncated in its checksums"));
    };
    if u32::from_le_bytes(*sum) != crc32c::crc32c(head) {
        return Err(Damage("the parity header does not match its checksum"));
    }
    let (sums, _) = head[16..].as_chunks::<4>();
    let page = |number: usize| {
        let end = ((number + 1) * PAGE_BYTES).min(len).min(data.len());
        data.get(number * PAGE_BYTES..end).unwrap_or_default()
    };
    let is_whole = |number: usize| {
        let whole = page(number).len() == PAGE_BYTES.min(len - number * PAGE_BYTES);
        whole && crc32c::crc32c(page(number)) == u32::from_le_bytes(sums[number])
    };
    let wrong = (0..count)
        .into_par_iter()
        .with_min_len(256)
        .filter(|&number| !is_whole(number));
    let wrong: Vec<usize> = wrong.collect();
    if wrong.is_empty() && data.len() == len {
        return Ok(None);
    }
    let mut mending = Mending {
        len,
        ..Mending::default()
    };
    let mut wrong_of = [0usize; GROUPS_MAX];
    wrong.iter().for_each(|number| wrong_of[number % GROUPS_MAX] += 1);
    for &number in &wrong {
        let group = number % GROUPS_MAX;
        let parity = groups.get(group * PAGE_BYTES..(group + 1) * PAGE_BYTES);
        let parity = parity.filter(|_| wrong_of[group] == 1);
        let made = parity.map(|parity| {
            let mut made = parity.to_vec();
            let others = (group..count).step_by(GROUPS_MAX).filter(|&other| other != number);
            others.for_each(|other| xor(&mut made, page(other)));
            made.truncate(len - number * PAGE_BYTES);
            made
        });
        match made.filter(|made| crc32c::crc32c(made) == u32::from_le_bytes(sums[number])) {
            Some(made) => drop(mending.pages.insert(number, made)),
            None => mending.lost += 1,
        }
    }
    Ok(Some(mending))
}

/// Puts the exclusive or of both in the place of the first.
fn xor(into: &mut [u8], bytes: &[u8]) {
    into.iter_mut().zip(bytes).for_each(|(into, byte)| *into ^= byte);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn noise(len: usize) -> Vec<u8> {
        let mut state = len as u64 | 1;
        let byte = |_| {
            state = state.wrapping_mul(0x5851_f42d_4c95_7f2d).wrapping_add(99);
            (state >> 56) as u8
        };
        (0..len).map(byte).collect()
    }

    fn parity_of(data: &[u8]) -> Vec<u8> {
        let mut parity = Parity::default();
        data.chunks(1000).for_each(|part| parity.take(part));
        parity.encode()
    }

    /// The file after all that can be done, and how many pages are lost.
    fn mended(data: &[u8], parity: &[u8]) -> (Vec<u8>, usize) {
        let Some(mending) = mending(data, parity).unwrap() else {
            return (data.to_vec(), 0);
        };
        let mut out = data.to_vec();
        out.resize(mending.len, 0);
        for (number, page) in &mending.pages {
            out[number * PAGE_BYTES..][..page.len()].copy_from_slice(page);
        }
        (out, mending.lost)
    }

    #[test]
    fn a_hole_of_a_mebibyte_is_filled_wherever_it_is() {
        let data = noise(3 * GROUPS_MAX * PAGE_BYTES + 777);
        let parity = parity_of(&data);
        assert_eq!(mending(&data, &parity), Ok(None));
        for begin in [0, 1, 5000, GROUPS_MAX * PAGE_BYTES, data.len() - 900] {
            let mut broken = data.clone();
            let end = (begin + (GROUPS_MAX - 1) * PAGE_BYTES).min(data.len());
            broken[begin..end].fill(0);
            assert!(mended(&broken, &parity) == (data.clone(), 0), "from {begin}");
        }
        // Two wrong pages of one group are lost, and cost no other.
        let mut broken = data.clone();
        for page in [7, 7 + GROUPS_MAX, 100] {
            broken[page * PAGE_BYTES] ^= 1;
        }
        let (found, lost) = mended(&broken, &parity);
        assert_eq!(lost, 2);
        assert!(found[100 * PAGE_BYTES..101 * PAGE_BYTES] == data[100 * PAGE_BYTES..101 * PAGE_BYTES]);
    }

    #[test]
    fn a_small_file_is_there_twice() {
        for len in [0, 1, PAGE_BYTES - 1, PAGE_BYTES, 10 * PAGE_BYTES + 5] {
            let data = noise(len);
            let parity = parity_of(&data);
            for cut in [0, len / 2, len] {
                assert!(mended(&data[..cut], &parity) == (data.clone(), 0), "{cut} of {len}");
            }
        }
    }

    #[test]
    fn damaged_parity_changes_nothing() {
        let data = noise(5 * PAGE_BYTES);
        let parity = parity_of(&data);
        let mut broken = data.clone();
        broken[PAGE_BYTES + 5] ^= 1;
        for at in 0..parity.len() {
            let mut wrong = parity.clone();
            wrong[at] ^= 0x10;
            if let Ok(Some(mending)) = mending(&broken, &wrong) {
                let page = mending.pages.get(&1);
                assert!(
                    page.is_none_or(|page| page[..] == data[PAGE_BYTES..2 * PAGE_BYTES]),
                    "byte {at}"
                );
            }
        }
        for end in 0..parity.len().min(100) {
            assert!(mending(&broken, &parity[..end]).is_err() || end >= 16 + 5 * 4 + 4);
        }
    }
}
