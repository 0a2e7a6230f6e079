//! The types and traits with which a querier divides a read among several processes.

use super::{BLOCK_ID, LabelList, Samples, Select, SelectError, SelectRequest, SeriesSet};
use crate::{
    error::Warning,
    matcher::Matcher,
    time::{TimeRange, Timestamp},
};
use bytes::Bytes;
use futures::future::BoxFuture;
use std::{ops::Range, sync::Arc};
use xxhash_rust::xxh3::Xxh3;

/// The block label that distinguishes a bucket's blocks from a receiver's head and local blocks.
const BLOCK_ORIGIN: &str = "__block_origin";

/// The value of the [`BLOCK_ORIGIN`] label for blocks in the bucket. For local data, the label is empty.
const BUCKET: &str = "bucket";

/// Where a process reads data from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Origin {
    /// The head and the blocks on a receiver's disk.
    Local,
    /// The bucket, through a store gateway.
    Bucket,
}

impl Origin {
    /// The entry of [`SelectRequest::blocks`] that limits a request to this origin.
    pub fn matcher(self) -> Matcher {
        Matcher::equal(BLOCK_ORIGIN, if self == Self::Bucket { BUCKET } else { "" })
    }
}

impl SelectRequest {
    /// The origin to which the request is limited, if any.
    pub fn origin(&self) -> Option<Origin> {
        let matcher = self.blocks.iter().find(|matcher| &*matcher.name == BLOCK_ORIGIN)?;
        Some(if matcher.matches(BUCKET) {
            Origin::Bucket
        } else {
            Origin::Local
        })
    }

    /// Like [`Self::includes_block`], for a block that is read from the bucket.
    pub fn includes_bucket_block(&self, ulid: &str) -> bool {
        self.blocks.iter().all(|matcher| match &*matcher.name {
            BLOCK_ID => matcher.matches(ulid),
            BLOCK_ORIGIN => matcher.matches(BUCKET),
            _ => matcher.matches(""),
        })
    }
}

/// The local data and bucket blocks that a source would read for a request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Catalog {
    /// Whether the source has data in its head or local blocks ([`Origin::Local`]).
    pub has_local: bool,
    /// ULIDs of the source's local blocks that can be read instead of their copies in the bucket.
    pub local_blocks: Vec<String>,
    /// The blocks that the source would read from the bucket.
    pub bucket_blocks: Vec<CatalogBlock>,
    /// Why `bucket_blocks` may be incomplete.
    pub warnings: Vec<Warning>,
    /// The state of the bucket that the source reads.
    pub bucket: Option<BucketStatus>,
    /// The bucket's blocks at all resolutions, each with its source blocks. A querier may choose among these instead of
    /// reading `bucket_blocks`.
    pub lineage: Vec<Lineage>,
}

impl Catalog {
    /// Adds the catalog of another source of the same process.
    pub fn extend(&mut self, other: Self) {
        self.has_local |= other.has_local;
        self.local_blocks.extend(other.local_blocks);
        self.bucket_blocks.extend(other.bucket_blocks);
        self.lineage.extend(other.lineage);
        self.warnings.extend(other.warnings);
        self.bucket = self.bucket.take().or(other.bucket);
    }
}

/// Describes how complete and current a store gateway's view of its bucket is for one read.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BucketStatus {
    /// A hash of the bucket's name and of the settings that determine its blocks' tenants and visible labels.
    pub name: u64,
    /// A MinHash-style fingerprint: the smallest hashes of all source block IDs in the bucket. Compaction preserves
    /// those IDs, so two listings of one bucket share some hashes, while different buckets with the same name do not.
    pub anchors: Vec<u64>,
    /// Whether the gateway serves all blocks of the bucket, rather than only a time range or a shard.
    pub is_whole: bool,
    /// Whether the bucket responds and its blocks were listed recently.
    pub is_current: bool,
    /// Whether the process that runs this store gateway still has, on its local disk, all the samples that it received
    /// for the requested time range.
    pub is_covered: bool,
    /// The time from which `is_covered` would hold, if it does not and the process is a receiver.
    pub covered_since: Option<Timestamp>,
    /// The IDs of the blocks in [`Catalog::bucket_blocks`] that were written by current ring members. Set only if
    /// `is_covered` is true.
    pub ring_blocks: Vec<String>,
    /// The warnings in [`Catalog::warnings`] that concern the bucket.
    pub warnings: Vec<Warning>,
}

/// A block in the bucket.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CatalogBlock {
    /// Its ULID.
    pub id: String,
    /// A hash of the block's external labels that queries can see. Blocks with different hashes hold different series.
    pub stream: u64,
    /// Its time span.
    pub range: TimeRange,
}

/// A block in the bucket with its source blocks, from which a querier determines which blocks hold the same samples.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lineage {
    /// The block.
    pub block: CatalogBlock,
    /// The block's downsampling interval in milliseconds; 0 for raw samples.
    pub resolution: i64,
    /// Hashes of the ULIDs of the block's source blocks, in ascending order.
    pub sources: Vec<u64>,
    /// The time ranges in which backfilled samples were merged into the block's downsampled data, each with the hashes
    /// of the backfill's source blocks. An entry without source blocks marks a gap in the block's data.
    pub backfill: Vec<(TimeRange, Vec<u64>)>,
    /// The number and the value of the leading bits that the placement hashes of all the block's series share.
    pub partition: (u32, u32),
}

impl Lineage {
    /// Creates the lineage of a block into which no backfilled samples were merged.
    pub fn new(block: CatalogBlock, resolution: i64, mut sources: Vec<u64>) -> Self {
        sources.sort_unstable();
        Self {
            block,
            resolution,
            sources,
            backfill: Vec::new(),
            partition: (0, 0),
        }
    }
}

/// Identifies which blocks of a bucket a source serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BucketView {
    /// Identifies the set of blocks served. It is equal for store gateways that serve the same blocks of the same
    /// bucket.
    pub id: u64,
    /// Whether the source has no data other than these bucket blocks, so that another source with the same `id` can
    /// replace it.
    pub is_all: bool,
}

/// A sequence of requests and responses with another process, which keeps state until the session is dropped.
pub trait Session: Send {
    /// Sends one request. After an error the session is closed.
    fn exchange(&mut self, request: Bytes) -> BoxFuture<'_, Result<Bytes, SelectError>>;
}

/// A source's `Catalog` (the data that it would read) if it has one, and an open session if the source is remote.
pub type Offered = (Option<Catalog>, Option<Box<dyn Session>>);

/// A source that supports dividing a read among processes. See [`Select::distributed`].
pub trait DistributedSource: Send + Sync {
    /// Returns a catalog: a list of the local data and bucket blocks that [`Select::select`] would read. Also returns
    /// the session that fetched it, which can be reused to save a call.
    ///
    /// A source that returns a catalog must honour [`SelectRequest::origin`], and its [`SeriesSet::blocks`] must
    /// be complete by the time it returns its first batch.
    fn offer<'a>(&'a self, request: &'a SelectRequest) -> BoxFuture<'a, Result<Offered, SelectError>>;

    /// Like [`Self::offer`], with a guess of the session's next request, which the source may send ahead.
    fn offer_before<'a>(
        &'a self,
        request: &'a SelectRequest,
        _next: Bytes,
    ) -> BoxFuture<'a, Result<Offered, SelectError>> {
        self.offer(request)
    }

    /// Returns which blocks of a bucket this source serves, as last known.
    fn view(&self) -> Option<BucketView>;

    /// Opens a session with the remote process that this source reads from. Returns `None` if the source is local.
    fn open_session(&self) -> Option<Box<dyn Session>> {
        None
    }

    /// Like [`LabelQuery::run`], but omits the names or values if their [digest](LabelQuery::digest) equals `known`,
    /// which saves transferring a list that the caller already has. Returns `None` if this source gains nothing from
    /// that.
    fn labels_unless(
        &self,
        _query: &LabelQuery,
        _known: u128,
    ) -> Option<BoxFuture<'_, Result<LabelList, SelectError>>> {
        None
    }
}

/// A lookup of label names or values.
#[derive(Debug, Clone)]
pub struct LabelQuery {
    /// The label whose values are wanted; `None` for label names.
    pub name: Option<String>,
    /// Matchers that select the series to look at; empty for all series.
    pub matchers: Vec<Matcher>,
    /// The time range in which a series must have samples to be included.
    pub range: TimeRange,
    /// Maximum number of names or values to return; 0 for no limit.
    pub limit: usize,
}

impl LabelQuery {
    /// Creates a lookup of the values of the label `name`, or of label names if it is `None`.
    pub fn new(name: Option<String>, matchers: Vec<Matcher>, range: TimeRange, limit: usize) -> Self {
        Self {
            name,
            matchers,
            range,
            limit,
        }
    }

    /// Runs the lookup on `source`.
    pub fn run(self, source: &dyn Select) -> BoxFuture<'_, Result<LabelList, SelectError>> {
        match self.name {
            Some(name) => source.label_values(name, self.matchers, self.range, self.limit),
            None => source.label_names(self.matchers, self.range, self.limit),
        }
    }

    /// Hashes a list of label names or values, so that two processes can compare their results without transferring
    /// them.
    pub fn digest(items: &[String]) -> u128 {
        let mut hasher = Xxh3::new();
        // An update costs more than copying a short string.
        let mut buffer = Vec::new();
        for item in items {
            buffer.extend_from_slice(item.as_bytes());
            // A separator that never occurs in UTF-8.
            buffer.push(0xff);
            if buffer.len() >= 4096 {
                hasher.update(&buffer);
                buffer.clear();
            }
        }
        hasher.update(&buffer);
        hasher.digest128()
    }
}

/// An aggregation that can be split up, so that each process computes a partial result over the series that it holds.
pub trait Aggregation: Send + Sync {
    /// Returns the aggregation encoded for another process to evaluate, or `None` if it cannot be sent.
    fn task(&self) -> Option<&[u8]>;

    /// Returns the label, if any, across whose values a group of series must not be split: series that differ only in
    /// it must be aggregated by the same process. An example is `le` for the buckets of a histogram.
    fn inseparable_label(&self) -> Option<&str> {
        None
    }

    /// Adds a partial aggregation result from another process. The series that went into it are left out of the read's
    /// response.
    fn add_partial(&self, partial: &[u8]) -> Result<(), SelectError>;

    /// Returns the steps of each period if the read can be split at some of the ascending `times`, on either side of
    /// which different sources hold the samples.
    fn periods(&self, _times: &[Timestamp]) -> Option<Vec<Range<usize>>> {
        None
    }
}

/// The outcome of [`Select::select_distributed`].
pub enum PushedDown {
    /// The series that no other process has aggregated.
    Series(Box<dyn SeriesSet>),
    /// Nothing was read. The caller reads each of these [periods](Aggregation::periods) separately.
    Divided(Vec<Range<usize>>),
    /// Nothing was read. The caller uses [`Select::select`].
    Declined,
}

impl PushedDown {
    /// Applies `change` to the series, if any were read.
    pub fn try_map(
        self,
        change: impl FnOnce(Box<dyn SeriesSet>) -> Result<Box<dyn SeriesSet>, SelectError>,
    ) -> Result<Self, SelectError> {
        match self {
            Self::Series(set) => change(set).map(Self::Series),
            unread => Ok(unread),
        }
    }
}

/// How a query reads downsampled data, and the caveats that it must report about that data.
pub trait Estimates: Send + Sync {
    /// Returns the settings, encoded for a process that evaluates downsampled series in the query's place.
    fn settings(&self) -> Bytes;

    /// Adds the caveats that such a process has encountered.
    fn add(&self, encountered: Bytes) -> Result<(), SelectError>;
}

/// Joins the HA replicas of a series, given in order of preference.
pub type JoinReplicas = Arc<dyn Fn(Vec<Box<dyn Samples>>) -> Box<dyn Samples> + Send + Sync>;

/// Describes how the series of HA replicas are merged into one series.
#[derive(Clone)]
pub struct Deduplication {
    /// The labels in which replicas differ.
    pub labels: Arc<[String]>,
    /// The name of the deduplication algorithm, which is sent to other processes.
    pub algorithm: &'static str,
    /// The function that runs the deduplication algorithm in this process.
    pub join: JoinReplicas,
}

/// Work that the caller delegates to a distributed read: deduplication and aggregation.
#[derive(Clone, Default)]
pub struct PushDown {
    /// The deduplication of HA replicas to apply to every series, if any.
    pub deduplication: Option<Deduplication>,
    /// An aggregation that remote processes compute over their series wherever that is cheaper than sending the
    /// samples. The read returns only the series that were not aggregated remotely.
    pub aggregation: Option<Arc<dyn Aggregation>>,
    /// Why the query offers other processes no aggregation.
    pub obstacle: Option<&'static str>,
    /// Must be told the size of all series before deduplication, also of those that were aggregated remotely.
    pub count_bytes: Option<CountBytes>,
    /// Lets remote processes aggregate downsampled series too.
    pub estimates: Option<Arc<dyn Estimates>>,
    /// The time range of the whole read, if this is one period of a [divided](PushedDown::Divided) one.
    pub whole_range: Option<TimeRange>,
}

/// Counts bytes of labels and chunks against a limit.
type CountBytes = Arc<dyn Fn(u64) -> Result<(), SelectError> + Send + Sync>;
