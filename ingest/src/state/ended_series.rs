//! A hash and the newest sample of each series that ended and left the head.
//!
//! For hours afterwards a sender may repeat samples or send late ones. Treated as a new series, they would be stored
//! twice or contradict a block, and replay would skip them. A returning series therefore continues from this record,
//! which takes a tenth of a series' memory.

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

/// In the place of a value that only a block can tell. A float that has these very bits is looked up there as well.
const UNKNOWN: u64 = u64::MAX;

/// Ends in one record of an image, which has some 240 KiB then.
const RECORD_ENDS: usize = 8192;

/// A hash that tells series of all tenants apart. Images hold it, so it must stay what it is.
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

/// The newest sample of a series that left the head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct End {
    identity: u128,
    pub(crate) at: Timestamp,
    bits: u64,
}

impl End {
    /// Of the series with this [`identity`].
    pub(crate) fn new(identity: u128, at: Timestamp, bits: Option<u64>) -> Self {
        let bits = bits.unwrap_or(UNKNOWN);
        Self { identity, at, bits }
    }

    /// Those of the float; `None` for a histogram, and where it may have been deleted.
    pub(crate) fn bits(&self) -> Option<u64> {
        (self.bits != UNKNOWN).then_some(self.bits)
    }
}

/// The ends of one tenant. Clones share them. An end stays when its series comes back, whose newest sample is never older.
#[derive(Debug, Clone, Default)]
pub(crate) struct Ends {
    /// By identity, one of each.
    sorted: Arc<Vec<End>>,
    newest: Option<Timestamp>,
}

impl Ends {
    /// These and `more`, without those before `oldest`. Of two ends of a series the newer counts, or else the one in `more`.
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

    /// Adds those of a record; records come in the order of [`Self::encode`].
    pub(crate) fn restore(&mut self, ends: &[End]) {
        self.newest = self.newest.max(ends.iter().map(|end| end.at).max());
        Arc::make_mut(&mut self.sorted).extend_from_slice(ends);
    }

    /// When the last of them is: newer samples have nothing to do with any.
    pub(crate) fn newest(&self) -> Option<Timestamp> {
        self.newest
    }

    /// The end of the series with this [`identity`].
    pub(crate) fn find(&self, identity: u128) -> Option<End> {
        let place = self.sorted.binary_search_by_key(&identity, |end| end.identity);
        place.ok().map(|place| self.sorted[place])
    }

    /// Forgets the values of a time in which samples were deleted: a hash does not tell whether its series was meant.
    pub(crate) fn doubt(&mut self, range: TimeRange) {
        let ends = Arc::make_mut(&mut self.sorted).iter_mut();
        ends.filter(|end| range.contains(end.at))
            .for_each(|end| end.bits = UNKNOWN);
    }

    /// Payloads of the records that hold them.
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

    /// Bytes that they take.
    pub(crate) fn memory(&self) -> usize {
        self.sorted.capacity() * size_of::<End>()
    }
}

/// Reads a payload of [`Ends::encode`].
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
    fn the_newest_end_of_a_series_counts_until_it_is_too_old() {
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
    fn ends_come_back_from_several_records() {
        let all = (0..20_000).map(|number| End::new(!u128::from(number), number as i64 - 5, Some(number)));
        let (ends, mut read) = (Ends::default().with(all.collect(), -5), Ends::default());
        for payload in ends.encode(&Tenant::default()) {
            assert!(decode_ends(&payload[..payload.len() - 1]).is_err());
            read.restore(&decode_ends(&payload).unwrap().1);
        }
        assert!(read.sorted == ends.sorted && read.newest() == Some(19_994));
    }

    #[test]
    fn the_identity_is_what_the_format_says() {
        let (tenant, labels) = (Tenant::new("t").unwrap(), Labels::new([("a", "bc")]).unwrap());
        assert_eq!(
            identity(&tenant, &labels),
            xxh3_128(b"\x01\0\0\0t\x01\0\0\0a\x02\0\0\0bc")
        );
    }
}
