//! Remembers a hash and the newest sample of each series that stopped receiving samples and left the head.
//!
//! For hours afterwards a sender may repeat samples or send older ones. If those started a new series, they would be
//! stored twice or contradict a block, and replay would skip them. A series that is written again therefore continues
//! from its remembered sample. An entry takes a tenth of the memory of a series.

use crate::{
    codec::{Cursor, Damage, put_varint},
    wal::payload::{put_tenant, read_tenant},
};
use model::{
    label::Labels,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{cmp::Reverse, sync::Arc};
use xxhash_rust::xxh3::xxh3_128;

/// Placeholder for a last value that is not known here and must be looked up in a block. A float that has exactly these
/// bits is also looked up there.
const UNKNOWN: u64 = u64::MAX;

/// Number of ended series per checkpoint record, which makes a record about 240 KiB.
const RECORD_ENDS: usize = 8192;

/// Returns a hash that identifies a series across all tenants. It is stored in checkpoints and must not change.
pub(crate) fn identity(tenant: &Tenant, labels: &Labels) -> u128 {
    let mut bytes = Vec::with_capacity(labels.text_len() + 8 * labels.len() + 64);
    let mut put = |text: &str| {
        bytes.extend_from_slice(&(text.len() as u32).to_le_bytes());
        bytes.extend_from_slice(text.as_bytes());
    };
    put(tenant.as_str());
    labels.iter().for_each(|(name, value)| {
        put(name);
        put(value);
    });
    xxh3_128(&bytes)
}

/// The last sample of a series that was dropped from the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct End {
    identity: u128,
    pub(crate) at: Timestamp,
    bits: u64,
}

impl End {
    /// Creates the entry for the last sample of the series with this [`identity`]. `bits` is `None` if the value must
    /// be looked up in a block.
    pub(crate) fn new(identity: u128, at: Timestamp, bits: Option<u64>) -> Self {
        let bits = bits.unwrap_or(UNKNOWN);
        Self { identity, at, bits }
    }

    /// Returns the float's bits, or `None` if the sample is a histogram or may have been deleted.
    pub(crate) fn bits(&self) -> Option<u64> {
        (self.bits != UNKNOWN).then_some(self.bits)
    }
}

/// The last samples of one tenant's ended series, shared between clones. An entry is kept when its series is written
/// again. That is harmless, because the series' newest sample is then at least as new as the entry.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ends {
    /// The last sample of each ended series, sorted by identity, without duplicates.
    sorted: Arc<Vec<End>>,
    newest: Option<Timestamp>,
}

impl Ends {
    /// Returns these entries merged with `more`, without those older than `oldest`. If a series has two entries, the
    /// newer is kept, or the one from `more` if their timestamps are equal.
    pub(crate) fn with(&self, mut more: Vec<End>, oldest: Timestamp) -> Self {
        more.extend_from_slice(&self.sorted);
        more.retain(|end| end.at >= oldest);
        more.sort_by_key(|end| (end.identity, Reverse(end.at)));
        more.dedup_by_key(|end| end.identity);
        more.shrink_to_fit();
        Self {
            newest: more.iter().map(|end| end.at).max(),
            sorted: Arc::new(more),
        }
    }

    /// Appends the last samples of ended series from a checkpoint record. Records must come in the order of
    /// [`Self::encode`].
    pub(crate) fn restore(&mut self, ends: &[End]) {
        self.newest = self.newest.max(ends.iter().map(|end| end.at).max());
        Arc::make_mut(&mut self.sorted).extend_from_slice(ends);
    }

    /// Returns the newest timestamp among the last samples of the ended series. A sample that is newer than this needs
    /// no lookup.
    pub(crate) fn newest(&self) -> Option<Timestamp> {
        self.newest
    }

    /// Returns the median time of the last samples.
    pub(crate) fn median(&self) -> Option<Timestamp> {
        let mut times: Vec<_> = self
            .sorted
            .iter()
            .step_by(self.sorted.len() / 256 + 1)
            .map(|end| end.at)
            .collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// Returns the last sample of the ended series with this [`identity`].
    pub(crate) fn find(&self, identity: u128) -> Option<End> {
        let position = self.sorted.binary_search_by_key(&identity, |end| end.identity);
        position.ok().map(|position| self.sorted[position])
    }

    /// Forgets the value of every entry whose timestamp is in a deleted `range`. Entries have only a hash of their
    /// labels, which cannot be matched against the deletion's selectors.
    pub(crate) fn forget_values(&mut self, range: TimeRange) {
        let ends = Arc::make_mut(&mut self.sorted).iter_mut();
        ends.filter(|end| range.contains(end.at))
            .for_each(|end| end.bits = UNKNOWN);
    }

    /// Encodes the last samples of the ended series as checkpoint record payloads.
    pub(crate) fn encode(&self, tenant: &Tenant) -> impl Iterator<Item = Vec<u8>> {
        self.sorted.chunks(RECORD_ENDS).map(move |ends| {
            let mut out = Vec::with_capacity(size_of_val(ends));
            put_tenant(&mut out, tenant);
            for end in ends {
                out.extend_from_slice(&end.identity.to_le_bytes());
                put_varint(&mut out, end.at);
                out.extend_from_slice(&end.bits.to_le_bytes());
            }
            out
        })
    }

    /// Returns the memory in bytes.
    pub(crate) fn memory(&self) -> usize {
        self.sorted.capacity() * size_of::<End>()
    }
}

/// Decodes a payload from [`Ends::encode`].
pub(crate) fn decode_ends(payload: &[u8]) -> Result<(Tenant, Vec<End>), Damage> {
    let mut cursor = Cursor::new(payload);
    let tenant = read_tenant(&mut cursor)?;
    let mut ends = Vec::new();
    while !cursor.is_empty() {
        ends.push(End {
            identity: u128::from_le_bytes(cursor.array()?),
            at: cursor.varint()?,
            bits: cursor.u64()?,
        });
    }
    Ok((tenant, ends))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn newest_last_sample_of_an_ended_series_wins_and_old_entries_expire() {
        let end = |identity, at| End::new(identity, at, Some(7));
        let first = Ends::default().with(vec![end(3, 30), end(1, 10), end(2, 20)], 0);
        let second = first.with(vec![end(2, 40), End::new(3, 30, None)], 11);
        assert_eq!(
            [1, 2, 3].map(|identity| second.find(identity)),
            [None, Some(end(2, 40)), Some(End::new(3, 30, None))]
        );
        assert_eq!((first.newest(), second.newest()), (Some(30), Some(40)));
    }

    #[test]
    fn last_samples_of_ended_series_round_trip_through_several_records() {
        let all = (0..20_000).map(|number| End::new(!u128::from(number), number as i64 - 5, Some(number)));
        let (ends, mut read) = (Ends::default().with(all.collect(), -5), Ends::default());
        for payload in ends.encode(&Tenant::default()) {
            assert!(decode_ends(&payload[..payload.len() - 1]).is_err());
            read.restore(&decode_ends(&payload).unwrap().1);
        }
        assert!(read.sorted == ends.sorted && read.newest() == Some(19_994));
    }

    #[test]
    fn identity_hash_matches_the_stored_format() {
        let (tenant, labels) = (Tenant::new("t").unwrap(), Labels::new([("a", "bc")]).unwrap());
        assert_eq!(
            identity(&tenant, &labels),
            xxh3_128(b"\x01\0\0\0t\x01\0\0\0a\x02\0\0\0bc")
        );
    }
}
