//! `/federate`: the newest sample of each selected series, for a Prometheus server to scrape.
//!
//! The format cannot carry warnings, so a possibly incomplete result is an error unless the request has
//! `partial_response=true`. Otherwise the scraper would store a gap without noticing.

mod format;
mod write;

use super::{
    answer::{ApiError, ErrorType},
    lookup::selectors_that,
    params::ApiRequest,
};
use crate::{merge::selectors::select_any, service::Querier};
use ::http::header;
use axum::{
    extract::State,
    response::{IntoResponse, Response},
};
use format::{Form, Format};
use model::{
    label::Labels,
    quota,
    sample::{SampleBuffer, is_stale},
    select::{SelectError, SelectRequest, Series},
    time::{TimeRange, Timestamp},
};
use promql::value::Point;
use std::sync::Arc;

/// Memory of a series and its line, besides its chunks and the text of its labels.
const SERIES_BYTES: usize = 256;

pub(super) async fn federate(State(querier): State<Arc<Querier>>, request: ApiRequest) -> Result<Response, Response> {
    // Accept any selector: `{__name__=~".*"}` is common in configurations, and Prometheus accepts it here.
    let sets = selectors_that(&querier, &request, |_| true).await.map_err(plain)?;
    let accept = request.headers.get_all(header::ACCEPT).iter();
    let accept: Vec<&str> = accept.filter_map(|value| value.to_str().ok()).collect();
    let format = Format::wanted(&accept.join(","));
    let now = querier.env.clock.now();
    let range = TimeRange::new(now - querier.settings.lookback.as_millis() as i64 + 1, now);
    let read_options = request.strict_read_options(&querier.settings).map_err(plain)?;
    let select = querier.select_reporting_omissions("federation", &request.tenants, &read_options, &request.limits);
    request.record_read(&querier, &sets);
    let items_max = querier.settings.items_max;
    let account = querier.evaluator.account(&request.tenant);
    let work = async move {
        let requests = sets.into_iter().map(|matchers| SelectRequest {
            account: Some(account.clone()),
            ..SelectRequest::new(matchers, range)
        });
        let mut merged = select_any(&*select, requests).await?;
        let mut all: Vec<Series> = Vec::new();
        while let Some(batch) = merged.next().await {
            let batch = batch?;
            let bytes = |series: &Series| SERIES_BYTES + 3 * series.labels.text_len() + series.samples.held_bytes();
            quota::hold(batch.iter().map(bytes).sum())?;
            all.extend(batch);
            if all.len() > items_max {
                let text = format!("more than {items_max} series are selected; narrow the selectors");
                return Err(SelectError::limit(text));
            }
        }
        Ok((all, merged.warnings()))
    };
    let (series, warnings) = querier
        .lookup(&request.tenant, work)
        .await
        .map_err(|reason| plain(reason.into()))?
        .map_err(|error| plain(error.into()))?;
    // Run this on a blocking thread: decoding and encoding up to a hundred thousand series would block other requests
    // on this one.
    let write = move || {
        let newest = newest_of(series, range)?;
        Ok::<_, SelectError>(match format.form {
            Form::Text | Form::Text1 => write::text(&newest, format),
            Form::Protobuf => write::protobuf(&newest, format),
        })
    };
    let written = querier.compute("federate", write).await;
    let body = written
        .ok_or_else(|| plain(ApiError::new(ErrorType::Internal, "writing the samples panicked")))?
        .map_err(|error| plain(error.into()))?;
    for warning in warnings {
        tracing::warn!(
            tenant = request.tenant.as_str(),
            warning = warning.text,
            "a federation response may be incomplete"
        );
    }
    Ok(([(header::CONTENT_TYPE, format.content_type())], body).into_response())
}

/// Renders an error as plain text, because a scraper displays it verbatim.
fn plain(error: ApiError) -> Response {
    (error.kind.status(), format!("{}\n", error.fault.text)).into_response()
}

/// The newest sample of a series.
struct Newest {
    labels: Labels,
    at: Timestamp,
    value: Point,
}

/// Returns the newest sample of each series unless it is a stale marker, ordered by metric name.
fn newest_of(series: Vec<Series>, range: TimeRange) -> Result<Vec<Newest>, SelectError> {
    let mut newest = Vec::with_capacity(series.len());
    let mut buffer = SampleBuffer::default();
    for series in series
        .into_iter()
        .filter(|series| !series.labels.metric_name().is_empty())
    {
        buffer.clear();
        series.samples.read(range, &mut buffer)?;
        let float = buffer.timestamps.last().zip(buffer.values.last());
        let histogram = buffer.histograms.last();
        let (at, value) = match (float, histogram) {
            (Some((&at, &value)), histogram) if histogram.is_none_or(|histogram| histogram.at <= at) => {
                (at, Point::Float(value))
            }
            (_, Some(histogram)) => (histogram.at, Point::Histogram(histogram.histogram.clone())),
            _ => continue,
        };
        let sign = match &value {
            Point::Float(value) => *value,
            Point::Histogram(histogram) => histogram.sum,
        };
        if !is_stale(sign) {
            let labels = series.labels;
            newest.push(Newest { labels, at, value });
        }
    }
    newest.sort_by(|a, b| a.labels.metric_name().cmp(b.labels.metric_name()));
    Ok(newest)
}
