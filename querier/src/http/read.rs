//! `/api/v1/read`: remote read, for Prometheus servers and other clients that evaluate queries themselves.
//!
//! The response is one message of samples or a stream of chunk frames, as the client prefers. Neither can carry
//! warnings, so a possibly incomplete result is an error unless the request has `partial_response=true`. Errors are
//! plain text.

use super::{
    answer::{ApiError, ApiResult, ErrorType},
    params::{ApiRequest, receive},
    result::PIECE_BYTES,
    stream::{self, Aborted},
};
use crate::{
    dedup::ReadOptions,
    limits::{Exceeded, Limits},
    raw_only,
    service::{Querier, gate::Permit},
};
use ::http::{HeaderValue, header};
use axum::{
    body::{Body, Bytes},
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use model::{
    matcher::Matcher,
    quota::{self, Hold},
    sample::SampleBuffer,
    select::{Account, Chunk, Reading, Select, SelectError, SelectRequest, Series, SeriesSet},
    time::TimeRange,
};
use promql::engine::{Claim, QueryError};
use proto::{
    compression::{BODY_BYTES_MAX_DEFAULT, Decompressor, Encoding},
    remote_read::{
        Query, ReadRequest, ResponseType, SAMPLES_MEDIA_TYPE, STREAMED_MEDIA_TYPE, SamplesEncoder, encode_frame,
        frame_room,
    },
    thanos::selectors_to_query,
};
use std::{fmt::Display, sync::Arc, vec};
use storage::chunk::{ENCODING_FLOAT_HISTOGRAM, ENCODING_XOR, encode_samples};

/// The maximum compressed size of a request, which holds only matchers and times.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The highest possible decompression ratio of snappy.
const SNAPPY_RATIO_MAX: usize = 22;

/// Estimated memory per byte of a request while it is decoded. It is high because an empty matcher takes only two bytes
/// on the wire.
const DECODED_BYTES_PER_BYTE: usize = 32;

/// Memory of a matcher besides its text, as decoded and as compiled.
const MATCHER_BYTES: usize = 256;

pub(super) async fn read(State(querier): State<Arc<Querier>>, request: Request) -> Response {
    respond(&querier, request).await.unwrap_or_else(|error| {
        let text = format!("{}\n", error.fault.text);
        let mut response = (error.kind.status(), text).into_response();
        error.add_headers(response.headers_mut());
        response
    })
}

async fn respond(querier: &Arc<Querier>, request: Request) -> ApiResult<Response> {
    let (parts, body) = request.into_parts();
    let api_request = ApiRequest::new(parts, &[])?;
    let read_options = api_request.strict_read_options(&querier.settings)?;
    let asks_for_omissions = api_request.headers.contains_key(raw_only::OMITTED_HEADER);
    let accepts_omissions = asks_for_omissions || api_request.read_options(&querier.settings)?.partial;
    let requires_raw = api_request.flag(raw_only::PARAMETER, !accepts_omissions)?;
    let needs_every_replica = api_request.flag(raw_only::PARAMETER, false)?;
    let timeout = querier.settings.timeout;
    // Read the body first, so that a slow client does not hold a permit.
    let body = querier
        .within(timeout, receive(body, REQUEST_BYTES_MAX, |error| unreadable(error)))
        .await
        .ok_or_else(timed_out)??;
    let permit = querier.enter_read(&api_request.tenant).await?;
    let request = decode(&body)?;
    let form = request.response_type().ok_or_else(|| {
        let supported = [ResponseType::Samples, ResponseType::StreamedChunks].map(ResponseType::as_str);
        ApiError::bad_data(format!(
            "server does not support any of the requested response types: {:?}; supported: {supported:?}",
            request.accepted
        ))
    })?;
    let account = querier.evaluator.account(&api_request.tenant);
    let compile = move || {
        let requests = request
            .queries
            .iter()
            .map(|query| select_request(query, account.clone()));
        (requests.collect::<Result<Vec<_>, _>>(), permit)
    };
    let compiled = querier.within(timeout, querier.compute("remote read", compile)).await;
    let (requests, permit) = compiled.ok_or_else(timed_out)?.ok_or_else(panicked)?;
    let requests = requests?;
    check_limits(&requests, &api_request.limits)?;
    api_request.record_read(querier, requests.iter().map(|request| &request.matchers));
    let limits = api_request.limits.counting_repeats();
    let select = match requires_raw {
        true => querier.select_requiring_raw(&api_request.tenants, &read_options, &limits, needs_every_replica),
        false => querier.select_reporting_omissions("remote read", &api_request.tenants, &read_options, &limits),
    };
    let mut omitted = Vec::new();
    if asks_for_omissions {
        // This read has no replica labels, so no HA replica substitutes for another, and an export that would lack one
        // fails.
        let mut as_stored = ReadOptions::as_stored(read_options.dedup);
        as_stored.partial = read_options.partial;
        let finest = querier.select_finest(&api_request.tenants, &as_stored);
        for request in &requests {
            let span = querier
                .within(timeout, raw_only::omitted(&*finest, request.clone()))
                .await;
            omitted.extend(span.ok_or_else(timed_out)??);
        }
    }
    let mut response = match form {
        ResponseType::Samples => {
            let claim = querier.evaluator.claim(&api_request.tenant);
            let work = samples(querier, &*select, requests, claim);
            let body = querier.within(timeout, work).await.ok_or_else(timed_out)??;
            drop(permit);
            let headers = [
                (header::CONTENT_TYPE, SAMPLES_MEDIA_TYPE),
                (header::CONTENT_ENCODING, "snappy"),
            ];
            (headers, Bytes::from_owner(body)).into_response()
        }
        ResponseType::StreamedChunks => {
            let mut frames = Frames {
                querier: querier.clone(),
                select,
                requests: requests.into_iter().enumerate(),
                current: None,
            };
            // Produce the first piece before the response starts, so that an early failure still gets an error status.
            let first = querier.within(timeout, frames.next()).await.ok_or_else(timed_out)??;
            streamed(querier, first, frames, permit)
        }
    };
    if requires_raw {
        response
            .headers_mut()
            .insert(raw_only::HEADER, HeaderValue::from_static("true"));
    }
    for span in omitted {
        let value = HeaderValue::try_from(format!("{},{}", span.min, span.max)).expect("digits fit a header");
        response.headers_mut().append(raw_only::OMITTED_HEADER, value);
    }
    Ok(response)
}

fn timed_out() -> ApiError {
    ApiError::new(ErrorType::Timeout, "timed out reading the series")
}

fn decode(body: &[u8]) -> ApiResult<ReadRequest> {
    let _decompressed = Hold::of(body.len() * SNAPPY_RATIO_MAX)?;
    let mut decompressor = Decompressor::default();
    let message = decompressor
        .decompress(Encoding::Snappy, body, BODY_BYTES_MAX_DEFAULT)
        .map_err(unreadable)?;
    let _decoded = Hold::of(message.len() * DECODED_BYTES_PER_BYTE)?;
    let request = ReadRequest::decode(message).map_err(unreadable)?;
    let matchers: usize = request.queries.iter().map(|query| query.matchers.len()).sum();
    quota::hold(2 * message.len() + matchers * MATCHER_BYTES)?;
    Ok(request)
}

/// Fails if the tenant may not run one of the queries.
fn check_limits(requests: &[SelectRequest], limits: &Limits) -> Result<(), Exceeded> {
    for request in requests {
        limits.check_range(request.range, true)?;
        if !limits.values.blocked.is_empty() {
            limits.check_text(&selectors_to_query(std::slice::from_ref(&request.matchers)))?;
        }
    }
    Ok(())
}

fn unreadable(what: impl Display) -> ApiError {
    ApiError::bad_data(format!("read request: {what}"))
}

/// Converts a remote read query to a select request. Hints may narrow the time range, and name a counter function.
fn select_request(query: &Query, account: Arc<dyn Account>) -> ApiResult<SelectRequest> {
    let compile = |matcher: &proto::remote_read::LabelMatcher| {
        Matcher::new(matcher.op, &matcher.name, &matcher.value).map_err(|error| match error.kind().is_memory() {
            true => SelectError::from(error).into(),
            false => ApiError::bad_data(format!("matcher of {}: {error}", matcher.name)),
        })
    };
    let matchers = query.matchers.iter().map(compile).collect::<Result<Vec<_>, _>>()?;
    let needed = query
        .hints
        .as_ref()
        .map(|hints| TimeRange::new(hints.start_ms, hints.end_ms));
    let range = match needed {
        Some(needed) if needed != TimeRange::new(0, 0) && !needed.is_empty() => query.range.intersect(needed),
        _ => query.range,
    };
    let mut request = SelectRequest::new(matchers, range);
    request.account = Some(account);
    request.hints.reading = match query.hints.as_ref().map(|hints| (&*hints.function, hints.range_ms)) {
        Some(("rate" | "increase", 1..)) => Reading::ExportedCounter,
        Some((function, _)) => Reading::of(function),
        None => Reading::Values,
    };
    Ok(request)
}

// --- Samples ----------------------------------------------------------------------------------------------------------

/// A response body that is charged to the query memory until its last byte is sent.
struct Message {
    bytes: Vec<u8>,
    _claim: Claim,
}

impl AsRef<[u8]> for Message {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Encodes all samples of all queries as one message.
async fn samples(
    querier: &Arc<Querier>,
    select: &dyn Select,
    requests: Vec<SelectRequest>,
    mut claim: Claim,
) -> ApiResult<Message> {
    let samples_max = querier.settings.remote_read_samples_max;
    let mut encoder = SamplesEncoder::default();
    let mut count = 0;
    for request in requests {
        let range = request.range;
        let mut set = select.select(request).await?;
        while let Some(batch) = set.next().await {
            let batch = batch?;
            let mut moved = std::mem::take(&mut encoder);
            let work = move || {
                let added = encode_batch((&mut moved, &mut claim), batch, range, samples_max - count);
                (moved, claim, added)
            };
            let added;
            (encoder, claim, added) = querier.compute("remote read", work).await.ok_or_else(panicked)?;

            count += added?.ok_or_else(|| ApiError::bad_data(format!("exceeded sample limit ({samples_max})")))?;
        }
        log_warnings(&*set);
        encoder.finish_result();
    }
    let message = querier.compute("remote read", move || encoder.finish()).await;
    let bytes = message.ok_or_else(panicked)?;
    claim.set(bytes.len()).map_err(no_room)?;
    Ok(Message { bytes, _claim: claim })
}

fn no_room(error: QueryError) -> ApiError {
    match error {
        QueryError::Select(error) => error.into(),
        _ => ApiError::new(ErrorType::Unavailable, error),
    }
}

fn panicked() -> ApiError {
    ApiError::new(ErrorType::Internal, "reading the samples panicked")
}

fn log_warnings(set: &dyn SeriesSet) {
    for warning in set.warnings() {
        tracing::warn!(warning = warning.text, "a remote read response may be incomplete");
    }
}

/// Encodes the series of a batch. Returns their number of samples, or `None` if it exceeds `room`.
fn encode_batch(
    (encoder, claim): (&mut SamplesEncoder, &mut Claim),
    batch: Vec<Series>,
    range: TimeRange,
    room: usize,
) -> ApiResult<Option<usize>> {
    let mut added = 0;
    let mut buffer = SampleBuffer::default();
    for series in batch {
        buffer.clear();
        series.samples.read(range, &mut buffer)?;
        added += buffer.len();
        if added > room {
            return Ok(None);
        }
        if !buffer.is_empty() {
            encoder.series(&series.labels, &buffer);
        }
        // Claim twice the size: the encoding is copied when its result ends, and again when it is compressed.
        claim.set(2 * encoder.held_bytes()).map_err(no_room)?;
    }
    Ok(Some(added))
}

// --- Frames -----------------------------------------------------------------------------------------------------------

/// Produces the frames of a streamed response, one piece at a time.
struct Frames {
    querier: Arc<Querier>,
    select: Arc<dyn Select>,
    requests: std::iter::Enumerate<vec::IntoIter<SelectRequest>>,
    current: Option<Current>,
}

/// The query whose series are being sent.
struct Current {
    query: usize,
    range: TimeRange,
    set: Box<dyn SeriesSet>,
    batch: vec::IntoIter<Series>,
}

fn streamed(querier: &Arc<Querier>, first: Option<Vec<u8>>, mut frames: Frames, permit: Permit) -> Response {
    let body = match first {
        None => Body::empty(),
        Some(first) => stream::body(querier, async move |pieces| {
            let _permit = permit;
            let mut piece = Some(first);
            while let Some(bytes) = piece {
                pieces.send(bytes).await?;
                piece = frames.next().await.map_err(|error| Aborted::Failed(error.fault.text))?;
            }
            Ok(())
        }),
    };
    let mut response = body.into_response();
    let value = HeaderValue::from_static(STREAMED_MEDIA_TYPE);
    response.headers_mut().insert(header::CONTENT_TYPE, value);
    response
}

impl Frames {
    /// Returns the next frames, about `PIECE_BYTES` in total; `None` at the end.
    async fn next(&mut self) -> ApiResult<Option<Vec<u8>>> {
        loop {
            let Some(mut current) = self.next_batch().await? else {
                return Ok(None);
            };
            let frame_bytes_max = self.querier.settings.remote_read_frame_bytes_max;
            let work = move || {
                let piece = write_frames(&mut current, frame_bytes_max);
                (current, piece)
            };
            let done = self.querier.compute("remote read", work).await;
            let (current, piece) = done.ok_or_else(panicked)?;
            self.current = Some(current);
            let piece = piece?;
            if !piece.is_empty() {
                return Ok(Some(piece));
            }
        }
    }

    /// Returns the current query with a batch of series loaded, moving on to the next query if needed.
    async fn next_batch(&mut self) -> ApiResult<Option<Current>> {
        loop {
            if let Some(mut current) = self.current.take() {
                if current.batch.len() > 0 {
                    return Ok(Some(current));
                }
                if let Some(batch) = current.set.next().await {
                    current.batch = batch?.into_iter();
                    return Ok(Some(current));
                }
                log_warnings(&*current.set);
            }
            let Some((query, request)) = self.requests.next() else {
                return Ok(None);
            };
            let range = request.range;
            self.current = Some(Current {
                query,
                range,
                set: self.select.select(request).await?,
                batch: Vec::new().into_iter(),
            });
        }
    }
}

/// Encodes the next series of the batch as frames, until they fill a piece.
fn write_frames(current: &mut Current, frame_bytes_max: usize) -> Result<Vec<u8>, SelectError> {
    let mut piece = Vec::new();
    let mut buffer = SampleBuffer::default();
    for series in current.batch.by_ref() {
        let chunks = chunks_of(&series, current.range, &mut buffer)?;
        let room = frame_room(&series.labels, frame_bytes_max);
        let mut rest = &chunks[..];
        while !rest.is_empty() {
            // The chunk that reaches the size limit is the last of its frame.
            let mut bytes = 0;
            let fits = rest.iter().take_while(|chunk| {
                let fits = bytes < room;
                bytes += chunk.data.len() + 24;
                fits
            });
            let count = fits.count().max(1);
            encode_frame(&mut piece, current.query, &series.labels, &rest[..count]);
            rest = &rest[count..];
        }
        if piece.len() >= PIECE_BYTES {
            break;
        }
    }
    Ok(piece)
}

/// Returns the stored chunks if every client can read them: they use the three original encodings and do not overlap.
/// Otherwise re-encodes the samples.
fn chunks_of(series: &Series, range: TimeRange, buffer: &mut SampleBuffer) -> Result<Vec<Chunk>, SelectError> {
    let mut chunks = series.samples.chunks()?;
    chunks.retain(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
    let old = chunks
        .iter()
        .all(|chunk| (ENCODING_XOR..=ENCODING_FLOAT_HISTOGRAM).contains(&chunk.encoding));
    let apart = chunks.windows(2).all(|pair| pair[0].max_time < pair[1].min_time);
    if old && apart {
        return Ok(chunks);
    }
    buffer.clear();
    series.samples.read(range, buffer)?;
    Ok(encode_samples(buffer))
}
