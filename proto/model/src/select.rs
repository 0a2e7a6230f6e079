//! The read interface: select series by matchers and time range, and read their samples.

mod distributed;
mod first;
mod inventory;
mod layer;
mod regroup;
pub mod replicas;
mod resolution;
mod window;

pub use distributed::{
    Aggregation, BucketStatus, BucketView, Catalog, CatalogBlock, Deduplication, DistributedSource, Estimates,
    JoinReplicas, LabelQuery, Lineage, Offered, Origin, PushDown, PushedDown, Session,
};
pub use first::FirstTexts;
pub use inventory::{Contents, Listing, SeriesListing, Summary};
pub use layer::{Layer, SetLayer, map_batches};
pub use regroup::Regroup;
pub use resolution::Resolution;
pub use window::{WindowReader, WindowUse, WindowedSamples};

use crate::{
    error::{Fault, Warning},
    identity::Identity,
    label::Labels,
    matcher::{Matcher, RegexError, TooCostly},
    metadata::Metadata,
    quota::{Lease, Refusal},
    sample::{Exemplar, SampleBuffer},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use std::{fmt, sync::Arc};

/// A request for series.
#[derive(Debug, Clone)]
pub struct SelectRequest {
    /// The matchers, all of which must match. At least one should not match the empty string.
    pub matchers: Vec<Matcher>,
    /// The time range. Samples outside it may be omitted.
    pub range: TimeRange,
    /// Set if `range` includes a margin for the merge of HA replicas.
    pub margin: Option<Margin>,
    /// Whether series must be sorted by labels. Merging needs this; a single source is faster without it.
    pub sorted: bool,
    /// Whether only labels are needed and samples may be left out.
    pub labels_only: bool,
    /// Maximum number of series; 0 for no limit.
    pub limit: usize,
    /// Restricts the read to blocks whose [`BLOCK_ID`] label satisfies all these matchers. For data outside blocks,
    /// such as the head, that label is empty.
    pub blocks: Vec<Matcher>,
    /// How the samples will be used.
    pub hints: Hints,
    /// The account to charge for memory that the source buffers for the response, if the caller tracks it.
    pub account: Option<Arc<dyn Account>>,
}

/// What a request was before its range was widened for the merge of HA replicas.
#[derive(Debug, Clone)]
pub struct Margin {
    /// The time range that the result needs.
    pub needed: TimeRange,
    /// The original [`Hints::newest_only`].
    pub newest_only: bool,
    /// The replica labels. A source may serve the original request if none of its series has one. Empty if it must not.
    pub labels: Arc<[String]>,
}

/// Tracks the memory that a source buffers for a response, so that the caller can count it against its own limit.
pub trait Account: Send + Sync + fmt::Debug {
    /// Charges `bytes`. Fails if the limit is exceeded, and the response must then end with that error.
    fn hold(&self, bytes: usize) -> Result<(), SelectError>;

    /// Releases `bytes`.
    fn release(&self, bytes: usize);
}

impl Account for Lease {
    fn hold(&self, bytes: usize) -> Result<(), SelectError> {
        Ok(self.add(bytes)?)
    }

    fn release(&self, bytes: usize) {
        Lease::release(self, bytes);
    }
}

/// The label by which a request selects blocks, as in Thanos. Its value is the block's ULID.
pub const BLOCK_ID: &str = "__block_id";

/// A label in [`SelectRequest::blocks`] that asks for active series. Sources that do not know it see an empty value.
const INACTIVE: &str = "__inactive";

impl SelectRequest {
    /// Restricts the request to the series in heads that count against series limits, with or without samples in its
    /// range.
    pub fn active_only(mut self) -> Self {
        self.blocks = vec![Matcher::equal(BLOCK_ID, ""), Matcher::equal(INACTIVE, "")];
        self
    }

    /// Returns whether the request is [restricted to active series](Self::active_only).
    pub fn is_active_only(&self) -> bool {
        self.blocks.iter().any(|matcher| &*matcher.name == INACTIVE)
    }

    /// Creates a request for sorted series with samples, without a limit or hints.
    pub fn new(matchers: Vec<Matcher>, range: TimeRange) -> Self {
        Self {
            matchers,
            range,
            margin: None,
            sorted: true,
            labels_only: false,
            limit: 0,
            blocks: Vec::new(),
            hints: Hints::default(),
            account: None,
        }
    }

    /// Returns the time range without the margin. A result is complete if no sample in it is missing.
    pub fn needed(&self) -> TimeRange {
        (self.margin.as_ref()).map_or(self.range, |margin| margin.needed.intersect(self.range))
    }

    /// Returns whether the request includes the block with this ULID. Pass `""` for data outside blocks.
    pub fn includes_block(&self, ulid: &str) -> bool {
        let value = |matcher: &Matcher| if &*matcher.name == BLOCK_ID { ulid } else { "" };
        self.blocks.iter().all(|matcher| matcher.matches(value(matcher)))
    }
}

/// How a series that is merged from HA replicas must be returned.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Reading {
    /// With the values that the replicas have.
    #[default]
    Values,
    /// As a counter that continues across each switch of replica.
    Counter,
    /// As a counter with evenly spaced samples, for a client that cannot be told of the switches.
    ExportedCounter,
}

impl Reading {
    /// Returns what the PromQL function `function` needs of its argument.
    pub fn of(function: &str) -> Self {
        match function {
            "rate" | "increase" | "irate" | "resets" => Self::Counter,
            _ => Self::Values,
        }
    }
}

/// How the samples will be used. A source may use hints to read less, and may always ignore them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Hints {
    /// The query step in milliseconds; 0 for an instant query.
    pub step_ms: i64,
    /// Width of the range selector in milliseconds, 0 without one.
    pub range_ms: i64,
    /// How many milliseconds before the requested time range Prometheus would start reading. It is non-zero when a
    /// subquery's first step is later than the start of the subquery's window. It matters only to sources whose result
    /// depends on earlier samples.
    pub lead_ms: i64,
    /// The function or aggregation around the selector, or empty.
    pub function: String,
    /// Whether the samples reach a counter function, directly or through a subquery.
    pub reading: Reading,
    /// The grouping labels of the enclosing aggregation.
    pub grouping: Vec<String>,
    /// Whether `grouping` is `by` (else `without`).
    pub by: bool,
    /// Whether the series are buckets for a quantile or a fraction, which is wrong if one of them is missing.
    pub needs_all_buckets: bool,
    /// Whether the samples reach a bitwise operator, to which an estimate is as wrong as any other value.
    pub needs_all_bits: bool,
    /// Whether only the newest sample of each series is needed. A source whose choice of a sample depends on
    /// neighbouring samples, such as deduplication, must not pass this hint on to its own sources.
    pub newest_only: bool,
    /// The labels that the query uses; `None` for all. In an unsorted response, a source may omit other labels, so
    /// several series may have equal label sets. A caller that merges series must request sorted series or identities.
    pub labels: Option<Arc<[String]>>,
}

/// An encoded chunk as blocks and StoreAPI carry it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Chunk {
    /// Timestamp of its first sample.
    pub min_time: Timestamp,
    /// Timestamp of its last sample.
    pub max_time: Timestamp,
    /// Encoding byte of the block format: 1 XOR, 2 histogram, 3 float histogram, 4 XOR2, 5 and 6 histograms with start
    /// timestamps.
    pub encoding: u8,
    /// The chunk's data, without length, encoding byte and checksum.
    pub data: Bytes,
}

/// Appends the next samples of a series, up to the given time, to a buffer. The last call names the end of the range.
pub type PieceReader<'a> = Box<dyn FnMut(Timestamp, &mut SampleBuffer) -> Result<(), SelectError> + 'a>;

/// The samples of one series, decoded on demand.
pub trait Samples: Send + Sync {
    /// Appends the samples in `range` to `buffer`, sorted by time and without duplicate timestamps.
    fn read(&self, range: TimeRange, buffer: &mut SampleBuffer) -> Result<(), SelectError>;

    /// Returns a reader whose pieces add up to the result of [`Self::read`], or `None` if `range` must be read at once.
    fn pieces(&self, range: TimeRange) -> Option<PieceReader<'_>> {
        let mut from = range.min;
        Some(Box::new(move |until, buffer| {
            let from = std::mem::replace(&mut from, until.saturating_add(1));
            self.read(TimeRange::new(from, until), buffer)
        }))
    }

    /// Calls `visit` with the bytes that decoding each chunk takes, and the time span whose reads decode it. A series
    /// that must not be read in parts gives [`TimeRange::ALL`], and one of a few samples may give nothing.
    fn for_each_size(&self, _visit: &mut dyn FnMut(TimeRange, usize)) {}

    /// Returns the chunks, sorted by start time. They may overlap and extend beyond the requested range.
    fn chunks(&self) -> Result<Vec<Chunk>, SelectError>;

    /// Calls `visit` for each chunk that [`Self::chunks`] would return, avoiding copies where possible.
    fn for_each_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> Result<(), SelectError> {
        self.chunks().map(|chunks| chunks.iter().for_each(visit))
    }

    /// Like [`Self::for_each_chunk`], for callers that only measure or hash the chunks. These may be in an encoding that
    /// is private to the source, which saves converting them.
    fn for_each_stored_chunk(&self, visit: &mut dyn FnMut(&Chunk)) -> Result<(), SelectError> {
        self.for_each_chunk(visit)
    }

    /// Returns the only sample if it is a float that needs no decoding, which saves instant queries a buffer per
    /// series. After `None`, use [`Self::read`].
    fn lone_float(&self) -> Option<(Timestamp, f64)> {
        None
    }

    /// Returns `Some` if the choice of samples depends on the PromQL window being evaluated, as it does for
    /// downsampled series. [`Self::read`] then treats its whole range as one such window.
    fn windowed(&self) -> Option<&dyn WindowedSamples> {
        None
    }

    /// The largest downsampling interval in the series, in milliseconds; 0 if all its samples are raw.
    ///
    /// Only sources from [`SelectTenants::tenant_at`] return downsampled data. It comes as aggregate chunks from
    /// [`Self::chunks`]. [`Self::read`] skips those chunks, because the caller must choose an aggregate.
    fn resolution(&self) -> i64 {
        0
    }

    /// If each sample is a downsampled sum, returns a parallel series that gives the number of raw samples in each sum.
    fn counts(&self) -> Option<Box<dyn Samples>> {
        None
    }

    /// Prefetches the data that [`Self::read`] will access into the CPU cache. Affects only performance.
    fn prefetch(&self) {}

    /// Estimates the chunk bytes that this value owns, for query memory limits. Data shared with the store does not
    /// count.
    fn held_bytes(&self) -> usize {
        0
    }
}

/// A series in a response.
pub struct Series {
    /// The labels, including external labels.
    pub labels: Labels,
    /// The samples.
    pub samples: Box<dyn Samples>,
}

/// A batch of series with raw samples, which is selected by the thread that calls it.
pub type Deferred = Box<dyn FnOnce() -> Vec<Series> + Send>;

/// A response that streams series in batches to bound memory use.
pub trait SeriesSet: Send {
    /// Returns the next non-empty batch, or `None` at the end. An error ends the stream.
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>>;

    /// Removes up to `count` of the next series from the response, and defers the work of selecting them. After `None`,
    /// the caller continues with [`Self::next`].
    fn defer(&mut self, _count: usize) -> Option<Deferred> {
        None
    }

    /// Returns an upper bound on the number of remaining series, for preallocation, or 0 if unknown.
    fn series_max(&self) -> usize {
        0
    }

    /// Returns the reasons why the response may be incomplete. More may be added until the last batch has been read.
    fn warnings(&self) -> Vec<Warning>;

    /// Returns the ULIDs of the queried blocks, if the source reports them. The list is complete once the last batch
    /// has been read.
    fn blocks(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A batch of series with their identities.
pub type IdentifiedBatch = Vec<(Identity, Series)>;

/// A response whose series carry an [`Identity`], so that they can be merged without comparing labels. Series are
/// unordered and distinct.
pub trait IdentifiedSet: Send {
    /// Returns the next non-empty batch, or `None` at the end. An error ends the stream.
    fn next(&mut self) -> BoxFuture<'_, Option<Result<IdentifiedBatch, SelectError>>>;

    /// Returns an upper bound on the number of remaining series.
    fn series_max(&self) -> usize;

    /// Takes all series out of this set as inventories, which list series first and load them on demand. Must be called
    /// before the first batch. If the result is empty, the series come from [`Self::next`] as usual. A series may
    /// appear in several inventories; where their samples conflict, the earlier inventory wins.
    fn inventories(&mut self, _listing: &Listing) -> Vec<Box<dyn SeriesListing>> {
        Vec::new()
    }

    /// Returns the reasons why the response may be incomplete. More may be added until the last batch has been read.
    fn warnings(&self) -> Vec<Warning>;

    /// Returns the ULIDs of the queried blocks, if the source reports them. The list is complete once the last batch
    /// has been read.
    fn blocks(&self) -> Vec<String> {
        Vec::new()
    }
}

/// A list response with warnings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Listed<T> {
    /// The results.
    pub items: Vec<T>,
    /// The reasons why the list may be incomplete.
    pub warnings: Vec<Warning>,
}

/// A list of names or values, sorted and distinct.
pub type LabelList = Listed<String>;

impl<T> Default for Listed<T> {
    fn default() -> Self {
        Vec::new().into()
    }
}

/// Creates a list without warnings.
impl<T> From<Vec<T>> for Listed<T> {
    fn from(items: Vec<T>) -> Self {
        Self {
            items,
            warnings: Vec::new(),
        }
    }
}

/// Exemplars of one series.
#[derive(Debug, Clone, PartialEq)]
pub struct ExemplarSeries {
    /// Labels of the series.
    pub labels: Labels,
    /// Its exemplars, ascending by time.
    pub exemplars: Vec<Exemplar>,
}

/// An error from a read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectError {
    /// The request exceeds a limit.
    #[error("{0}")]
    Limit(Fault),
    /// A required source did not respond.
    #[error("{0}")]
    Unavailable(Fault),
    /// Stored data is corrupt. The message gives the location.
    #[error("{0}")]
    Corrupt(Fault),
    /// The caller cancelled the request, or it timed out.
    #[error("{0}")]
    Canceled(Fault),
}

/// The result of a read.
pub type SelectResult<T> = Result<T, SelectError>;

/// A read in progress.
pub type Pending<'a, T> = BoxFuture<'a, SelectResult<T>>;

impl SelectError {
    /// Creates a [`Self::Limit`].
    pub fn limit(fault: impl Into<Fault>) -> Self {
        Self::Limit(fault.into())
    }

    /// Creates a [`Self::Unavailable`].
    pub fn unavailable(fault: impl Into<Fault>) -> Self {
        Self::Unavailable(fault.into())
    }

    /// Creates a [`Self::Corrupt`].
    pub fn corrupt(fault: impl Into<Fault>) -> Self {
        Self::Corrupt(fault.into())
    }

    /// The message and its cause.
    pub fn fault(&self) -> &Fault {
        let (Self::Limit(fault) | Self::Unavailable(fault) | Self::Corrupt(fault) | Self::Canceled(fault)) = self;
        fault
    }

    /// Changes the fault, and keeps the variant.
    #[must_use]
    pub fn map(mut self, change: impl FnOnce(Fault) -> Fault) -> Self {
        let (Self::Limit(fault) | Self::Unavailable(fault) | Self::Corrupt(fault) | Self::Canceled(fault)) = &mut self;
        *fault = change(std::mem::take(fault));
        self
    }

    /// Whether the error comes from a limit shared by concurrent requests, so that a retry may succeed.
    pub fn is_overload(&self) -> bool {
        matches!(self, Self::Limit(fault) if fault.kind.is_overload())
    }
}

impl From<SelectError> for Fault {
    fn from(error: SelectError) -> Self {
        error.fault().clone()
    }
}

impl From<TooCostly> for SelectError {
    fn from(error: TooCostly) -> Self {
        Self::limit(error.to_string())
    }
}

impl From<RegexError> for SelectError {
    fn from(error: RegexError) -> Self {
        match error.kind().is_memory() {
            true => Self::limit(error),
            false => Self::unavailable(error),
        }
    }
}

impl From<Refusal> for SelectError {
    fn from(refusal: Refusal) -> Self {
        Self::limit(refusal)
    }
}

/// A source of one tenant's samples. Implemented by the head, the store gateway, the fan-out and the client of a remote
/// node. A wrapper implements [`Layer`] instead.
pub trait Select: Send + Sync {
    /// Returns the matching series and their samples.
    fn select(&self, request: SelectRequest) -> BoxFuture<'_, Result<Box<dyn SeriesSet>, SelectError>>;

    /// Like an unsorted [`Self::select`], with identities computed from `key`. Labels may be omitted as described at
    /// [`Hints::labels`]. Returns `None` if the source cannot compute identities, as is the case for remote sources.
    fn select_identified(
        &self,
        _request: &SelectRequest,
        _key: u64,
    ) -> Option<BoxFuture<'_, Result<Box<dyn IdentifiedSet>, SelectError>>> {
        None
    }

    /// Like an unsorted [`Self::select`], with `work` done by the processes that hold the series. After an error, the
    /// caller discards any partial results and uses [`Self::select`].
    fn select_distributed<'a>(&'a self, _request: &'a SelectRequest, _work: &'a PushDown) -> Pending<'a, PushedDown> {
        Box::pin(async { Ok(PushedDown::Declined) })
    }

    /// Returns the interface through which a querier divides a read among processes, or `None` if this source is always
    /// read whole.
    fn distributed(&self) -> Option<&dyn DistributedSource> {
        None
    }

    /// Returns the local data and bucket blocks that `request` would read. This is the catalog from
    /// [`DistributedSource::offer`], without the session. A source that needs nothing else from that trait may override
    /// this method instead.
    fn catalog<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<Option<Catalog>, SelectError>> {
        let offer = self.distributed().map(|source| source.offer(request));
        Box::pin(async { Ok(OptionFuture::from(offer).await.transpose()?.and_then(|offer| offer.0)) })
    }

    /// Returns [`DistributedSource::offer`], or only the catalog of a source that is not distributed.
    fn catalog_with_session<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<Offered, SelectError>> {
        match self.distributed() {
            Some(source) => source.offer(request),
            None => Box::pin(async { Ok((self.catalog(request).await?, None)) }),
        }
    }

    /// Returns the state of the bucket that this source reads. The default is [`DistributedSource::view`].
    fn bucket_view(&self) -> Option<BucketView> {
        self.distributed()?.view()
    }

    /// Returns the label names of the matching series, or of all series if `matchers` is empty. A `limit` of 0 means no
    /// limit.
    fn label_names(
        &self,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>>;

    /// Returns the values of the label `name` in the matching series. A `limit` of 0 means no limit.
    fn label_values(
        &self,
        name: String,
        matchers: Vec<Matcher>,
        range: TimeRange,
        limit: usize,
    ) -> BoxFuture<'_, Result<LabelList, SelectError>>;

    /// Returns the exemplars of the series that match any of the selectors. The default returns none.
    fn exemplars(
        &self,
        _selectors: Vec<Vec<Matcher>>,
        _range: TimeRange,
    ) -> BoxFuture<'_, Result<Listed<ExemplarSeries>, SelectError>> {
        Box::pin(async { Ok(Listed::default()) })
    }

    /// Returns the metadata of `family`, or of all metric families for `None`. The default returns none.
    fn metadata(&self, _family: Option<String>) -> BoxFuture<'_, Result<Listed<Metadata>, SelectError>> {
        Box::pin(async { Ok(Listed::default()) })
    }
}

/// Provides a separate [`Select`] per tenant, which isolates tenants from each other.
pub trait SelectTenants: Send + Sync {
    /// Returns the source for `tenant`, which is empty if the tenant has no data.
    fn tenant(&self, tenant: &Tenant) -> Arc<dyn Select>;

    /// Like [`Self::tenant`], but series may include downsampled data; see [`Samples::resolution`].
    fn tenant_at(&self, tenant: &Tenant, _resolution: Resolution) -> Arc<dyn Select> {
        self.tenant(tenant)
    }

    /// Every tenant that has data.
    fn tenants(&self) -> Vec<Tenant>;

    /// The newest time up to which this source has deleted its copies of samples that are in the bucket. It rises
    /// before a deletion, so a read that is opened between two equal values has all copies that it relied on.
    fn evicted_until(&self) -> Option<Timestamp> {
        None
    }
}

/// A [`SeriesSet`] of series that are already in memory.
pub struct ReadySet {
    series: Option<Vec<Series>>,
    warnings: Vec<Warning>,
    blocks: Vec<String>,
}

impl ReadySet {
    /// Creates a set with a single batch.
    pub fn new(series: Vec<Series>, warnings: Vec<Warning>) -> Self {
        Self {
            series: Some(series).filter(|series| !series.is_empty()),
            warnings,
            blocks: Vec::new(),
        }
    }

    /// Sets the ULIDs of the queried blocks.
    pub fn of_blocks(self, blocks: Vec<String>) -> Self {
        Self { blocks, ..self }
    }

    /// Creates a set of `series` derived from the exhausted `set`, keeping its warnings and queried blocks.
    pub fn remade(series: Vec<Series>, set: &dyn SeriesSet) -> Self {
        Self::new(series, set.warnings()).of_blocks(set.blocks())
    }
}

impl SeriesSet for ReadySet {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        let batch = self.series.take().map(Ok);
        Box::pin(async move { batch })
    }

    fn warnings(&self) -> Vec<Warning> {
        self.warnings.clone()
    }

    fn blocks(&self) -> Vec<String> {
        self.blocks.clone()
    }
}
