//! Splits a Series response into frames of bounded size, applying the requested shard and limit.

use super::{
    super::{
        aggregate, convert,
        message::{self as wire, SeriesResult},
        series,
    },
    admission::Permit,
    limit_of,
    portable::{EncodeChunks, Reader, portable},
};
use futures::{FutureExt as _, future::Either};
use model::{
    error::Warning,
    label::Labels,
    select::{Chunk, Samples, SelectError, Series, SeriesSet},
    time::TimeRange,
    trace::BucketUsage,
};
use prost::Message as _;
use std::{
    collections::VecDeque,
    panic::AssertUnwindSafe,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    vec,
};
use tonic::{Code, Status};

/// Approximate chunk bytes per frame. Each response holds up to four copies of a frame (chunks, encoded series,
/// message, send buffer), and larger frames are not faster.
const FRAME_BYTES: usize = 128 << 10;

/// Maximum number of series per frame, regardless of the request.
const FRAME_SERIES_MAX: usize = 1024;

/// The requested shard of the series.
pub(super) struct Shard {
    index: u64,
    count: u64,
    by: bool,
    labels: Vec<String>,
}

impl Shard {
    pub(super) fn new(info: Option<&wire::ShardInfo>) -> Result<Option<Self>, Status> {
        let Some(info) = info.filter(|info| info.total_shards > 1) else {
            return Ok(None);
        };
        let index = u64::try_from(info.shard_index).ok();
        let count = info.total_shards.unsigned_abs();
        let Some(index) = index.filter(|index| *index < count) else {
            let text = format!("shard {} of {count} does not exist", info.shard_index);
            return Err(Status::invalid_argument(text));
        };
        Ok(Some(Self {
            index,
            count,
            by: info.by,
            labels: info.labels.clone(),
        }))
    }

    fn contains(&self, labels: &Labels) -> bool {
        let counted = labels.filtered(|name| self.labels.iter().any(|label| label == name) == self.by);
        counted.stable_hash() % self.count == self.index
    }
}

/// Produces the frames of a response one at a time.
pub(super) struct Frames {
    /// The source of the remaining series; `None` once it is exhausted.
    set: Option<Box<dyn SeriesSet>>,
    batch: vec::IntoIter<Series>,
    /// The unsent parts of the current series, which is split if its chunks do not fit in one frame.
    parts: VecDeque<(Labels, Vec<Chunk>)>,
    range: TimeRange,
    labels_only: bool,
    /// The encoder for chunks that the caller could misread, and the kind of caller. If `None`, all chunks are sent as
    /// stored.
    encode: Option<(EncodeChunks, Reader)>,
    /// Which aggregates of downsampled chunks to send.
    aggregates: Vec<i32>,
    shard: Option<Shard>,
    /// Number of series that may still be sent before the request's limit is reached.
    left: usize,
    frame_series: usize,
    strategy: i32,
    warnings: vec::IntoIter<Warning>,
    /// Whether the response ends with a frame that lists the queried blocks.
    reports_blocks: bool,
    /// The queried blocks, once they are known.
    blocks: Option<Vec<String>>,
    /// Counters of the object store requests that this call causes. Set only if the response must report them at its
    /// end.
    usage: Option<Arc<BucketUsage>>,
    /// The concurrency slot, held until the response ends.
    _permit: Permit,
}

pub(super) type Step = Result<Option<(wire::SeriesResponse, Frames)>, Status>;

/// Runs `work`, counting its bucket requests in `usage`.
pub(super) fn counted<F: Future>(usage: Option<Arc<BucketUsage>>, work: F) -> impl Future<Output = F::Output> {
    match usage {
        Some(usage) => Either::Left(usage.scope(work)),
        None => Either::Right(work),
    }
}

pub(super) async fn step(mut frames: Frames) -> Step {
    let frame = AssertUnwindSafe(counted(frames.usage.clone(), frames.next()))
        .catch_unwind()
        .await;
    let frame = frame.unwrap_or_else(|_| Err(panicked()))?;
    Ok(frame.map(|frame| (frame, frames)))
}

impl Frames {
    /// Creates the response to `request` from the series of `set` that are in `shard`. With `reports_blocks`, it ends
    /// with the queried blocks.
    pub(super) fn new(
        set: Box<dyn SeriesSet>,
        request: &wire::SeriesRequest,
        shard: Option<Shard>,
        reports_blocks: bool,
        permit: Permit,
        encode: Option<EncodeChunks>,
    ) -> Self {
        let left = match limit_of(request.limit) {
            0 => usize::MAX,
            limit => limit,
        };
        let batch_size = usize::try_from(request.response_batch_size).unwrap_or(0);
        Self {
            set: Some(set),
            batch: Vec::new().into_iter(),
            parts: VecDeque::new(),
            range: TimeRange::new(request.min_time, request.max_time),
            labels_only: request.skip_chunks,
            encode: encode.zip(Some(if request.stored_chunks {
                Reader::Narthex
            } else {
                Reader::Thanos
            })),
            aggregates: request.aggregates.clone(),
            shard,
            left,
            frame_series: batch_size.clamp(1, FRAME_SERIES_MAX),
            strategy: wire::strategy(request.partial_response_strategy, request.partial_response_disabled),
            warnings: Vec::new().into_iter(),
            reports_blocks,
            blocks: None,
            usage: None,
            _permit: permit,
        }
    }

    /// Also sends the block list before the first series, so that the caller can fetch missing blocks from another
    /// source early.
    pub(super) fn with_blocks_first(mut self) -> Self {
        self.blocks = self.set.as_ref().map(|set| set.blocks());
        self
    }

    pub(super) fn with_usage(self, usage: Option<Arc<BucketUsage>>) -> Self {
        Self { usage, ..self }
    }

    async fn next(&mut self) -> Result<Option<wire::SeriesResponse>, Status> {
        let frame = |result, warning_kind| wire::SeriesResponse {
            result: Some(result),
            warning_kind,
        };
        let plain = |result| frame(result, String::new());
        if let Some(blocks) = self.blocks.take_if(|_| self.set.is_some()) {
            return Ok(Some(plain(hints_frame(blocks, None))));
        }
        loop {
            if let Some(result) = self.gather()? {
                return Ok(Some(plain(result)));
            }
            let Some(set) = &mut self.set else {
                let warning = self.warnings.next().map(convert::warning_to_wire);
                let warning = warning.map(|(text, kind)| frame(SeriesResult::Warning(text), kind));
                return Ok(warning.or_else(|| Some(plain(hints_frame(self.blocks.take()?, self.usage.as_deref())))));
            };
            match set.next().await {
                Some(Ok(batch)) if self.left > 0 => self.batch = batch.into_iter(),
                Some(Err(error)) => return Err(convert::status_of(&error)),
                _ => {
                    let mut warnings = set.warnings();
                    check_partial_response(self.strategy, &mut warnings)?;
                    self.warnings = warnings.into_iter();
                    self.blocks = self.reports_blocks.then(|| set.blocks());
                    self.set = None;
                }
            }
        }
    }

    /// Builds a frame from the current batch, or returns `None` if the batch is exhausted.
    fn gather(&mut self) -> Result<Option<SeriesResult>, Status> {
        let mut series = Vec::new();
        let mut bytes = 0;
        while series.len() < self.frame_series && bytes < FRAME_BYTES {
            let Some((labels, chunks)) = self.next_part()? else {
                break;
            };
            let encoded = series::encode(&labels, &chunks);
            bytes += encoded.len();
            series.push(encoded);
        }
        Ok(match series.len() {
            0 => None,
            _ if self.frame_series > 1 => Some(SeriesResult::Batch(wire::SeriesBatch { series })),
            _ => series.pop().map(SeriesResult::Series),
        })
    }

    /// The next series, or the next part of one with many chunks.
    fn next_part(&mut self) -> Result<Option<(Labels, Vec<Chunk>)>, Status> {
        while self.parts.is_empty() {
            if self.left == 0 {
                self.batch = Vec::new().into_iter();
            }
            let Some(series) = self.batch.next() else {
                return Ok(None);
            };
            if self.shard.as_ref().is_some_and(|shard| !shard.contains(&series.labels)) {
                continue;
            }
            self.split(series)?;
        }
        Ok(self.parts.pop_front())
    }

    /// Splits a series into parts that each fit in a frame.
    fn split(&mut self, series: Series) -> Result<(), Status> {
        if self.labels_only {
            self.parts.push_back((series.labels, Vec::new()));
            self.left -= 1;
            return Ok(());
        }
        let mut chunks = wanted(&*series.samples, self.range, self.encode, &self.aggregates)?
            .into_iter()
            .peekable();
        // A series without chunks in the range is not sent and does not count towards the limit.
        self.left -= usize::from(chunks.peek().is_some());
        while chunks.peek().is_some() {
            let mut part: Vec<Chunk> = Vec::new();
            let mut bytes = 0;
            while let Some(chunk) = chunks.next_if(|_| bytes < FRAME_BYTES) {
                bytes += chunk.data.len();
                part.push(chunk);
            }
            self.parts.push_back((series.labels.clone(), part));
        }
        Ok(())
    }
}

/// Returns the chunks to send for a series. Raw chunks must overlap `range`, and are re-encoded if needed. Aggregate
/// chunks are reduced to `aggregates` but not filtered by time, because a selector narrower than their resolution needs
/// the neighbouring windows.
fn wanted(
    samples: &dyn Samples,
    range: TimeRange,
    encode: Option<(EncodeChunks, Reader)>,
    aggregates: &[i32],
) -> Result<Vec<Chunk>, Status> {
    let mut chunks = samples.chunks().map_err(|error| convert::status_of(&error))?;
    let downsampled: Vec<_> = chunks
        .extract_if(.., |chunk| chunk.encoding == aggregate::ENCODING)
        .collect();
    chunks.retain(|chunk| range.overlaps(TimeRange::new(chunk.min_time, chunk.max_time)));
    // If the series also has downsampled chunks, do not re-encode its raw chunks for a Narthex querier, which compares
    // the raw chunks with the downsampled ones.
    if let Some(encode) = encode.filter(|(_, reader)| *reader == Reader::Thanos || downsampled.is_empty()) {
        chunks = portable(chunks, samples, range, encode).map_err(|error| convert::status_of(&error))?;
    }
    if !downsampled.is_empty() {
        for mut chunk in downsampled {
            let truncated = || convert::status_of(&SelectError::corrupt("truncated aggregate chunk"));
            if aggregate::retain(&mut chunk, aggregates).ok_or_else(truncated)? {
                chunks.push(chunk);
            }
        }
        chunks.sort_by_key(|chunk| chunk.min_time);
    }
    Ok(chunks)
}

/// Builds the hints frame with the queried blocks and statistics.
fn hints_frame(blocks: Vec<String>, usage: Option<&BucketUsage>) -> SeriesResult {
    let query_stats = usage
        .map(BucketUsage::totals)
        .map(|(requests, bytes)| wire::QueryStats {
            chunks_fetch_count: requests.cast_signed(),
            data_downloaded_size_sum: bytes.cast_signed(),
            ..wire::QueryStats::default()
        });
    let queried_blocks = blocks.into_iter().map(|id| wire::Block { id }).collect();
    SeriesResult::Hints(wire::Any {
        type_url: wire::RESPONSE_HINTS.to_owned(),
        value: wire::SeriesResponseHints {
            queried_blocks,
            query_stats,
        }
        .encode_to_vec()
        .into(),
    })
}

/// Fails if there are warnings and the request disallows partial responses. The notice that an HA replica stood in for
/// another is no reason to fail, but such a caller would abort on it. So the notice is removed, and logged for every
/// hundredth call.
pub(super) fn check_partial_response(strategy: i32, warnings: &mut Vec<Warning>) -> Result<(), Status> {
    static WITHHELD: AtomicU64 = AtomicU64::new(0);
    if strategy != wire::PartialResponse::Abort as i32 {
        return Ok(());
    }
    if let Some(notice) = warnings.iter().find(|warning| warning.is_substitution())
        && WITHHELD.fetch_add(1, Ordering::Relaxed).is_multiple_of(100)
    {
        tracing::warn!(
            notice = notice.text,
            "a caller that aborts on warnings got a result that may be incomplete, and may cache it"
        );
    }
    warnings.retain(|warning| !warning.is_substitution());
    let abort = |warning: &Warning| convert::status_with_kind(Code::Aborted, &warning.clone().into_fault());
    warnings.first().map(abort).map_or(Ok(()), Err)
}

/// Returns the status for a panic, which fails only its own call.
pub(super) fn panicked() -> Status {
    Status::internal("cannot build the response; see the server log")
}
