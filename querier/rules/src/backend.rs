//! The traits through which rules run their queries (`Source`) and store their output (`Sink`).

use futures::{FutureExt as _, future::BoxFuture};
use model::error::{ErrorKind, Fault, Warning};
use model::{
    label::Labels,
    metadata::Metadata,
    sample::{FloatSample, HistogramSample},
    select::SelectError,
    tenant::Tenant,
    time::Timestamp,
};
use promql::{
    engine::{Query, QueryError, Times},
    value::{Point, Value, VectorSample},
};
use proto::remote_write::encode::{Points, V1Encoder, V2Encoder};
use querier::Querier;
use std::panic::AssertUnwindSafe;

/// Maximum number of series per remote write request.
pub(crate) const REQUEST_SERIES_MAX: usize = 2000;

/// The `Content-Type` of remote write 2.0.
pub const CONTENT_TYPE_V2: &str = "application/x-protobuf;proto=io.prometheus.write.v2.Request";

/// Why a query or a write failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Failure {
    /// Retrying the operation may succeed.
    #[error("{0}")]
    Temporary(String),
    /// Retrying the operation would fail again.
    #[error("{0}")]
    Permanent(Fault),
}

impl Failure {
    /// Creates a [`Self::Permanent`].
    pub fn permanent(fault: impl Into<Fault>) -> Self {
        Self::Permanent(fault.into())
    }

    /// Whether a retry would fail again, for this cause.
    pub(crate) fn is(&self, kind: ErrorKind) -> bool {
        matches!(self, Self::Permanent(fault) if fault.kind == kind)
    }
}

impl From<QueryError> for Failure {
    fn from(error: QueryError) -> Self {
        match error {
            QueryError::PoolExhausted(_)
            | QueryError::Timeout(_)
            | QueryError::Canceled(_)
            | QueryError::Select(SelectError::Unavailable(_) | SelectError::Canceled(_)) => {
                Self::Temporary(error.to_string())
            }
            QueryError::Select(ref cause) if cause.is_overload() => Self::Temporary(error.to_string()),
            _ => Self::Permanent(error.into()),
        }
    }
}

/// Evaluates instant queries.
pub trait Source: Send + Sync {
    /// The value of `expr` at `at`. Unless `partial` is set, a possibly incomplete result is a failure.
    fn query<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>>;

    /// Like [`Self::query`], for the ruler's own queries, which the tenant's query limits should not refuse.
    fn query_internal<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        self.query(tenant, expr, at, partial)
    }

    /// Like [`Self::query`], for a result that will be stored. Fails if the exact bucket layout of a native histogram
    /// cannot be determined.
    fn query_exact<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        self.query(tenant, expr, at, partial)
    }

    /// Evaluates a rule's own expression like [`Self::query_exact`] if `is_stored` is set, and otherwise like
    /// [`Self::query`]. Returns the query's warnings and infos too.
    fn query_rule<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
        is_stored: bool,
    ) -> BoxFuture<'a, Result<(Value, Vec<Warning>), Failure>> {
        let value = match is_stored {
            true => self.query_exact(tenant, expr, at, partial),
            false => self.query(tenant, expr, at, partial),
        };
        Box::pin(async { Ok((value.await?, Vec::new())) })
    }
}

/// Stores the output of rules.
pub trait Sink: Send + Sync {
    /// Stores the samples durably, with the `metadata` that all their series have. Repeating a write is safe.
    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        metadata: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>>;

    /// Completes once the earlier writes of `tenant` have reached their final storage. Fails if delivering them is
    /// currently failing.
    fn delivered<'a>(&'a self, _tenant: &'a Tenant) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async { Ok(()) })
    }

    /// Returns the selectors of the purges that may have erased the samples that `tenant` has just written for `at`.
    fn purges(&self, _tenant: &Tenant, _at: Timestamp) -> Vec<Vec<model::matcher::Matcher>> {
        Vec::new()
    }
}

/// Turns a panic in `query` into a failure. Rule groups are services, and a tenant's query must not stop the process.
fn isolated<'a, T>(query: impl Future<Output = Result<T, Failure>> + Send + 'a) -> BoxFuture<'a, Result<T, Failure>> {
    let failure = |_| Failure::permanent("internal error: the query panicked");
    Box::pin(
        AssertUnwindSafe(query)
            .catch_unwind()
            .map(move |caught| caught.map_err(failure)?),
    )
}

impl Source for Querier {
    fn query<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        isolated(async move { Ok(self.evaluate(tenant, instant(expr, at), partial).await?.value) })
    }

    fn query_internal<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        isolated(async move { Ok(self.evaluate_internal(tenant, instant(expr, at), partial).await?.value) })
    }

    fn query_rule<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
        _is_stored: bool,
    ) -> BoxFuture<'a, Result<(Value, Vec<Warning>), Failure>> {
        isolated(async move {
            let result = self.evaluate(tenant, instant(expr, at), partial).await?;
            Ok((result.value, [result.warnings, result.infos].concat()))
        })
    }
}

pub(crate) fn instant(expr: &str, at: Timestamp) -> Query {
    Query {
        text: expr.to_owned(),
        times: Times::Instant(at),
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step: false,
    }
}

/// Converts a query result to a vector. A scalar becomes one sample without labels.
pub(crate) fn vector(value: Value) -> Result<Vec<VectorSample>, Failure> {
    match value {
        Value::Vector(samples) => Ok(samples),
        Value::Scalar { at, value } => Ok(vec![float(Labels::empty(), at, value)]),
        _ => Err(Failure::permanent("rule result is not a vector or scalar")),
    }
}

pub(crate) fn float(labels: Labels, at: Timestamp, value: f64) -> VectorSample {
    VectorSample {
        labels,
        at,
        value: Point::Float(value),
    }
}

/// Encodes the samples as uncompressed remote write requests: version 2.0 if they have `metadata`, otherwise 1.0.
pub fn requests(samples: &[VectorSample], metadata: Option<&Metadata>) -> impl Iterator<Item = Vec<u8>> + Send {
    let encode =
        move |samples: &[VectorSample]| request(samples.iter().map(|sample| (sample, metadata)), metadata.is_some());
    samples.chunks(REQUEST_SERIES_MAX).map(encode)
}

/// Encodes the samples as one uncompressed remote write request: version 2.0 if `is_v2`, otherwise 1.0, which gets no
/// metadata.
pub(crate) fn request<'a>(
    samples: impl Iterator<Item = (&'a VectorSample, Option<&'a Metadata>)>,
    is_v2: bool,
) -> Vec<u8> {
    let (mut v1, mut v2) = (V1Encoder::default(), V2Encoder::default());
    for (VectorSample { labels, at, value }, metadata) in samples {
        let (at, start) = (*at, 0);
        let (floats, histograms) = match value {
            Point::Float(value) => (
                Some(FloatSample {
                    at,
                    start,
                    value: *value,
                }),
                None,
            ),
            Point::Histogram(histogram) => (
                None,
                Some(HistogramSample {
                    at,
                    start,
                    histogram: histogram.clone(),
                }),
            ),
        };
        let points = Points {
            floats: floats.as_slice(),
            histograms: histograms.as_slice(),
            exemplars: &[],
        };
        match is_v2 {
            true => v2.series(labels.iter(), points, metadata),
            false => v1.series(labels.iter(), points),
        }
    }
    if is_v2 { v2.finish() } else { v1.finish() }
}
