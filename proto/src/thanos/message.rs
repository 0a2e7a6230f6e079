//! The protobuf messages of Thanos's StoreAPI and related APIs.
//!
//! They are hand-written prost derives, which tests compare with the schemas. Unused fields are omitted and skipped
//! when decoding. Series stay raw bytes here, because [`super::series`] decodes them in place.

use bytes::Bytes;
use prost::{Enumeration, Message, Oneof};
use std::collections::HashMap;

/// The comparison operator of a matcher.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum MatcherType {
    Equal = 0,
    NotEqual = 1,
    Regex = 2,
    NotRegex = 3,
}

/// A condition on a label.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LabelMatcher {
    #[prost(enumeration = "MatcherType", tag = "1")]
    pub(crate) kind: i32,
    #[prost(string, tag = "2")]
    pub(crate) name: String,
    #[prost(string, tag = "3")]
    pub(crate) value: String,
}

/// A label of a series.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Label {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
    #[prost(string, tag = "2")]
    pub(crate) value: String,
}

/// A label set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LabelSet {
    #[prost(message, repeated, tag = "1")]
    pub(crate) labels: Vec<Label>,
}

/// `google.protobuf.Any`: an encoded message with its type URL.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Any {
    #[prost(string, tag = "1")]
    pub(crate) type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    pub(crate) value: Bytes,
}

/// The type URLs of hints.
pub(crate) const REQUEST_HINTS: &str = "type.googleapis.com/hintspb.SeriesRequestHints";
pub(crate) const LABEL_NAMES_HINTS: &str = "type.googleapis.com/hintspb.LabelNamesRequestHints";
pub(crate) const LABEL_VALUES_HINTS: &str = "type.googleapis.com/hintspb.LabelValuesRequestHints";
pub(crate) const RESPONSE_HINTS: &str = "type.googleapis.com/hintspb.SeriesResponseHints";

/// Type URL of a hint that carries the digest of a label list that the caller already has. It is sent only to Narthex
/// endpoints.
const KNOWN_LABELS: &str = "narthex/known-labels";

impl Any {
    pub(crate) fn known_labels(digest: u128) -> Self {
        Self {
            type_url: KNOWN_LABELS.to_owned(),
            value: digest.to_le_bytes().to_vec().into(),
        }
    }

    /// Whether this request hint carries the digest of the list `labels`, which means that the caller already has that
    /// list.
    pub(crate) fn knows(&self, labels: &[String]) -> bool {
        self.type_url == KNOWN_LABELS && self.value[..] == model::select::LabelQuery::digest(labels).to_le_bytes()
    }

    /// Returns whether the message has the type in `type_url`, ignoring the URL's host.
    pub(crate) fn is_a(&self, type_url: &str) -> bool {
        let name = type_url.rsplit('/').next();
        self.type_url.rsplit('/').next() == name
    }
}

/// Request hints that select blocks and enable statistics.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SeriesRequestHints {
    #[prost(message, repeated, tag = "1")]
    pub(crate) block_matchers: Vec<LabelMatcher>,
    #[prost(bool, tag = "2")]
    pub(crate) enable_query_stats: bool,
}

/// A block that was queried.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Block {
    #[prost(string, tag = "1")]
    pub(crate) id: String,
}

/// Response hints, sent last if the request had hints.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SeriesResponseHints {
    #[prost(message, repeated, tag = "1")]
    pub(crate) queried_blocks: Vec<Block>,
    #[prost(message, optional, tag = "2")]
    pub(crate) query_stats: Option<QueryStats>,
}

/// Statistics on the bucket requests that a call caused. Narthex reports all of its requests as chunk fetches.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct QueryStats {
    #[prost(int64, tag = "9")]
    pub(crate) postings_fetch_count: i64,
    #[prost(int64, tag = "14")]
    pub(crate) series_fetch_count: i64,
    #[prost(int64, tag = "19")]
    pub(crate) chunks_fetch_count: i64,
    #[prost(int64, tag = "20")]
    pub(crate) data_downloaded_size_sum: i64,
}

/// The partial response strategy: what to do when a source fails.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum PartialResponse {
    Warn = 0,
    Abort = 1,
}

/// Returns a request's partial response strategy, taking into account the deprecated `partial_response_disabled`, which
/// Thanos still honours.
pub(crate) fn strategy(strategy: i32, disabled: bool) -> i32 {
    if disabled {
        PartialResponse::Abort as i32
    } else {
        strategy
    }
}

/// An aggregate of a downsampled chunk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub(crate) enum Aggregate {
    Raw = 0,
    Count = 1,
    Sum = 2,
    Min = 3,
    Max = 4,
    Counter = 5,
}

/// The function around a selector.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Function {
    #[prost(string, tag = "1")]
    pub(crate) name: String,
}

/// The labels of an aggregation around a selector.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Grouping {
    #[prost(bool, tag = "1")]
    pub(crate) by: bool,
    #[prost(string, repeated, tag = "3")]
    pub(crate) labels: Vec<String>,
}

/// The range of a selector.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Range {
    #[prost(int64, tag = "1")]
    pub(crate) millis: i64,
}

/// How the samples will be used.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct QueryHints {
    #[prost(int64, tag = "1")]
    pub(crate) step_millis: i64,
    #[prost(message, optional, tag = "2")]
    pub(crate) function: Option<Function>,
    #[prost(message, optional, tag = "4")]
    pub(crate) grouping: Option<Grouping>,
    #[prost(message, optional, tag = "5")]
    pub(crate) range: Option<Range>,
}

/// The requested shard of the series.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ShardInfo {
    #[prost(int64, tag = "1")]
    pub(crate) shard_index: i64,
    #[prost(int64, tag = "2")]
    pub(crate) total_shards: i64,
    #[prost(bool, tag = "3")]
    pub(crate) by: bool,
    #[prost(string, repeated, tag = "4")]
    pub(crate) labels: Vec<String>,
}

/// The request of `Store.Series`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SeriesRequest {
    #[prost(int64, tag = "1")]
    pub(crate) min_time: i64,
    #[prost(int64, tag = "2")]
    pub(crate) max_time: i64,
    #[prost(message, repeated, tag = "3")]
    pub(crate) matchers: Vec<LabelMatcher>,
    #[prost(int64, tag = "4")]
    pub(crate) max_resolution_window: i64,
    #[prost(enumeration = "Aggregate", repeated, tag = "5")]
    pub(crate) aggregates: Vec<i32>,
    #[prost(bool, tag = "6")]
    pub(crate) partial_response_disabled: bool,
    #[prost(enumeration = "PartialResponse", tag = "7")]
    pub(crate) partial_response_strategy: i32,
    #[prost(bool, tag = "8")]
    pub(crate) skip_chunks: bool,
    #[prost(message, optional, tag = "9")]
    pub(crate) hints: Option<Any>,
    #[prost(message, optional, tag = "12")]
    pub(crate) query_hints: Option<QueryHints>,
    #[prost(message, optional, tag = "13")]
    pub(crate) shard_info: Option<ShardInfo>,
    #[prost(string, repeated, tag = "14")]
    pub(crate) without_replica_labels: Vec<String>,
    #[prost(int64, tag = "15")]
    pub(crate) limit: i64,
    #[prost(int64, tag = "16")]
    pub(crate) response_batch_size: i64,
    /// Narthex only: the caller reads every encoding of the block format and merges overlapping chunks.
    #[prost(bool, tag = "10901")]
    pub(crate) stored_chunks: bool,
    /// Narthex only: the coarsest resolution to use where nothing up to `max_resolution_window` exists.
    #[prost(int64, tag = "10902")]
    pub(crate) fallback_resolution_window: i64,
    /// Narthex only: the labels by which the caller deduplicates the response.
    #[prost(string, repeated, tag = "10903")]
    pub(crate) replica_labels: Vec<String>,
}

/// Several series in one frame.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SeriesBatch {
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub(crate) series: Vec<Bytes>,
}

/// The content of a [`SeriesResponse`].
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum SeriesResult {
    #[prost(bytes = "bytes", tag = "1")]
    Series(Bytes),
    #[prost(string, tag = "2")]
    Warning(String),
    #[prost(message, tag = "3")]
    Hints(Any),
    #[prost(message, tag = "4")]
    Batch(SeriesBatch),
}

/// One frame of the response of `Store.Series`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct SeriesResponse {
    #[prost(oneof = "SeriesResult", tags = "1, 2, 3, 4")]
    pub(crate) result: Option<SeriesResult>,
    /// Narthex only: the kind of the warning.
    #[prost(string, tag = "10904")]
    pub(crate) warning_kind: String,
}

/// The request of `Store.LabelNames`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LabelNamesRequest {
    #[prost(bool, tag = "1")]
    pub(crate) partial_response_disabled: bool,
    #[prost(enumeration = "PartialResponse", tag = "2")]
    pub(crate) partial_response_strategy: i32,
    #[prost(int64, tag = "3")]
    pub(crate) start: i64,
    #[prost(int64, tag = "4")]
    pub(crate) end: i64,
    #[prost(message, optional, tag = "5")]
    pub(crate) hints: Option<Any>,
    #[prost(message, repeated, tag = "6")]
    pub(crate) matchers: Vec<LabelMatcher>,
    #[prost(string, repeated, tag = "7")]
    pub(crate) without_replica_labels: Vec<String>,
    #[prost(int64, tag = "8")]
    pub(crate) limit: i64,
    /// Narthex only: the labels by which the caller deduplicates.
    #[prost(string, repeated, tag = "10903")]
    pub(crate) replica_labels: Vec<String>,
}

/// The response of `Store.LabelNames`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LabelNamesResponse {
    #[prost(string, repeated, tag = "1")]
    pub(crate) names: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) warnings: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub(crate) hints: Option<Any>,
    /// Narthex only: the kind of each warning.
    #[prost(string, repeated, tag = "10904")]
    pub(crate) warning_kinds: Vec<String>,
}

/// The request of `Store.LabelValues`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LabelValuesRequest {
    #[prost(string, tag = "1")]
    pub(crate) label: String,
    #[prost(bool, tag = "2")]
    pub(crate) partial_response_disabled: bool,
    #[prost(enumeration = "PartialResponse", tag = "3")]
    pub(crate) partial_response_strategy: i32,
    #[prost(int64, tag = "4")]
    pub(crate) start: i64,
    #[prost(int64, tag = "5")]
    pub(crate) end: i64,
    #[prost(message, optional, tag = "6")]
    pub(crate) hints: Option<Any>,
    #[prost(message, repeated, tag = "7")]
    pub(crate) matchers: Vec<LabelMatcher>,
    #[prost(string, repeated, tag = "8")]
    pub(crate) without_replica_labels: Vec<String>,
    #[prost(int64, tag = "9")]
    pub(crate) limit: i64,
    /// Narthex only: the labels by which the caller deduplicates.
    #[prost(string, repeated, tag = "10903")]
    pub(crate) replica_labels: Vec<String>,
}

/// The response of `Store.LabelValues`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct LabelValuesResponse {
    #[prost(string, repeated, tag = "1")]
    pub(crate) values: Vec<String>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) warnings: Vec<String>,
    #[prost(message, optional, tag = "3")]
    pub(crate) hints: Option<Any>,
    /// Narthex only: the kind of each warning.
    #[prost(string, repeated, tag = "10904")]
    pub(crate) warning_kinds: Vec<String>,
}

/// A `LabelNames` or `LabelValues` response as the client decodes it. The items are bytes, because Thanos does not
/// check that they are UTF-8.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct RawLabelList {
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub(crate) items: Vec<Vec<u8>>,
    #[prost(string, repeated, tag = "2")]
    pub(crate) warnings: Vec<String>,
    /// Narthex only: the kind of each warning.
    #[prost(string, repeated, tag = "10904")]
    pub(crate) warning_kinds: Vec<String>,
}

/// The request of `Info.Info`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct InfoRequest {}

/// The time range of the data that an endpoint has for one external label set.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct TsdbInfo {
    #[prost(message, optional, tag = "1")]
    pub(crate) labels: Option<LabelSet>,
    #[prost(int64, tag = "2")]
    pub(crate) min_time: i64,
    #[prost(int64, tag = "3")]
    pub(crate) max_time: i64,
}

/// The time range and capabilities of an endpoint's StoreAPI.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct StoreInfo {
    #[prost(int64, tag = "1")]
    pub(crate) min_time: i64,
    #[prost(int64, tag = "2")]
    pub(crate) max_time: i64,
    #[prost(bool, tag = "3")]
    pub(crate) supports_sharding: bool,
    #[prost(bool, tag = "5")]
    pub(crate) supports_without_replica_labels: bool,
    #[prost(message, repeated, tag = "6")]
    pub(crate) tsdb_infos: Vec<TsdbInfo>,
}

/// An empty message. Its presence in the Info response means that the endpoint serves the corresponding API.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Served {}

/// The time range of the served exemplars.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExemplarsInfo {
    #[prost(int64, tag = "1")]
    pub(crate) min_time: i64,
    #[prost(int64, tag = "2")]
    pub(crate) max_time: i64,
}

/// Narthex's extension of the Info response. Its field number is far above those of Thanos, which skips it.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct NarthexInfo {
    /// Whether the endpoint returns only the data of the tenant in the call's metadata.
    #[prost(bool, tag = "1")]
    pub(crate) isolates_tenants: bool,
    #[prost(message, optional, tag = "2")]
    pub(crate) replica_labels: Option<ReplicaLabels>,
    /// The time at which a sidecar's data begins. Unlike `StoreInfo::min_time`, it never excludes the sidecar from a
    /// read.
    #[prost(int64, optional, tag = "3")]
    pub(crate) oldest_sample: Option<i64>,
}

/// The labels by which a process's queries deduplicate HA pairs.
#[derive(Clone, PartialEq, Message)]
pub struct ReplicaLabels {
    /// The names of the labels.
    #[prost(string, repeated, tag = "1")]
    pub names: Vec<String>,
    /// False if the process reads other queriers whose labels differ or are unknown.
    #[prost(bool, tag = "2")]
    pub is_complete: bool,
}

/// The response of `Info.Info`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct InfoResponse {
    #[prost(message, repeated, tag = "1")]
    pub(crate) label_sets: Vec<LabelSet>,
    #[prost(string, tag = "2")]
    pub(crate) component_type: String,
    #[prost(message, optional, tag = "3")]
    pub(crate) store: Option<StoreInfo>,
    #[prost(message, optional, tag = "4")]
    pub(crate) rules: Option<Served>,
    #[prost(message, optional, tag = "5")]
    pub(crate) metric_metadata: Option<Served>,
    #[prost(message, optional, tag = "6")]
    pub(crate) targets: Option<Served>,
    #[prost(message, optional, tag = "7")]
    pub(crate) exemplars: Option<ExemplarsInfo>,
    #[prost(message, optional, tag = "8")]
    pub(crate) query: Option<Served>,
    #[prost(message, optional, tag = "10901")]
    pub(crate) narthex: Option<NarthexInfo>,
}

/// The request of `Exemplars.Exemplars`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExemplarsRequest {
    #[prost(string, tag = "1")]
    pub(crate) query: String,
    #[prost(int64, tag = "2")]
    pub(crate) start: i64,
    #[prost(int64, tag = "3")]
    pub(crate) end: i64,
    #[prost(enumeration = "PartialResponse", tag = "4")]
    pub(crate) partial_response_strategy: i32,
}

/// An exemplar.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Exemplar {
    #[prost(message, optional, tag = "1")]
    pub(crate) labels: Option<LabelSet>,
    #[prost(double, tag = "2")]
    pub(crate) value: f64,
    #[prost(int64, tag = "3")]
    pub(crate) at: i64,
}

/// Exemplars of a series.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExemplarData {
    #[prost(message, optional, tag = "1")]
    pub(crate) series_labels: Option<LabelSet>,
    #[prost(message, repeated, tag = "2")]
    pub(crate) exemplars: Vec<Exemplar>,
}

/// The content of an [`ExemplarsResponse`].
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum ExemplarsResult {
    #[prost(message, tag = "1")]
    Data(ExemplarData),
    #[prost(string, tag = "2")]
    Warning(String),
}

/// One frame of the response of `Exemplars.Exemplars`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct ExemplarsResponse {
    #[prost(oneof = "ExemplarsResult", tags = "1, 2")]
    pub(crate) result: Option<ExemplarsResult>,
    /// Narthex only: the kind of the warning.
    #[prost(string, tag = "10904")]
    pub(crate) warning_kind: String,
}

/// The request of `Metadata.MetricMetadata`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MetadataRequest {
    #[prost(string, tag = "1")]
    pub(crate) metric: String,
    #[prost(int32, tag = "2")]
    pub(crate) limit: i32,
    #[prost(enumeration = "PartialResponse", tag = "3")]
    pub(crate) partial_response_strategy: i32,
}

/// Type, help and unit of a metric family.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Meta {
    #[prost(string, tag = "1")]
    pub(crate) kind: String,
    #[prost(string, tag = "2")]
    pub(crate) help: String,
    #[prost(string, tag = "3")]
    pub(crate) unit: String,
}

/// The metadata entries of one metric family.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MetaEntry {
    #[prost(message, repeated, tag = "2")]
    pub(crate) metas: Vec<Meta>,
}

/// Metadata by metric family.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MetaMap {
    #[prost(map = "string, message", tag = "1")]
    pub(crate) metadata: HashMap<String, MetaEntry>,
}

/// The content of a [`MetadataResponse`].
#[derive(Clone, PartialEq, Oneof)]
pub(crate) enum MetadataResult {
    #[prost(message, tag = "1")]
    Metadata(MetaMap),
    #[prost(string, tag = "2")]
    Warning(String),
}

/// One frame of the response of `Metadata.MetricMetadata`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct MetadataResponse {
    #[prost(oneof = "MetadataResult", tags = "1, 2")]
    pub(crate) result: Option<MetadataResult>,
    /// Narthex only: the kind of the warning.
    #[prost(string, tag = "10904")]
    pub(crate) warning_kind: String,
}
