//! The messages of a read session, in which a querier lists the series of another Narthex process and then fetches some
//! of them. The querier crate encodes the entries and series inside the messages.

use super::convert::{warnings_from_wire, warnings_to_wire};
use bytes::Bytes;
use model::{
    error::Warning,
    matcher::{MatchOp, Matcher},
    select::{
        BucketStatus, BucketView, Catalog, CatalogBlock, Hints, Lineage, Margin, Reading, Resolution, SelectError,
        SelectRequest,
    },
    time::TimeRange,
    trace::{self, BucketUsage},
};
use prost::{Message, Oneof};

/// Matcher operators by their number on the wire.
const OPERATORS: [MatchOp; 4] = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];

/// The error for a message that cannot be read.
pub fn malformed() -> SelectError {
    SelectError::unavailable("malformed read session message")
}

/// Reads a message.
pub fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, SelectError> {
    M::decode(bytes).map_err(|_| malformed())
}

/// Writes a message.
pub fn encode(message: &impl Message) -> Bytes {
    message.encode_to_vec().into()
}

/// Bucket request counts that may be appended to any response. No other message uses these tags, so a reader that does
/// not expect them skips them.
#[derive(Message)]
struct Usage {
    #[prost(uint64, tag = "1001")]
    bucket_requests: u64,
    #[prost(uint64, tag = "1002")]
    bucket_bytes: u64,
}

/// Appends the bucket request counts in `usage` to `response`.
pub fn with_usage(response: Bytes, usage: &BucketUsage) -> Bytes {
    let (bucket_requests, bucket_bytes) = usage.totals();
    if (bucket_requests, bucket_bytes) == (0, 0) {
        return response;
    }
    let mut bytes = Vec::from(response);
    bytes.extend(
        Usage {
            bucket_requests,
            bucket_bytes,
        }
        .encode_to_vec(),
    );
    bytes.into()
}

/// Adds the object store request counts that [`with_usage`] appended to `response` to the counters of the current read.
pub fn count_usage(response: &Bytes) {
    if trace::is_counted()
        && let Ok(usage) = Usage::decode(response.clone())
    {
        trace::bucket_read(usage.bucket_requests, usage.bucket_bytes);
    }
}

/// A request that a querier sends in a read session.
#[derive(Message)]
pub struct Request {
    /// The operation to perform. `None` if the sender is a newer version and this version does not know the command.
    #[prost(oneof = "Command", tags = "1, 2, 3, 4")]
    pub command: Option<Command>,
}

/// The kinds of requests.
#[derive(Oneof)]
pub enum Command {
    /// Asks which local data and bucket blocks the process would read. The response is a [`CatalogResponse`].
    #[prost(message, tag = "1")]
    Catalog(Read),
    /// Starts a scan. Answered by its first [`Page`].
    #[prost(message, tag = "2")]
    Open(Open),
    /// Continues the scan. The response is the next [`Page`].
    #[prost(message, tag = "3")]
    List(()),
    /// Fetches series that the scan has listed. The response is [`Fetched`].
    #[prost(message, tag = "4")]
    Fetch(Fetch),
}

impl Command {
    /// The encoded request.
    pub fn into_bytes(self) -> Bytes {
        encode(&Request { command: Some(self) })
    }
}

/// A [`SelectRequest`] with its [`Resolution`].
#[derive(Message)]
pub struct Read {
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
    #[prost(bool, tag = "15")]
    is_counter: bool,
    #[prost(message, optional, tag = "16")]
    margin: Option<WireMargin>,
}

#[derive(Message)]
struct WireMargin {
    #[prost(sint64, tag = "1")]
    min_time: i64,
    #[prost(sint64, tag = "2")]
    max_time: i64,
    #[prost(bool, tag = "3")]
    newest_only: bool,
    #[prost(string, repeated, tag = "4")]
    labels: Vec<String>,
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
    /// Converts a select request to its wire form.
    pub fn new(request: &SelectRequest, resolution: Resolution) -> Self {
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
            is_counter: hints.reading != Reading::Values,
            margin: request.margin.as_ref().map(|margin| WireMargin {
                min_time: margin.needed.min,
                max_time: margin.needed.max,
                newest_only: margin.newest_only,
                labels: margin.labels.to_vec(),
            }),
        }
    }

    /// Whether the matchers' regular expressions are simple enough that [`Self::into_request`] compiles them within a
    /// few milliseconds.
    pub fn compiles_quickly(&self) -> bool {
        let patterns = self.matchers.iter().chain(&self.blocks).map(|matcher| &*matcher.value);
        model::matcher::compiles_quickly(&patterns.collect::<String>())
    }

    /// Converts the wire form back to a select request, which is unsorted and has no limit, and its resolution.
    pub fn into_request(self) -> Result<(SelectRequest, Resolution), SelectError> {
        let matcher = |wire: &WireMatcher| {
            let op = *OPERATORS.get(wire.operator as usize).ok_or_else(malformed)?;
            Matcher::new(op, &wire.name, &wire.value).map_err(SelectError::from)
        };
        let matchers = |all: &[WireMatcher]| all.iter().map(matcher).collect::<Result<Vec<_>, _>>();
        let range = TimeRange::new(self.min_time, self.max_time);
        let request = SelectRequest {
            sorted: false,
            labels_only: self.labels_only,
            blocks: matchers(&self.blocks)?,
            margin: self.margin.map(|margin| Margin {
                needed: TimeRange::new(margin.min_time, margin.max_time),
                newest_only: margin.newest_only,
                labels: margin.labels.into(),
            }),
            hints: Hints {
                reading: if self.is_counter {
                    Reading::Counter
                } else {
                    Reading::of(&self.function)
                },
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

/// Lists the local data and bucket blocks that a process would read for a request, and identifies the part of the
/// bucket that it serves.
#[derive(Message)]
pub struct CatalogResponse {
    /// Whether the response holds a catalog. False if the process cannot list the data that it would read.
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
    #[prost(message, optional, tag = "8")]
    bucket: Option<WireBucket>,
    #[prost(message, repeated, tag = "9")]
    lineage: Vec<WireLineage>,
    #[prost(string, repeated, tag = "10")]
    warning_kinds: Vec<String>,
}

#[derive(Message)]
struct WireLineage {
    #[prost(message, required, tag = "1")]
    block: WireBlock,
    #[prost(int64, tag = "2")]
    resolution: i64,
    #[prost(fixed64, repeated, tag = "3")]
    sources: Vec<u64>,
    #[prost(message, repeated, tag = "4")]
    backfill: Vec<WireBackfill>,
    #[prost(uint32, tag = "5")]
    partition_bits: u32,
    #[prost(uint32, tag = "6")]
    partition_index: u32,
}

#[derive(Message)]
struct WireBackfill {
    #[prost(sint64, tag = "1")]
    min_time: i64,
    #[prost(sint64, tag = "2")]
    max_time: i64,
    #[prost(fixed64, repeated, tag = "3")]
    sources: Vec<u64>,
}

#[derive(Message)]
struct WireBucket {
    #[prost(fixed64, tag = "1")]
    name: u64,
    #[prost(fixed64, repeated, tag = "2")]
    anchors: Vec<u64>,
    #[prost(bool, tag = "3")]
    is_whole: bool,
    #[prost(bool, tag = "4")]
    is_current: bool,
    #[prost(string, repeated, tag = "5")]
    warnings: Vec<String>,
    #[prost(bool, tag = "6")]
    is_covered: bool,
    #[prost(string, repeated, tag = "7")]
    ring_blocks: Vec<String>,
    #[prost(sint64, optional, tag = "8")]
    covered_since: Option<i64>,
    #[prost(string, repeated, tag = "9")]
    warning_kinds: Vec<String>,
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
    /// Converts a catalog and a bucket view to their wire form.
    pub fn new(catalog: Option<Catalog>, view: Option<BucketView>) -> Self {
        let wire = |block: CatalogBlock| WireBlock {
            id: block.id,
            stream: block.stream,
            min_time: block.range.min,
            max_time: block.range.max,
        };
        let backfill = |(span, sources): (TimeRange, Vec<u64>)| WireBackfill {
            min_time: span.min,
            max_time: span.max,
            sources,
        };
        let lineage = |lineage: Lineage| WireLineage {
            block: wire(lineage.block),
            resolution: lineage.resolution,
            sources: lineage.sources,
            backfill: lineage.backfill.into_iter().map(backfill).collect(),
            partition_bits: lineage.partition.0,
            partition_index: lineage.partition.1,
        };
        let (is_known, catalog) = (catalog.is_some(), catalog.unwrap_or_default());
        let (warnings, warning_kinds) = warnings_to_wire(catalog.warnings);
        Self {
            is_known,
            has_local: catalog.has_local,
            local_blocks: catalog.local_blocks,
            bucket_blocks: catalog.bucket_blocks.into_iter().map(wire).collect(),
            lineage: catalog.lineage.into_iter().map(lineage).collect(),
            warnings,
            warning_kinds,
            view: view.map(|view| view.id),
            view_is_all: view.is_some_and(|view| view.is_all),
            bucket: catalog.bucket.map(|status| {
                let (warnings, warning_kinds) = warnings_to_wire(status.warnings);
                WireBucket {
                    name: status.name,
                    anchors: status.anchors,
                    is_whole: status.is_whole,
                    is_current: status.is_current,
                    warnings,
                    warning_kinds,
                    is_covered: status.is_covered,
                    ring_blocks: status.ring_blocks,
                    covered_since: status.covered_since,
                }
            }),
        }
    }

    /// Converts the wire form back to a catalog and a bucket view.
    pub fn into_parts(self) -> (Option<Catalog>, Option<BucketView>) {
        let block = |wire: WireBlock| CatalogBlock {
            id: wire.id,
            stream: wire.stream,
            range: TimeRange::new(wire.min_time, wire.max_time),
        };
        let mut catalog = Catalog::default();
        (catalog.has_local, catalog.local_blocks) = (self.has_local, self.local_blocks);
        catalog.bucket_blocks = self.bucket_blocks.into_iter().map(block).collect();
        let lineage = |wire: WireLineage| {
            let backfill = |late: WireBackfill| (TimeRange::new(late.min_time, late.max_time), late.sources);
            let mut lineage = Lineage::new(block(wire.block), wire.resolution, wire.sources);
            lineage.partition = (wire.partition_bits, wire.partition_index);
            lineage.backfill = wire.backfill.into_iter().map(backfill).collect();
            lineage
        };
        catalog.lineage = self.lineage.into_iter().map(lineage).collect();
        catalog.warnings = warnings_from_wire(self.warnings, &self.warning_kinds);
        catalog.bucket = self.bucket.map(|wire| {
            let mut status = BucketStatus::default();
            (status.name, status.anchors) = (wire.name, wire.anchors);
            status.warnings = warnings_from_wire(wire.warnings, &wire.warning_kinds);
            (status.is_whole, status.is_current) = (wire.is_whole, wire.is_current);
            (status.is_covered, status.ring_blocks) = (wire.is_covered, wire.ring_blocks);
            status.covered_since = wire.covered_since;
            status
        });
        let is_all = self.view_is_all;
        let view = self.view.map(|id| BucketView { id, is_all });
        (self.is_known.then_some(catalog), view)
    }
}

/// The request to start a scan, which lists the matching series page by page.
#[derive(Message)]
pub struct Open {
    /// The select request whose series are to be listed.
    #[prost(message, required, tag = "1")]
    pub read: Read,
    /// The hash key for series identities and chunk digests.
    #[prost(fixed64, tag = "2")]
    pub key: u64,
    /// The labels in which HA replicas differ; empty without deduplication.
    #[prost(string, repeated, tag = "3")]
    pub replica_labels: Vec<String>,
    /// The name of the deduplication algorithm.
    #[prost(string, tag = "4")]
    pub deduplication: String,
    /// The encoded aggregation to compute over the series listed in [`Fetch::aggregate`].
    #[prost(bytes = "vec", tag = "5")]
    pub task: Vec<u8>,
}

/// The next entries of a scan. A group (the HA replicas and other series that must be processed together) is never
/// split across pages.
#[derive(Message)]
pub struct Page {
    /// The scan's entries, which summarise series, in the querier crate's packed encoding.
    #[prost(bytes = "bytes", tag = "1")]
    pub entries: Bytes,
    /// Whether this is the last page of the scan.
    #[prost(bool, tag = "2")]
    pub is_last: bool,
    /// The blocks that the scan reads. Set only on the first page.
    #[prost(string, repeated, tag = "3")]
    pub blocks: Vec<String>,
    /// The reasons why the scan may be incomplete. Set only on the first and the last page.
    #[prost(string, repeated, tag = "4")]
    warnings: Vec<String>,
    #[prost(string, repeated, tag = "5")]
    warning_kinds: Vec<String>,
}

impl Page {
    /// Creates a page.
    pub fn new(entries: Bytes, is_last: bool, blocks: Vec<String>, warnings: Vec<Warning>) -> Self {
        let (warnings, warning_kinds) = warnings_to_wire(warnings);
        Self {
            entries,
            is_last,
            blocks,
            warnings,
            warning_kinds,
        }
    }

    /// Removes and returns the reasons why the scan may be incomplete.
    pub fn take_warnings(&mut self) -> Vec<Warning> {
        warnings_from_wire(std::mem::take(&mut self.warnings), &self.warning_kinds)
    }
}

/// Lets a [`Page`] state once what all its entries have in common. It is appended to the request and to the page.
#[derive(Message)]
pub struct ShortEntries {
    /// Whether the querier can read such a page.
    #[prost(bool, tag = "1009")]
    pub is_accepted: bool,
    /// The hash of the replica labels, if the entries omit it.
    #[prost(fixed64, optional, tag = "1010")]
    pub member: Option<u64>,
}

/// Negotiates listing by label range, so that the server holds only one range of series at a time. The positions of
/// series are then relative to each [`Page`]. It is appended to an [`Open`] or [`Command::List`], and to the response.
#[derive(Message)]
pub struct LabelRanges {
    /// In a request, whether the querier can read such pages. In a response, whether the scan has them.
    #[prost(bool, tag = "1011")]
    pub is_used: bool,
    /// In a response, the last series that the scan has read. In a request, the series up to which to list. Empty at
    /// the end of the scan, and otherwise in the querier crate's packed encoding.
    #[prost(bytes = "bytes", tag = "1012")]
    pub limit: Bytes,
}

/// Appended to a [`Fetch`], supplies the samples that other sources have of the series to aggregate. It is sent only to
/// a process that has appended it, with `is_supported`, to its first [`Page`].
#[derive(Message)]
pub struct Supplement {
    /// Whether the process accepts supplements.
    #[prost(bool, tag = "1013")]
    pub is_supported: bool,
    /// How the supplied series and the process's own combine, as the querier crate encodes it.
    #[prost(uint32, repeated, tag = "1014")]
    pub layout: Vec<u32>,
    /// The supplied series, encoded like [`Fetched::series`].
    #[prost(bytes = "bytes", tag = "1015")]
    pub series: Bytes,
    /// The number of votes that the bucket has where copies of a sample conflict.
    #[prost(uint32, tag = "1016")]
    pub bucket_votes: u32,
    /// Whether the series of [`Fetch::send`] become supplements, which need no sample outside the scan's time range.
    #[prost(bool, tag = "1017")]
    pub trims: bool,
}

/// Appended to an [`Open`], lets the process aggregate downsampled series. Appended to a [`Fetched`], it reports what
/// the process has encountered in them.
#[derive(Message)]
pub struct Downsampled {
    /// The query's lookback; `None` if downsampled series must be sent.
    #[prost(int64, optional, tag = "1018")]
    pub lookback_ms: Option<i64>,
    /// Whether the query's result may depend on start timestamps.
    #[prost(bool, tag = "1019")]
    pub uses_starts: bool,
    /// The coarsest resolution that was read in place of the preferred one.
    #[prost(int64, tag = "1020")]
    pub fallback_ms: i64,
    /// Whether the result from that resolution is only a rough estimate.
    #[prost(bool, tag = "1021")]
    pub is_rough: bool,
    /// The reasons why the result may be wrong, as the querier crate names them.
    #[prost(string, repeated, tag = "1022")]
    pub flaws: Vec<String>,
}

/// Requests series by the positions of their entries in the scan.
#[derive(Message)]
pub struct Fetch {
    /// The series to send.
    #[prost(uint32, repeated, tag = "1")]
    pub send: Vec<u32>,
    /// The series that the process may aggregate instead of sending. Series that must be processed together, such as
    /// all HA replicas of one series, must all be listed.
    #[prost(uint32, repeated, tag = "2")]
    pub aggregate: Vec<u32>,
}

/// The part of an aggregation that holds the small sides of its joins. It is appended to the first [`Fetch`] for which
/// that is worthwhile.
#[derive(Message)]
pub struct JoinSides {
    /// The sides, as the query engine encodes them.
    #[prost(bytes = "bytes", tag = "1006")]
    pub encoded: Bytes,
}

/// Appended to an [`Open`], asks for all series of a small scan at once. The response is appended to the first
/// [`Page`].
#[derive(Message)]
pub struct Prefetch {
    /// The size of the largest scan for which to respond.
    #[prost(uint32, tag = "1007")]
    pub bytes_max: u32,
    /// The response to a [`Fetch`] that lets the process aggregate all its series.
    #[prost(message, optional, tag = "1008")]
    pub fetched: Option<Fetched>,
}

/// The response to a [`Fetch`].
#[derive(Message)]
pub struct Fetched {
    /// The series of [`Fetch::send`], followed by those of [`Fetch::aggregate`] if there is no `partial`.
    #[prost(bytes = "bytes", tag = "1")]
    pub series: Bytes,
    /// The partial result of the aggregation.
    #[prost(bytes = "bytes", optional, tag = "2")]
    pub partial: Option<Bytes>,
}

/// Asks for hashes of the samples of listed series, and is also the response. It is sent in place of a [`Request`], and
/// only to a process that has appended it, with `is_supported`, to its first [`Page`].
#[derive(Message)]
pub struct HashSpans {
    /// Whether the process serves this request.
    #[prost(bool, tag = "1003")]
    pub is_supported: bool,
    /// The series and times to hash.
    #[prost(message, repeated, tag = "1004")]
    pub spans: Vec<Span>,
    /// The position of the first series that may still be fetched.
    #[prost(uint32, tag = "1005")]
    pub first_needed: u32,
}

/// The samples of a listed series in a time range.
#[derive(Message, Clone, Copy)]
pub struct Span {
    /// The position of the series' entry in the scan.
    #[prost(uint32, tag = "1")]
    pub position: u32,
    #[prost(sint64, tag = "2")]
    min_time: i64,
    #[prost(sint64, tag = "3")]
    length: i64,
    /// In a response, the hash of the samples if all are floats.
    #[prost(fixed64, optional, tag = "4")]
    pub digest: Option<u64>,
}

impl Span {
    /// Creates a span without a hash.
    pub fn new(position: u32, range: TimeRange) -> Self {
        Self {
            position,
            min_time: range.min,
            length: range.max.wrapping_sub(range.min),
            digest: None,
        }
    }

    /// Returns the time range. A response narrows it to the first and last sample.
    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.min_time.wrapping_add(self.length))
    }
}

/// Appended to the first [`Page`] by a process that keeps the shards of the Prometheus Operator apart when it merges HA
/// replicas. Release 0.5 does not.
#[derive(Message)]
pub struct OperatorShards {
    /// Whether the process keeps them apart.
    #[prost(bool, tag = "1040")]
    pub are_kept: bool,
}
