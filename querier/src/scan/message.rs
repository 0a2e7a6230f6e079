//! The messages of a read session. Entries and series are packed by hand, because there are millions of them.

use bytes::Bytes;
use model::{
    label::Labels,
    matcher::{MatchOp, Matcher},
    select::{BucketView, Catalog, CatalogBlock, Chunk, Hints, Resolution, SelectError, SelectRequest, Series},
    time::TimeRange,
};
use prost::{Message, Oneof};
use std::sync::Arc;
use storage::{
    chunk::{ChunkSamples, Chunks},
    cursor::{Cursor, put_uvarint, put_varint},
};

/// Matcher operators by their number on the wire.
const OPERATORS: [MatchOp; 4] = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];

pub(crate) fn malformed() -> SelectError {
    SelectError::Unavailable("malformed read session message".to_owned())
}

pub(crate) fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, SelectError> {
    M::decode(bytes).map_err(|_| malformed())
}

#[derive(Message)]
pub(crate) struct Request {
    #[prost(oneof = "Command", tags = "1, 2, 3, 4")]
    pub(crate) command: Option<Command>,
}

#[derive(Oneof)]
pub(crate) enum Command {
    /// Answered by a [`CatalogResponse`].
    #[prost(message, tag = "1")]
    Catalog(Read),
    /// Starts a scan. Answered by its first [`Page`].
    #[prost(message, tag = "2")]
    Open(Open),
    /// Answered by the next [`Page`].
    #[prost(message, tag = "3")]
    List(()),
    /// Answered by [`Fetched`].
    #[prost(message, tag = "4")]
    Fetch(Fetch),
}

impl Command {
    pub(crate) fn into_bytes(self) -> Bytes {
        Request { command: Some(self) }.encode_to_vec().into()
    }
}

/// A [`SelectRequest`] with its [`Resolution`].
#[derive(Message)]
pub(crate) struct Read {
    #[prost(message, repeated, tag = "1")]
    matchers: Vec<WireMatcher>,
    #[prost(message, repeated, tag = "2")]
    blocks: Vec<WireMatcher>,
    #[prost(sint64, tag = "3")]
    min_time: i64,
    #[prost(sint64, tag = "4")]
    max_time: i64,
    #[prost(bool, tag = "5")]
    labels_only: bool,
    #[prost(int64, tag = "6")]
    preferred_resolution: i64,
    #[prost(int64, tag = "7")]
    max_resolution: i64,
    #[prost(int64, tag = "8")]
    step_ms: i64,
    #[prost(int64, tag = "9")]
    range_ms: i64,
    #[prost(int64, tag = "10")]
    lead_ms: i64,
    #[prost(string, tag = "11")]
    function: String,
    #[prost(bool, tag = "12")]
    newest_only: bool,
    #[prost(bool, tag = "13")]
    is_projected: bool,
    #[prost(string, repeated, tag = "14")]
    projection: Vec<String>,
}

#[derive(Message)]
struct WireMatcher {
    #[prost(uint32, tag = "1")]
    operator: u32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    value: String,
}

impl Read {
    pub(crate) fn new(request: &SelectRequest, resolution: Resolution) -> Self {
        let wire = |matcher: &Matcher| WireMatcher {
            operator: OPERATORS.iter().take_while(|op| **op != matcher.op).count() as u32,
            name: matcher.name.to_string(),
            value: matcher.value.to_string(),
        };
        let hints = &request.hints;
        Self {
            matchers: request.matchers.iter().map(wire).collect(),
            blocks: request.blocks.iter().map(wire).collect(),
            min_time: request.range.min,
            max_time: request.range.max,
            labels_only: request.labels_only,
            preferred_resolution: resolution.preferred_ms(),
            max_resolution: resolution.max_ms(),
            step_ms: hints.step_ms,
            range_ms: hints.range_ms,
            lead_ms: hints.lead_ms,
            function: hints.function.clone(),
            newest_only: hints.newest_only,
            is_projected: hints.labels.is_some(),
            projection: hints.labels.as_deref().unwrap_or_default().to_vec(),
        }
    }

    pub(crate) fn into_request(self) -> Result<(SelectRequest, Resolution), SelectError> {
        let matcher = |wire: &WireMatcher| {
            let op = *OPERATORS.get(wire.operator as usize).ok_or_else(malformed)?;
            Matcher::new(op, &wire.name, &wire.value).map_err(|error| SelectError::Unavailable(error.to_string()))
        };
        let matchers = |all: &[WireMatcher]| all.iter().map(matcher).collect::<Result<Vec<_>, _>>();
        let range = TimeRange::new(self.min_time, self.max_time);
        let request = SelectRequest {
            sorted: false,
            labels_only: self.labels_only,
            blocks: matchers(&self.blocks)?,
            hints: Hints {
                step_ms: self.step_ms,
                range_ms: self.range_ms,
                lead_ms: self.lead_ms,
                function: self.function,
                newest_only: self.newest_only,
                labels: self.is_projected.then(|| self.projection.into()),
                ..Hints::default()
            },
            ..SelectRequest::new(matchers(&self.matchers)?, range)
        };
        let resolution = Resolution::at_most(self.preferred_resolution.max(0));
        Ok((request, resolution.with_fallback(self.max_resolution)))
    }
}

#[derive(Message)]
pub(crate) struct CatalogResponse {
    /// False if the process cannot tell what it would read.
    #[prost(bool, tag = "1")]
    is_known: bool,
    #[prost(bool, tag = "2")]
    has_local: bool,
    #[prost(string, repeated, tag = "3")]
    local_blocks: Vec<String>,
    #[prost(message, repeated, tag = "4")]
    bucket_blocks: Vec<WireBlock>,
    #[prost(string, repeated, tag = "5")]
    warnings: Vec<String>,
    #[prost(fixed64, optional, tag = "6")]
    view: Option<u64>,
    #[prost(bool, tag = "7")]
    view_is_all: bool,
}

#[derive(Message)]
struct WireBlock {
    #[prost(string, tag = "1")]
    id: String,
    #[prost(fixed64, tag = "2")]
    stream: u64,
    #[prost(sint64, tag = "3")]
    min_time: i64,
    #[prost(sint64, tag = "4")]
    max_time: i64,
}

impl CatalogResponse {
    pub(crate) fn new(catalog: Option<Catalog>, view: Option<BucketView>) -> Self {
        let wire = |block: CatalogBlock| WireBlock {
            id: block.id,
            stream: block.stream,
            min_time: block.range.min,
            max_time: block.range.max,
        };
        let (is_known, catalog) = (catalog.is_some(), catalog.unwrap_or_default());
        Self {
            is_known,
            has_local: catalog.has_local,
            local_blocks: catalog.local_blocks,
            bucket_blocks: catalog.bucket_blocks.into_iter().map(wire).collect(),
            warnings: catalog.warnings,
            view: view.map(|view| view.id),
            view_is_all: view.is_some_and(|view| view.is_all),
        }
    }

    pub(crate) fn into_parts(self) -> (Option<Catalog>, Option<BucketView>) {
        let block = |wire: WireBlock| CatalogBlock {
            id: wire.id,
            stream: wire.stream,
            range: TimeRange::new(wire.min_time, wire.max_time),
        };
        let mut catalog = Catalog::default();
        (catalog.has_local, catalog.local_blocks) = (self.has_local, self.local_blocks);
        catalog.bucket_blocks = self.bucket_blocks.into_iter().map(block).collect();
        catalog.warnings = self.warnings;
        let is_all = self.view_is_all;
        let view = self.view.map(|id| BucketView { id, is_all });
        (self.is_known.then_some(catalog), view)
    }
}

#[derive(Message)]
pub(crate) struct Open {
    #[prost(message, required, tag = "1")]
    pub(crate) read: Read,
    /// Seeds identities and digests.
    #[prost(fixed64, tag = "2")]
    pub(crate) key: u64,
    #[prost(string, repeated, tag = "3")]
    pub(crate) replica_labels: Vec<String>,
    #[prost(string, tag = "4")]
    pub(crate) deduplication: String,
    /// The aggregation that [`Fetch::aggregate`] refers to.
    #[prost(bytes = "vec", tag = "5")]
    pub(crate) task: Vec<u8>,
}

/// The next entries of a scan. A page ends with a whole group.
#[derive(Message)]
pub(crate) struct Page {
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) entries: Bytes,
    #[prost(bool, tag = "2")]
    pub(crate) is_last: bool,
    /// On the first page, the blocks that were read.
    #[prost(string, repeated, tag = "3")]
    pub(crate) blocks: Vec<String>,
    /// On the first page, why the scan may be incomplete.
    #[prost(string, repeated, tag = "4")]
    pub(crate) warnings: Vec<String>,
}

/// Series by the positions of their entries.
#[derive(Message)]
pub(crate) struct Fetch {
    #[prost(uint32, repeated, tag = "1")]
    pub(crate) send: Vec<u32>,
    /// Whole groups, which may be aggregated instead of sent.
    #[prost(uint32, repeated, tag = "2")]
    pub(crate) aggregate: Vec<u32>,
}

#[derive(Message)]
pub(crate) struct Fetched {
    /// Those of [`Fetch::send`], and without `partial` then those of [`Fetch::aggregate`].
    #[prost(bytes = "bytes", tag = "1")]
    pub(crate) series: Bytes,
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub(crate) partial: Option<Bytes>,
}

/// What a scan lists of a series. Entries ascend by group and member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    /// The identity of the series without its replica labels.
    pub(crate) group: u128,
    /// A hash of its replica labels.
    pub(crate) member: u64,
    /// A hash of its chunks.
    pub(crate) digest: u64,
    /// Its size when sent, up to `i32::MAX`.
    pub(crate) bytes: u32,
    /// Whether all its samples are raw floats.
    pub(crate) is_plain: bool,
}

impl Entry {
    pub(crate) const BYTES: usize = 36;

    pub(crate) fn write(&self, out: &mut Vec<u8>) {
        out.extend(self.group.to_le_bytes());
        out.extend(self.member.to_le_bytes());
        out.extend(self.digest.to_le_bytes());
        out.extend((self.bytes << 1 | u32::from(self.is_plain)).to_le_bytes());
    }

    /// The entry at the start of `bytes`.
    #[inline]
    pub(crate) fn read(bytes: &[u8]) -> Option<Self> {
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

/// Packs series: of each the ends and the text of its labels, then its chunks.
pub(crate) fn write_series(all: &[Series]) -> Result<Bytes, SelectError> {
    let mut out = Vec::new();
    for series in all {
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
        // No chunk has this encoding.
        out.push(0);
    }
    Ok(out.into())
}

/// Unpacks series. Their chunks point into `bytes`; `origin` names the sender in errors.
pub(crate) fn read_series(bytes: &Bytes, origin: &Arc<str>) -> Option<Vec<Series>> {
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
        let samples = Box::new(ChunkSamples::new(chunks, origin.clone()));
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
        fn series_survive_packing_and_truncation_is_detected(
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
        fn arbitrary_bytes_are_series_or_an_error(bytes in proptest::collection::vec(0u8..6, 0..40)) {
            let count = read_series(&Bytes::from(bytes.clone()), &Arc::from("test")).map_or(0, |all| all.len());
            prop_assert!(count <= bytes.len() / 2);
        }
    }
}
