//! The binary encoding of series and their summaries in push-down messages. It avoids a general serializer because a
//! read can have millions of them.

use bytes::Bytes;
use model::{
    label::Labels,
    select::{Chunk, SelectError, Series},
    time::TimeRange,
};
use proto::thanos::session::{LabelRanges, Page, ShortEntries, decode, encode, malformed};
use std::{ops::Range, sync::Arc};
use storage::{
    bucket::remove_intervals,
    chunk::{ChunkSamples, Chunks},
    cursor::{Cursor, put_uvarint, put_varint},
};

/// The summary of one series that a source sends to the querier during a push-down. Entries are sorted by `group`, then
/// by `member`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::fanout) struct Entry {
    /// A hash of the series' labels without the replica labels, so it is the same for all HA replicas of the series.
    pub(in crate::fanout) group: u128,
    /// A hash of the series' replica labels.
    pub(in crate::fanout) member: u64,
    /// A hash of its chunks.
    pub(in crate::fanout) digest: u64,
    /// The size of the series when sent, in bytes, capped at `i32::MAX`.
    pub(in crate::fanout) bytes: u32,
    /// Whether all samples are raw floats.
    pub(in crate::fanout) is_plain: bool,
}

impl Entry {
    pub(in crate::fanout) const BYTES: usize = 36;

    pub(in crate::fanout) fn write(&self, out: &mut Vec<u8>) {
        let mut bytes = [0; Self::BYTES];
        bytes[..16].copy_from_slice(&self.group.to_le_bytes());
        bytes[MEMBER].copy_from_slice(&self.member.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.digest.to_le_bytes());
        bytes[32..].copy_from_slice(&(self.bytes << 1 | u32::from(self.is_plain)).to_le_bytes());
        out.extend_from_slice(&bytes);
    }

    /// Decodes the entry at the start of `bytes`. Returns `None` if `bytes` is too short.
    #[inline]
    pub(in crate::fanout) fn read(bytes: &[u8]) -> Option<Self> {
        let (group, rest) = bytes.split_first_chunk()?;
        let (member, rest) = rest.split_first_chunk()?;
        let (digest, rest) = rest.split_first_chunk()?;
        let size = u32::from_le_bytes(*rest.first_chunk()?);
        Some(Self {
            group: u128::from_le_bytes(*group),
            member: u64::from_le_bytes(*member),
            digest: u64::from_le_bytes(*digest),
            bytes: size >> 1,
            is_plain: size & 1 == 1,
        })
    }
}

/// The position of [`Entry::member`] in an encoded entry.
const MEMBER: Range<usize> = 16..24;

/// Extends a request for a page, whose response must then be read with [`read_page`].
pub(in crate::fanout) fn accepting_short_entries(request: Bytes) -> Bytes {
    let short = ShortEntries {
        is_accepted: true,
        member: None,
    };
    [request, encode(&short)].concat().into()
}

/// Encodes `page` in the shortest form that the sender of `request` can read.
pub(super) fn write_page(mut page: Page, request: Bytes) -> Result<Vec<u8>, SelectError> {
    let (entries, mut short) = (page.entries.as_chunks::<{ Entry::BYTES }>().0, ShortEntries::default());
    if decode::<ShortEntries>(request)?.is_accepted && entries.iter().all(|entry| entry[MEMBER] == entries[0][MEMBER]) {
        short.member = Entry::read(&page.entries).map(|first| first.member);
        let mut out = Vec::with_capacity(page.entries.len());
        for entry in entries {
            out.extend_from_slice(&entry[..MEMBER.start]);
            out.extend_from_slice(&entry[MEMBER.end..]);
        }
        page.entries = out.into();
    }
    Ok([encode(&page), encode(&short)].concat())
}

/// Decodes a page, and returns it with the size of its entries as they were sent.
pub(in crate::fanout) fn read_page(response: Bytes) -> Result<(Page, usize), SelectError> {
    let mut page = decode::<Page>(response.clone())?;
    let sent_bytes = page.entries.len();
    if let Some(member) = decode::<ShortEntries>(response)?.member {
        let (entries, []) = page.entries.as_chunks::<{ Entry::BYTES - size_of::<u64>() }>() else {
            return Err(malformed());
        };
        let mut out = Vec::with_capacity(entries.len() * Entry::BYTES);
        for entry in entries {
            out.extend_from_slice(&entry[..MEMBER.start]);
            out.extend_from_slice(&member.to_le_bytes());
            out.extend_from_slice(&entry[MEMBER.start..]);
        }
        page.entries = out.into();
    }
    Ok((page, sent_bytes))
}

/// Encodes series: for each, the end offsets and text of its labels, then its chunks.
pub(in crate::fanout) fn write_series(all: &[Series]) -> Result<Bytes, SelectError> {
    let size = |series: &Series| series.labels.text_len() + 4 * series.labels.len() + series.samples.held_bytes();
    let mut out = Vec::with_capacity(all.iter().map(size).sum());
    for (index, series) in all.iter().enumerate() {
        all.get(index + 2).inspect(|ahead| ahead.samples.prefetch());
        all.get(index + 8).inspect(|ahead| ahead.labels.prefetch());
        let (text, ends) = series.labels.raw();
        put_uvarint(&mut out, ends.len() as u64);
        ends.iter().for_each(|end| put_uvarint(&mut out, (*end).into()));
        out.extend(text.as_bytes());
        series.samples.for_each_chunk(&mut |chunk| {
            out.push(chunk.encoding);
            put_varint(&mut out, chunk.min_time);
            put_varint(&mut out, chunk.max_time.wrapping_sub(chunk.min_time));
            put_uvarint(&mut out, chunk.data.len() as u64);
            out.extend_from_slice(&chunk.data);
        })?;
        // Encoding 0, which no chunk has, ends the list of chunks.
        out.push(0);
    }
    Ok(out.into())
}

/// Encodes [`LabelRanges`] with `limit`.
pub(in crate::fanout) fn write_limit(limit: Option<&Labels>) -> Result<Bytes, SelectError> {
    let series = limit.map(|labels| Series {
        labels: labels.clone(),
        samples: ChunkSamples::none(),
    });
    let mut ranges = LabelRanges::default();
    (ranges.is_used, ranges.limit) = (true, write_series(series.as_slice())?);
    Ok(encode(&ranges))
}

/// Returns the limit of the [`LabelRanges`] in `message`, or `None` if they are not used.
pub(in crate::fanout) fn read_limit(message: Bytes) -> Result<Option<Option<Labels>>, SelectError> {
    let ranges = decode::<LabelRanges>(message)?;
    if !ranges.is_used {
        return Ok(None);
    }
    let mut series = read_series(&ranges.limit, &Arc::default()).ok_or_else(malformed)?;
    Ok(Some(series.pop().map(|series| series.labels)))
}

/// Re-encodes the chunks of raw floats that lie mostly outside `range`.
pub(super) fn trim(series: &mut Series, range: TimeRange) -> Result<(), SelectError> {
    let length = |min: i64, max: i64| max.saturating_sub(min);
    let is_wasteful = |chunk: &Chunk| {
        length(chunk.min_time.max(range.min), chunk.max_time.min(range.max))
            < length(chunk.min_time, chunk.max_time) / 2
    };
    let mut chunks = series.samples.chunks()?;
    if !chunks.iter().any(is_wasteful) {
        return Ok(());
    }
    let before = range.min.checked_sub(1).map(|max| TimeRange::new(i64::MIN, max));
    let after = range.max.checked_add(1).map(|min| TimeRange::new(min, i64::MAX));
    let outside = Vec::from_iter(before.into_iter().chain(after));
    for chunk in std::mem::take(&mut chunks) {
        let removed = remove_intervals(
            chunk.clone(),
            if is_wasteful(&chunk) { &outside } else { &[] },
            &mut chunks,
        );
        // Damage is reported by the process that evaluates the chunk.
        chunks.extend(removed.is_err().then_some(chunk));
    }
    series.samples = Box::new(ChunkSamples::new(chunks, Arc::default()));
    Ok(())
}

/// Unpacks series. Their chunks point into `bytes`; `origin` names the sender in errors.
pub(in crate::fanout) fn read_series(bytes: &Bytes, origin: &Arc<str>) -> Option<Vec<Series>> {
    let (mut input, mut ends) = (Cursor::new(bytes), Vec::new());
    let mut all: Vec<Series> = Vec::new();
    while !input.is_empty() {
        ends.clear();
        for _ in 0..input.uvarint()? {
            ends.push(u32::try_from(input.uvarint()?).ok()?);
        }
        let text = input.take(ends.last().map_or(0, |end| *end as usize))?;
        let labels = Labels::from_raw(text, &ends)?;
        let mut chunks = Chunks::new();
        while let [encoding @ 1..=u8::MAX] = input.array()? {
            let min_time = input.varint()?;
            chunks.push(Chunk {
                encoding,
                min_time,
                max_time: min_time.wrapping_add(input.varint()?),
                data: bytes.slice_ref(input.counted()?),
            });
        }
        let samples = match chunks.is_empty() {
            true => ChunkSamples::none(),
            false => Box::new(ChunkSamples::new(chunks, origin.clone())),
        };
        all.push(Series { labels, samples });
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use storage::chunk::encode_floats;

    proptest! {
        #[test]
        fn pages_round_trip_and_are_short_only_for_a_querier_that_asks(
            all in proptest::collection::vec((any::<u128>(), 7u64..9, any::<u64>()), 0..4),
        ) {
            let mut entries = Vec::new();
            for &(group, member, digest) in &all {
                Entry { group, member, digest, bytes: 5, is_plain: true }.write(&mut entries);
            }
            let page = || Page::new(entries.clone().into(), false, Vec::new(), Vec::new());
            prop_assert_eq!(write_page(page(), Bytes::new()).unwrap(), encode(&page()));
            let response = write_page(page(), accepting_short_entries(Bytes::new())).unwrap();
            let (read, sent) = read_page(response.into()).unwrap();
            let each = if all.iter().all(|entry| entry.1 == all[0].1) { 28 } else { 36 };
            prop_assert_eq!((&read.entries[..], sent), (&entries[..], each * all.len()));
        }

        #[test]
        fn series_round_trip_through_the_binary_encoding_and_truncation_is_detected(
            pairs in proptest::collection::btree_map("[a-cé]{1,3}", "[x-zü]{1,3}", 0..4),
            times in proptest::collection::btree_set(-1000i64..1000, 1..5),
            cut in 1usize..40,
        ) {
            let chunks: Vec<Chunk> = times.iter().map(|at| encode_floats(&[*at], &[1.5])).collect();
            let (labels, origin) = (Labels::new(pairs).unwrap(), Arc::from("test"));
            let samples = Box::new(ChunkSamples::new(chunks.clone(), Arc::clone(&origin)));
            let bytes = write_series(&[Series { labels: labels.clone(), samples }]).unwrap();
            let read = read_series(&bytes, &origin).unwrap();
            prop_assert_eq!((read.len(), &read[0].labels, read[0].samples.chunks().unwrap()), (1, &labels, chunks));
            prop_assert!(read_series(&bytes.slice(..bytes.len().saturating_sub(cut).max(1)), &origin).is_none());
        }

        #[test]
        fn arbitrary_bytes_never_panic_or_decode_to_more_series_than_they_can_hold(bytes in proptest::collection::vec(0u8..6, 0..40)) {
            let count = read_series(&Bytes::from(bytes.clone()), &Arc::from("test")).map_or(0, |all| all.len());
            prop_assert!(count <= bytes.len() / 2);
        }
    }
}
