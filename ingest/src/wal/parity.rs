//! Parity for repairing a damaged checkpoint.
//!
//! Segments log a series' labels once and later use only its number. Once a checkpoint replaces old segments, it is the
//! only file that maps those numbers to series, so damage to it would also lose later samples in intact segments.
//!
//! Each checkpoint therefore has a small companion file with a checksum per page and up to 256 parity pages, each the
//! XOR of every 256th page. Damaged pages can be rebuilt as long as no two share a parity page, which covers any
//! contiguous damage of up to 256 pages (1 MiB).

use super::format::FileKind;
use crate::codec::{Cursor, Damage};
use rayon::prelude::*;
use std::collections::BTreeMap;

/// The page size: the unit in which file systems and disks lose data.
pub(crate) const PAGE_BYTES: usize = 4096;

/// The maximum number of parity pages.
const GROUPS_MAX: usize = 256;

/// Accumulates the checksums and parity of a file as it is written.
#[derive(Default)]
pub(crate) struct Parity {
    len: u64,
    sums: Vec<u32>,
    /// The checksum of the current, incomplete page.
    sum: u32,
    groups: Vec<u8>,
}

impl Parity {
    /// Adds the file's next bytes.
    pub(crate) fn update(&mut self, mut bytes: &[u8]) {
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

    /// Returns the contents of the parity file.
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

/// The repairs for a damaged file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct RepairPlan {
    /// The file's original length.
    pub(crate) len: usize,
    /// The rebuilt pages, by page number.
    pub(crate) pages: BTreeMap<usize, Vec<u8>>,
    /// The number of damaged pages that cannot be rebuilt.
    pub(crate) lost: usize,
}

/// Computes the repairs for `data` from its parity file. Returns `None` if `data` is intact.
pub(crate) fn plan_repair(data: &[u8], parity: &[u8]) -> Result<Option<RepairPlan>, Damage> {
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
    let is_intact = |number: usize| {
        let whole = page(number).len() == PAGE_BYTES.min(len - number * PAGE_BYTES);
        whole && crc32c::crc32c(page(number)) == u32::from_le_bytes(sums[number])
    };
    let wrong = (0..count)
        .into_par_iter()
        .with_min_len(256)
        .filter(|&number| !is_intact(number));
    let wrong: Vec<usize> = wrong.collect();
    if wrong.is_empty() && data.len() == len {
        return Ok(None);
    }
    let mut plan = RepairPlan {
        len,
        ..RepairPlan::default()
    };
    let mut wrong_of = [0usize; GROUPS_MAX];
    wrong.iter().for_each(|number| wrong_of[number % GROUPS_MAX] += 1);
    for &number in &wrong {
        let group = number % GROUPS_MAX;
        let parity = groups.get(group * PAGE_BYTES..(group + 1) * PAGE_BYTES);
        let parity = parity.filter(|_| wrong_of[group] == 1);
        let rebuilt = parity.map(|parity| {
            let mut rebuilt = parity.to_vec();
            let others = (group..count).step_by(GROUPS_MAX).filter(|&other| other != number);
            others.for_each(|other| xor(&mut rebuilt, page(other)));
            rebuilt.truncate(len - number * PAGE_BYTES);
            rebuilt
        });
        match rebuilt.filter(|rebuilt| crc32c::crc32c(rebuilt) == u32::from_le_bytes(sums[number])) {
            Some(rebuilt) => drop(plan.pages.insert(number, rebuilt)),
            None => plan.lost += 1,
        }
    }
    Ok(Some(plan))
}

/// XORs `bytes` into `into`.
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
        data.chunks(1000).for_each(|part| parity.update(part));
        parity.encode()
    }

    /// Returns the repaired file and the number of lost pages.
    fn repaired(data: &[u8], parity: &[u8]) -> (Vec<u8>, usize) {
        let Some(plan) = plan_repair(data, parity).unwrap() else {
            return (data.to_vec(), 0);
        };
        let mut out = data.to_vec();
        out.resize(plan.len, 0);
        for (number, page) in &plan.pages {
            out[number * PAGE_BYTES..][..page.len()].copy_from_slice(page);
        }
        (out, plan.lost)
    }

    #[test]
    fn one_mebibyte_of_damage_is_repaired_at_any_offset() {
        let data = noise(3 * GROUPS_MAX * PAGE_BYTES + 777);
        let parity = parity_of(&data);
        assert_eq!(plan_repair(&data, &parity), Ok(None));
        for begin in [0, 1, 5000, GROUPS_MAX * PAGE_BYTES, data.len() - 900] {
            let mut broken = data.clone();
            let end = (begin + (GROUPS_MAX - 1) * PAGE_BYTES).min(data.len());
            broken[begin..end].fill(0);
            assert!(repaired(&broken, &parity) == (data.clone(), 0), "from {begin}");
        }
        // Two damaged pages of one group are lost, but other groups are still repaired.
        let mut broken = data.clone();
        for page in [7, 7 + GROUPS_MAX, 100] {
            broken[page * PAGE_BYTES] ^= 1;
        }
        let (found, lost) = repaired(&broken, &parity);
        assert_eq!(lost, 2);
        assert!(found[100 * PAGE_BYTES..101 * PAGE_BYTES] == data[100 * PAGE_BYTES..101 * PAGE_BYTES]);
    }

    #[test]
    fn small_file_is_fully_recoverable_from_its_parity() {
        for len in [0, 1, PAGE_BYTES - 1, PAGE_BYTES, 10 * PAGE_BYTES + 5] {
            let data = noise(len);
            let parity = parity_of(&data);
            for cut in [0, len / 2, len] {
                assert!(repaired(&data[..cut], &parity) == (data.clone(), 0), "{cut} of {len}");
            }
        }
    }

    #[test]
    fn damaged_parity_never_yields_a_wrong_repair() {
        let data = noise(5 * PAGE_BYTES);
        let parity = parity_of(&data);
        let mut broken = data.clone();
        broken[PAGE_BYTES + 5] ^= 1;
        for at in 0..parity.len() {
            let mut wrong = parity.clone();
            wrong[at] ^= 0x10;
            if let Ok(Some(plan)) = plan_repair(&broken, &wrong) {
                let page = plan.pages.get(&1);
                assert!(
                    page.is_none_or(|page| page[..] == data[PAGE_BYTES..2 * PAGE_BYTES]),
                    "byte {at}"
                );
            }
        }
        for end in 0..parity.len().min(100) {
            assert!(plan_repair(&broken, &parity[..end]).is_err() || end >= 16 + 5 * 4 + 4);
        }
    }
}
