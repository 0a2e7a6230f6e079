//! The messages of `thanos.Query`, through which a Thanos querier in distributed mode, or a Thanos ruler, has PromQL
//! evaluated.

use super::message::{LabelMatcher, ShardInfo};
use crate::{
    histogram,
    protobuf::{put_bytes, put_double, put_integer},
};
use bytes::Bytes;
use model::{histogram::Histogram, label::Labels, sample::HistogramSample, time::Timestamp};
use prost::Message;
use std::sync::Arc;

/// A batch of series ends at this size, or exceeds it by one series.
const BATCH_BYTES: usize = 32 << 10;

/// The copies of a message that can exist at once: in growing buffers, in the queue and in the connection.
const MESSAGE_COPIES: usize = 8;

/// The request of `Query.Query`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QueryRequest {
    #[prost(string, tag = "1")]
    pub(super) query: String,
    #[prost(int64, tag = "2")]
    pub(super) time_seconds: i64,
    #[prost(int64, tag = "3")]
    timeout_seconds: i64,
    #[prost(int64, tag = "4")]
    max_resolution_seconds: i64,
    #[prost(string, repeated, tag = "5")]
    replica_labels: Vec<String>,
    #[prost(message, repeated, tag = "6")]
    store_matchers: Vec<StoreMatchers>,
    #[prost(bool, tag = "7")]
    enable_dedup: bool,
    #[prost(bool, tag = "8")]
    enable_partial_response: bool,
    #[prost(bool, tag = "10")]
    skip_chunks: bool,
    #[prost(message, optional, tag = "11")]
    shard_info: Option<ShardInfo>,
    #[prost(int64, tag = "12")]
    lookback_delta_seconds: i64,
    #[prost(int32, tag = "13")]
    engine: i32,
    #[prost(message, optional, tag = "14")]
    plan: Option<QueryPlan>,
    #[prost(int64, tag = "15")]
    response_batch_size: i64,
}

/// The request of `Query.QueryRange`.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QueryRangeRequest {
    #[prost(string, tag = "1")]
    pub(super) query: String,
    #[prost(int64, tag = "2")]
    pub(super) start_time_seconds: i64,
    #[prost(int64, tag = "3")]
    pub(super) end_time_seconds: i64,
    #[prost(int64, tag = "4")]
    pub(super) interval_seconds: i64,
    #[prost(int64, tag = "5")]
    pub(super) timeout_seconds: i64,
    #[prost(int64, tag = "6")]
    pub(super) max_resolution_seconds: i64,
    #[prost(string, repeated, tag = "7")]
    pub(super) replica_labels: Vec<String>,
    #[prost(message, repeated, tag = "8")]
    pub(super) store_matchers: Vec<StoreMatchers>,
    #[prost(bool, tag = "9")]
    pub(super) enable_dedup: bool,
    #[prost(bool, tag = "10")]
    pub(super) enable_partial_response: bool,
    #[prost(bool, tag = "12")]
    pub(super) skip_chunks: bool,
    #[prost(message, optional, tag = "13")]
    pub(super) shard_info: Option<ShardInfo>,
    #[prost(int64, tag = "14")]
    pub(super) lookback_delta_seconds: i64,
    #[prost(int32, tag = "15")]
    pub(super) engine: i32,
    #[prost(message, optional, tag = "16")]
    pub(super) plan: Option<QueryPlan>,
    #[prost(int64, tag = "17")]
    pub(super) response_batch_size: i64,
}

/// An instant query as a range of one step, since the two requests differ only in their times and field numbers.
impl From<QueryRequest> for QueryRangeRequest {
    fn from(request: QueryRequest) -> Self {
        Self {
            query: request.query,
            start_time_seconds: request.time_seconds,
            end_time_seconds: request.time_seconds,
            interval_seconds: 0,
            timeout_seconds: request.timeout_seconds,
            max_resolution_seconds: request.max_resolution_seconds,
            replica_labels: request.replica_labels,
            store_matchers: request.store_matchers,
            enable_dedup: request.enable_dedup,
            enable_partial_response: request.enable_partial_response,
            skip_chunks: request.skip_chunks,
            shard_info: request.shard_info,
            lookback_delta_seconds: request.lookback_delta_seconds,
            engine: request.engine,
            plan: request.plan,
            response_batch_size: request.response_batch_size,
        }
    }
}

/// One selector for the addresses of endpoints.
#[derive(Clone, PartialEq, Message)]
pub(super) struct StoreMatchers {
    #[prost(message, repeated, tag = "1")]
    pub(super) matchers: Vec<LabelMatcher>,
}

/// The query as the caller planned it.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QueryPlan {
    #[prost(bytes = "bytes", tag = "1")]
    pub(super) json: Bytes,
}

/// Encodes the messages of a response.
#[derive(Debug, Clone)]
pub struct QueryEncoder {
    /// The most series in one message.
    batch_series: usize,
    /// The encoded series that are not part of a message yet, and their number.
    batch: (Vec<u8>, usize),
}

impl QueryEncoder {
    pub(super) fn new(batch_series: i64) -> Self {
        Self {
            batch_series: usize::try_from(batch_series).unwrap_or(0),
            batch: Default::default(),
        }
    }

    /// Returns the message for a warning.
    pub fn warning(text: &str) -> Vec<u8> {
        message(1, text.as_bytes())
    }

    /// Returns the message for the statistics, which comes last.
    pub fn stats(samples_total: u64, peak_samples: u64) -> Vec<u8> {
        let mut stats = Vec::new();
        put_integer(&mut stats, 1, samples_total);
        put_integer(&mut stats, 2, peak_samples);
        message(3, &stats)
    }

    /// Returns an upper bound of the memory that it takes to encode and send a message that ends with this series.
    pub fn memory_bytes(labels: &Labels, floats: usize, histograms: &[(Timestamp, Arc<Histogram>)]) -> usize {
        // Each constant is the longest encoding of an item, with its tags and lengths.
        let labels = labels.iter().map(|(name, value)| 18 + name.len() + value.len());
        let histograms = histograms.iter().map(|(_, one)| {
            let values = one.positive_buckets.len() + one.negative_buckets.len() + one.custom_values.len();
            96 + 8 * values + 14 * (one.positive_spans.len() + one.negative_spans.len())
        });
        MESSAGE_COPIES * (BATCH_BYTES + 22 * floats + labels.chain(histograms).sum::<usize>())
    }

    /// Adds a series, and returns a message if that completes one. A series is never divided, because Thanos would not
    /// join its parts.
    pub fn series(
        &mut self,
        labels: &Labels,
        floats: &[(Timestamp, f64)],
        histograms: &[(Timestamp, Arc<Histogram>)],
    ) -> Option<Vec<u8>> {
        let (mut series, mut field) = (Vec::new(), Vec::new());
        let mut put = |number, write: &dyn Fn(&mut Vec<u8>)| {
            field.clear();
            write(&mut field);
            put_bytes(&mut series, number, &field);
        };
        for (name, value) in labels.iter() {
            put(1, &|out| {
                put_bytes(out, 1, name.as_bytes());
                put_bytes(out, 2, value.as_bytes());
            });
        }
        for &(at, value) in floats {
            put(2, &|out| {
                put_double(out, 1, value);
                put_integer(out, 2, at as u64);
            });
        }
        for (at, histogram) in histograms {
            let mut sample = HistogramSample {
                at: *at,
                start: 0,
                histogram: histogram.clone(),
            };
            // A Thanos querier panics on a histogram with integer counts.
            if histogram.integer {
                Arc::make_mut(&mut sample.histogram).integer = false;
            }
            put(4, &|out| histogram::encode(out, &sample));
        }
        if self.batch_series <= 1 {
            return Some(message(2, &series));
        }
        put_bytes(&mut self.batch.0, 1, &series);
        self.batch.1 += 1;
        let is_full = self.batch.1 == self.batch_series || self.batch.0.len() >= BATCH_BYTES;
        if is_full { self.flush() } else { None }
    }

    /// Returns the message for the series that remain, if there are any.
    pub fn flush(&mut self) -> Option<Vec<u8>> {
        let (batch, count) = std::mem::take(&mut self.batch);
        (count > 0).then(|| message(4, &batch))
    }
}

fn message(field: u32, content: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_bytes(&mut out, field, content);
    out
}

/// One message of a response, with its content still encoded. Exactly one field is set.
#[derive(Clone, PartialEq, Message)]
pub(super) struct QueryResponse {
    #[prost(bytes = "bytes", optional, tag = "1")]
    warning: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "2")]
    series: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "3")]
    stats: Option<Bytes>,
    #[prost(bytes = "bytes", optional, tag = "4")]
    batch: Option<Bytes>,
}
