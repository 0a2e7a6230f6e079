//! `query` and `query_range`: PromQL over HTTP.

use super::{
    answer::{ApiError, ApiResponse, ApiResult, ErrorType, json_response},
    evaluation::Evaluation,
    explain,
    json::Json,
    lookup::TRUNCATED,
    merged::{self, is_no_store},
    params::ApiRequest,
    result::ValueWriter,
    stream,
    time::NANOSECONDS,
};
use crate::{
    endpoint::sharing_calls,
    fanout::observed::{Depth, ReadReport, observe},
    frontend::{Backend as _, CELLS_MAX, CELLS_PARAMETER, Served, VERSIONS_MEMBER, Versions},
    service::{
        NotFinished, Querier,
        evaluate::{EvaluateError, Evaluated, Timings},
        unless,
    },
};
use ::http::StatusCode;
use axum::{body::Body, extract::State, response::Response};
use model::{
    error::WarningKind,
    time::{TimeRange, Timestamp},
};
use promql::{
    engine::{Held, QueryError, QueryStats, Times},
    format::number::{write_timestamp, write_value},
    value::Value,
};
use std::{sync::Arc, time::Duration};

/// The most steps in a range query: enough for a week by the minute or a year by the hour. Clients recognise the limit
/// by its error text.
const POINTS_MAX: i128 = 11_000;

/// Extra time beyond the query timeout that a query waits for an identical concurrent one, so that the evaluator can
/// report its own timeout first.
const TIMEOUT_MARGIN: Duration = Duration::from_secs(2);

pub(super) async fn instant(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult<Response> {
    let limit = request.limit()?;
    let at = request.time_or("time", querier.env.clock.now())?;
    run(&querier, &request, Times::Instant(at), limit).await
}

pub(super) async fn range(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult<Response> {
    let limit = request.limit()?;
    let (start, end, step_ms) = range_of(&request)?;
    let frontend = querier.frontend.as_ref();
    let (start, end) = frontend.map_or((start, end), |frontend| frontend.align(start, end, step_ms));
    run(&querier, &request, Times::Range { start, end, step_ms }, limit).await
}

pub(super) async fn explain_instant(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let at = request.time_or("time", querier.env.clock.now())?;
    plan_only(&querier, &request, Times::Instant(at)).await
}

pub(super) async fn explain_range(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let (start, end, step_ms) = range_of(&request)?;
    plan_only(&querier, &request, Times::Range { start, end, step_ms }).await
}

/// Explains how the query would be read. It evaluates the query, but each selector is only planned and returns no
/// series.
async fn plan_only(querier: &Querier, request: &ApiRequest, times: Times) -> ApiResult {
    let evaluation = Evaluation::new(querier, request, times, false)?;
    let (evaluated, reads) = Box::pin(observe(querier.env.clock.clone(), Depth::Plan, evaluation.run(times))).await;
    let warnings = match evaluated {
        // Ignore execution errors: no series are read here, so a parameter such as `scalar(k)` has no valid value.
        Err(EvaluateError::Query(QueryError::Execution(_))) if !reads.is_empty() => Vec::new(),
        evaluated => evaluated?.result.warnings,
    };
    Ok(ApiResponse::of(&explain::explanation(request.first("query"), &reads)).warned(warnings))
}

/// Handles `query_versions`: returns the data versions by which a frontend in another process validates its cache.
pub(super) async fn versions(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let range = |text: &str| {
        let (first, last) = text.split_once(',')?;
        Some(TimeRange::new(first.parse().ok()?, last.parse().ok()?))
    };
    let steps: Option<Vec<TimeRange>> = request.all("steps[]").map(range).collect();
    let expected = || ApiError::parameter("steps[]", format!("expected FIRST,LAST, at most {CELLS_MAX} times"));
    let steps = steps.filter(|steps| steps.len() <= CELLS_MAX).ok_or_else(expected)?;
    if request.first("query").is_empty() {
        return Err(ApiError::parameter("query", "an expression is required"));
    }
    let start = steps.iter().map(|steps| steps.min).min().unwrap_or(0);
    let end = steps.iter().map(|steps| steps.max).max().unwrap_or(0);
    let step_ms = (request.step()? / NANOSECONDS).max(1);
    let evaluation = Evaluation::new(&querier, &request, Times::Range { start, end, step_ms }, false)?;
    Ok(ApiResponse::of(&match evaluation.splittable(start, end) {
        // A separate frontend cannot sum the parts' use of a series or byte limit, so a limited query is not split.
        Some((_, local)) if !request.limits.counts_data() => local.versions(&steps).await,
        _ => Versions::Unsplittable,
    }))
}

/// Parses the `cells` parameter, `FIRST,WIDTH,COUNT`, into consecutive ranges of steps. A separate query frontend sends
/// it to learn which data version the evaluation read for each range that it caches.
fn cells_of(request: &ApiRequest, times: Times) -> ApiResult<Vec<TimeRange>> {
    let Times::Range { step_ms, .. } = times else {
        return Ok(Vec::new());
    };
    let text = request.first(CELLS_PARAMETER);
    if text.is_empty() {
        return Ok(Vec::new());
    }
    let cells = || {
        let numbers = text.split(',').map(|number| number.parse().ok());
        let [first, width, count] = <[i64; 3]>::try_from(numbers.collect::<Option<Vec<_>>>()?).ok()?;
        let is_valid = width >= step_ms && (1..=CELLS_MAX as i64).contains(&count);
        first.checked_add(width.checked_mul(count)?).filter(|_| is_valid)?;
        let starts = (0..count).map(|index| first + index * width);
        Some(starts.map(|min| TimeRange::new(min, min + width - step_ms)).collect())
    };
    let expected = format!("expected FIRST,WIDTH,COUNT, with at most {CELLS_MAX} cells of at least one step");
    cells().ok_or_else(|| ApiError::parameter(CELLS_PARAMETER, expected))
}

/// Start, end and step of a range query with any number of steps.
pub(super) fn steps_of(request: &ApiRequest) -> ApiResult<(Timestamp, Timestamp, i64)> {
    let start = request.time("start")?;
    let end = request.time("end")?;
    if end < start {
        return Err(ApiError::parameter(
            "end",
            "end timestamp must not be before start time",
        ));
    }
    let step_ms = request.step()? / NANOSECONDS;
    // Timestamps are in milliseconds, so a smaller step counts as zero.
    if step_ms <= 0 {
        let text = "zero or negative query resolution step widths are not accepted. Try a positive integer";
        return Err(ApiError::parameter("step", text));
    }
    Ok((start, end, step_ms))
}

/// Start, end and step of a range query.
pub(super) fn range_of(request: &ApiRequest) -> ApiResult<(Timestamp, Timestamp, i64)> {
    let (start, end, step_ms) = steps_of(request)?;
    // Use the unrounded step: a panel's range divided by 11,000 is seldom a whole number of milliseconds.
    let width = i128::from(end.saturating_sub(start)) * i128::from(NANOSECONDS);
    if width / i128::from(request.step()?) > POINTS_MAX {
        return Err(ApiError::bad_data(
            "exceeded maximum resolution of 11,000 points per timeseries. Try decreasing the query resolution (?step=XX)",
        ));
    }
    Ok((start, end, step_ms))
}

/// Runs `serve` as an entry in the list of running queries, where an administrator can cancel it, and in the query log.
pub(super) async fn logged<T>(
    querier: &Querier,
    request: &ApiRequest,
    evaluation: &Evaluation<'_>,
    serve: impl Future<Output = ApiResult<T>> + Send,
) -> ApiResult<T> {
    let (text, times) = (request.first("query"), evaluation.times());
    let mut running = querier.activity.begin(&request.tenants, text, times, &request.headers);
    let canceled = || ApiError::new(ErrorType::Canceled, "the query was canceled by an administrator");
    let served = unless(serve, running.cancel.cancelled()).await.ok_or_else(canceled)??;
    running.read = Some(evaluation.read());
    Ok(served)
}

async fn run(querier: &Arc<Querier>, request: &ApiRequest, times: Times, limit: usize) -> ApiResult<Response> {
    let stats = Stats::of(request.first("stats"));
    let evaluation = Evaluation::new(querier, request, times, stats == Stats::ByStep)?;
    let by_source = request.flag("source_stats", false)? && stats != Stats::None;
    let (is_analyzed, mut reads) = (request.flag("analyze", false)?, Vec::new());
    let has_layouts = !matches!(times, Times::Range { .. }) && request.flag("histogram_layout", false)?;
    let (cells, mut read) = (cells_of(request, times)?, Vec::new());
    let serve = async {
        if by_source || is_analyzed || stats == Stats::ByStep {
            let evaluated;
            (evaluated, reads) = Box::pin(observe(querier.env.clock.clone(), Depth::Read, evaluation.run(times))).await;
            return Some(Served::Whole(evaluated));
        }
        if let Times::Range { start, end, .. } = times
            && !cells.is_empty()
            && let Some((_, local)) = evaluation.splittable(start, end)
        {
            let evaluate = async {
                local
                    .evaluate_cells(None, &cells, local.versions(&cells).await.texts())
                    .await
            };
            let response;
            (response, read) = sharing_calls(Box::pin(evaluate)).await;
            return Some(Served::Whole(response));
        }
        if let Times::Range { start, end, .. } = times
            && let Some(frontend) = querier.frontend.as_ref()
            && (stats, limit) == (Stats::None, 0)
            && !is_no_store(&request.headers)
            && let Some((query, local)) = evaluation.splittable(start, end)
        {
            let served = sharing_calls(Box::pin(frontend.serve(&query, &local)));
            return querier
                .within(evaluation.timeout.saturating_add(TIMEOUT_MARGIN), served)
                .await;
        }
        Some(Served::Whole(evaluation.run(times).await))
    };
    let serve = async {
        Ok(match serve.await.ok_or(NotFinished::InExecution)? {
            Served::Whole(evaluated) => Served::Whole(evaluated?),
            Served::Merged(result) => Served::Merged(result),
        })
    };
    let Evaluated { mut result, spent, .. } = match logged(querier, request, &evaluation, Box::pin(serve)).await? {
        Served::Whole(evaluated) => evaluated,
        Served::Merged(result) => return Ok(merged::respond(&querier.env, querier.settings.send_timeout, result)),
    };
    if truncate(&mut result.value, limit) {
        result.warnings.push(WarningKind::Remark.because(TRUNCATED));
    }
    if !result.warnings.is_empty() {
        querier.metrics.warned.inc();
    }
    let mut tail = Json::new();
    if stats == Stats::Unknown {
        let text = "unknown value of parameter \"stats\", treated as \"true\"; use \"true\" or \"all\"";
        result.warnings.push(WarningKind::Remark.because(text));
    }
    if stats != Stats::None {
        write_stats(&mut tail, &result.stats, &spent);
        let mut add = |key, value: fn(&[ReadReport]) -> serde_json::Value| {
            tail.key(key).raw(&value(&reads).to_string());
        };
        if by_source && !reads.is_empty() {
            add("sources", explain::source_times);
        }
        if stats == Stats::ByStep {
            add("selectors", explain::selectors);
        }
        tail.raw("}");
    }
    if is_analyzed {
        let total = (&result.stats, spent.prepared + spent.evaluated);
        let analysis = explain::analysis(request.first("query"), total, &reads);
        tail.raw(",\"analysis\":").raw(&analysis.to_string());
    }
    tail.raw("}");
    tail.out
        .extend(ApiResponse::tail(&mut result.warnings, &mut result.infos));
    if !read.is_empty() {
        tail.out.pop();
        tail.raw(VERSIONS_MEMBER)
            .raw(&serde_json::json!(read).to_string())
            .raw("}");
    }
    let mut json = ApiResponse::new().json;
    let writer = ValueWriter::new(&mut json, result.value, tail.out).with_layouts(has_layouts);
    Ok(respond(
        querier,
        json,
        (writer, result.held),
        super::answer::may_be_incomplete(&result.warnings, &result.infos),
    ))
}

fn write_steps(json: &mut Json, counts: impl Iterator<Item = (Timestamp, u64)>) {
    json.raw("[");
    for (index, (at, count)) in counts.enumerate() {
        json.raw(if index == 0 { "[" } else { ",[" });
        write_timestamp(&mut json.out, at);
        json.raw(&format!(",{count}]"));
    }
    json.raw("]");
}

/// The statistics requested by the `stats` parameter.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Stats {
    None,
    Summary,
    ByStep,
    /// An unrecognised `stats` value. It returns the summary statistics, but may get a meaning of its own later.
    Unknown,
}

impl Stats {
    fn of(text: &str) -> Self {
        match text {
            "" => Stats::None,
            "true" => Stats::Summary,
            "all" => Stats::ByStep,
            _ => Stats::Unknown,
        }
    }
}

/// Truncates a value to `limit` elements, and returns whether any were removed.
fn truncate(value: &mut Value, limit: usize) -> bool {
    let before = match value {
        Value::Vector(samples) => samples.len(),
        Value::Matrix(series) => series.len(),
        Value::Scalar { .. } | Value::String { .. } => 0,
    };
    if limit == 0 || before <= limit {
        return false;
    }
    match value {
        Value::Vector(samples) => samples.truncate(limit),
        Value::Matrix(series) => series.truncate(limit),
        Value::Scalar { .. } | Value::String { .. } => {}
    }
    true
}

/// Writes the `stats` member, and leaves its object open for more members.
fn write_stats(json: &mut Json, stats: &QueryStats, spent: &Timings) {
    let total = spent.queued + spent.prepared + spent.evaluated;
    let timings = [
        ("evalTotalTime", spent.prepared + spent.evaluated),
        ("resultSortTime", Duration::ZERO),
        ("queryPreparationTime", spent.prepared),
        ("innerEvalTime", spent.evaluated),
        ("execQueueTime", spent.queued),
        ("execTotalTime", total),
    ];
    json.raw(",\"stats\":{\"timings\":{");
    for (name, duration) in timings {
        json.key(name);
        write_value(&mut json.out, duration.as_secs_f64());
    }
    json.raw("},\"samples\":{")
        .int_member("totalQueryableSamples", stats.total_queryable_samples as i64);
    json.int_member("samplesRead", stats.samples_read as i64)
        .int_member("seriesTouched", stats.series as i64)
        .int_member("peakSamples", stats.peak_samples as i64);
    if !stats.by_step.is_empty() {
        let by_step = || stats.by_step.iter();
        let queryable = by_step().map(|step| (step.at, step.queryable_samples));
        write_steps(json.key("totalQueryableSamplesPerStep"), queryable);
        let read = by_step().map(|step| (step.at, step.samples_read));
        write_steps(json.key("samplesReadPerStep"), read);
    }
    json.raw("}");
}

/// Sends a small response in one piece with its length, and streams a large one. The value's query memory is released
/// once the last piece is sent.
fn respond(querier: &Arc<Querier>, mut json: Json, value: (ValueWriter, Held), incomplete: bool) -> Response {
    let (mut writer, held) = value;
    writer.write(&mut json);
    let body = if writer.finished() {
        Body::from(json.out)
    } else {
        stream_body(querier, json, writer, held)
    };
    json_response(StatusCode::OK, body, incomplete)
}

/// Returns a body that is encoded piece by piece as the client reads it.
fn stream_body(querier: &Arc<Querier>, json: Json, mut writer: ValueWriter, held: Held) -> Body {
    let encoder = querier.clone();
    stream::body(querier, async move |pieces| {
        let _held = held;
        pieces.send(json.out).await?;
        while !writer.finished() {
            let encoded = encoder
                .compute("encode", move || (writer.write_in_parallel(), writer))
                .await;
            let parts;
            (parts, writer) = encoded.ok_or_else(|| stream::Aborted::Failed("the encoder panicked".to_owned()))?;
            for part in parts {
                pieces.send(part).await?;
            }
        }
        Ok(())
    })
}

impl From<EvaluateError> for ApiError {
    fn from(error: EvaluateError) -> Self {
        let error = match error {
            EvaluateError::Full(full) => return full.into(),
            EvaluateError::Query(error) => error,
        };
        let kind = match &error {
            QueryError::Parse(_) => return ApiError::invalid("query", error.into()),
            QueryError::Select(error) => ApiError::from(error.clone()).kind,
            QueryError::Execution(_) | QueryError::TooManySamples | QueryError::TooManyBytes(_) => ErrorType::Execution,
            QueryError::PoolExhausted(_) => ErrorType::Unavailable,
            QueryError::Timeout(_) => ErrorType::Timeout,
            QueryError::Canceled(_) => ErrorType::Canceled,
            QueryError::Internal(_) => ErrorType::Internal,
        };
        ApiError::new(kind, error)
    }
}
