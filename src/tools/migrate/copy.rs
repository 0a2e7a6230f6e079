//! Writes the source's samples by remote write, while the next window is being read. Repeating a write changes nothing.

use super::{
    checkpoint::Checkpoint,
    endpoint::{Endpoint, Failure, Kind, protobuf},
    reader::Reader,
    spool::Spool,
    windows::{Progress, Windows},
};
use crate::ops::banner::say;
use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use futures::{StreamExt as _, stream::FuturesUnordered};
use model::{
    error::compat::{WriteCause, has_only_conflicts},
    sample::{FloatSample, SampleBuffer},
    time::{Moment, TimeRange},
};
use proto::{
    compression::snappy,
    remote_write::encode::{Points, V2Encoder},
};
use reqwest::StatusCode;
use std::time::Duration;
use storage::chunk::decode_run;

const WRITE_PATH: &str = "/api/v1/write";
const MEDIA_TYPE: &str = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// The size of a request in floats, unless the server wants smaller ones. A histogram and a label count as several.
const REQUEST_SIZE: usize = 50_000;
const HISTOGRAM_SIZE: usize = 32;
const LABEL_SIZE: usize = 2;

/// How many rejections are printed.
const SHOWN_MAX: u64 = 5;

/// Sends an empty write, so that a wrong address or credential shows at once.
pub(super) async fn check(endpoint: &Endpoint<'_>) -> Result<(), Failure> {
    send(endpoint, snappy(&V2Encoder::default().finish()).into()).await
}

async fn send(endpoint: &Endpoint<'_>, body: Bytes) -> Result<(), Failure> {
    let response = endpoint.post(WRITE_PATH, |request| {
        protobuf(request, MEDIA_TYPE, body)
            .header("x-narthex-tenant-bound", "true")
            .header("x-narthex-low-priority", "true")
            .timeout(WRITE_TIMEOUT)
    });
    match response.await?.status() {
        StatusCode::NO_CONTENT => Ok(()),
        status => Err(Kind::Fatal.of(anyhow!(
            "{} answered {status} instead of 204",
            endpoint.shown(WRITE_PATH)
        ))),
    }
}

/// Copies `range` to an endpoint with some concurrency, or only counts its samples. Returns whether all were stored.
pub(super) async fn copy(
    source: &Reader<'_>,
    target: Option<(&Endpoint<'_>, usize)>,
    range: TimeRange,
    checkpoint: &mut Checkpoint<'_>,
) -> Result<bool> {
    let (done, mut samples) = checkpoint.state.copied.unwrap_or((range.min - 1, 0));
    let mut windows = Windows::new(TimeRange::new(done + 1, range.max));
    let mut progress = Progress::new(source.endpoint.env, "copying", range, done + 1);
    let mut writer = Writer {
        target,
        request_size: REQUEST_SIZE,
        rejected: 0,
        conflicts: 0,
    };
    let read = async |window| {
        let spool = source.read(window).await?;
        let bytes = spool.bytes;
        Ok((spool, bytes))
    };
    let (mut next, mut surplus, mut downsampled) = (windows.next(&source.endpoint, &read).await?, 0, None);
    let mut unreadable = None;
    while let Some(spool) = next {
        unreadable = unreadable.or(spool.unreadable.clone());
        let write = async {
            let written = writer.write(&spool).await;
            samples +=
                written.with_context(|| format!("write from {}; the same command resumes", Moment(spool.range.min)))?;
            if writer.rejected > 0 || unreadable.is_some() {
                checkpoint.freeze();
            }
            checkpoint.state.copied = Some((spool.range.max, samples));
            checkpoint.save();
            progress.show(spool.range.max, samples);
            anyhow::Ok(())
        };
        ((), next) = futures::try_join!(write, windows.next(&source.endpoint, &read))?;
        surplus += spool.surplus;
        downsampled = downsampled.max(spool.downsampled.iter().map(|span| span.max).max());
    }
    say(format_args!(
        "{} {samples} samples",
        target.map_or("would copy", |_| "sent")
    ));
    if let Some(end) = downsampled {
        say(format_args!(
            "not copied: times up to {}, of which the source has only downsampled data",
            Moment(end)
        ));
    }
    if surplus > 0 {
        say(format_args!(
            "not copied: {surplus} values at a time for which their series has a greater one"
        ));
    }
    if writer.conflicts > 0 {
        say(format_args!(
            "Narthex has kept its own values where {} requests had others",
            writer.conflicts
        ));
    }
    if writer.rejected > 0 {
        say(format_args!(
            "failed: Narthex has rejected samples of {} requests",
            writer.rejected
        ));
    }
    if let Some(line) = &unreadable {
        say(format_args!(
            "failed: series that cannot be read were not copied, such as {line}"
        ));
    }
    if samples == 0 {
        say("failed: the source has no samples; check --from, --tenant, --match and the time range");
    }
    Ok(writer.rejected == 0 && unreadable.is_none() && samples > 0)
}

struct Writer<'a> {
    target: Option<(&'a Endpoint<'a>, usize)>,
    request_size: usize,
    /// The requests of which samples were rejected.
    rejected: u64,
    /// The requests that were stored except where their series had a value already.
    conflicts: u64,
}

impl Writer<'_> {
    /// Writes a window, and returns the number of its samples.
    async fn write(&mut self, spool: &Spool) -> Result<u64> {
        loop {
            match self.try_write(spool).await {
                Err(failure) if failure.kind == Kind::TooLarge && self.request_size > 1 => self.request_size /= 2,
                outcome => return Ok(outcome?),
            }
        }
    }

    async fn try_write(&mut self, spool: &Spool) -> Result<u64, Failure> {
        let (mut encoder, mut size, mut count) = (V2Encoder::default(), 0, 0);
        let (mut samples, mut floats, mut sending) = (SampleBuffer::default(), Vec::new(), FuturesUnordered::new());
        let start = |endpoint, message: Vec<u8>| async move {
            let body = Bytes::from(snappy(&message));
            Endpoint::retrying(endpoint, async || send(endpoint, body.clone()).await).await
        };
        for hash in spool.hashes() {
            for (labels, chunks) in spool.group(hash).map_err(|error| Kind::Fatal.of(error))? {
                samples.clear();
                decode_run(
                    chunks.iter().map(|chunk| (chunk.encoding, &*chunk.data)),
                    spool.range,
                    &mut samples,
                )
                .map_err(|error| Kind::Fatal.of(anyhow!("a chunk of {labels}: {error}")))?;
                count += samples.len() as u64;
                let Some((endpoint, concurrency)) = self.target else {
                    continue;
                };
                floats.clear();
                floats.extend(samples.timestamps.iter().enumerate().map(|(index, at)| FloatSample {
                    at: *at,
                    value: samples.values[index],
                    start: samples.starts.get(index).copied().unwrap_or(0),
                }));
                let of_floats = floats.chunks(self.request_size).map(|floats| Points {
                    floats,
                    ..Points::default()
                });
                let of_histograms =
                    (samples.histograms.chunks(self.request_size.div_ceil(HISTOGRAM_SIZE))).map(|histograms| Points {
                        histograms,
                        ..Points::default()
                    });
                for points in of_floats.chain(of_histograms) {
                    let added =
                        points.floats.len() + points.histograms.len() * HISTOGRAM_SIZE + labels.len() * LABEL_SIZE;
                    if size > 0 && size + added > self.request_size {
                        while sending.len() >= concurrency
                            && let Some(outcome) = sending.next().await
                        {
                            self.judge(outcome)?;
                        }
                        sending.push(start(endpoint, encoder.finish()));
                        size = 0;
                    }
                    encoder.series(labels.iter(), points, None);
                    size += added;
                }
            }
        }
        if let Some((endpoint, _)) = self.target.filter(|_| size > 0) {
            sending.push(start(endpoint, encoder.finish()));
        }
        while let Some(outcome) = sending.next().await {
            self.judge(outcome)?;
        }
        Ok(count)
    }

    /// Counts a request that was stored in part.
    fn judge(&mut self, outcome: Result<(), Failure>) -> Result<(), Failure> {
        let error = match outcome {
            Err(Failure {
                kind: Kind::Refused,
                error,
            }) => error,
            outcome => return outcome,
        };
        let message = error.to_string();
        if WriteCause::ExceedsTenantLimit.is_in(&message) {
            return Err(Kind::TooLarge.of(error));
        } else if has_only_conflicts(&message) {
            self.conflicts += 1;
        } else {
            self.rejected += 1;
            if self.rejected <= SHOWN_MAX {
                tracing::error!("{message}");
            }
        }
        Ok(())
    }
}
