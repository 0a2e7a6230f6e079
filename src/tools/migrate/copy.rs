//! Writes the source's samples by remote write, while the next window is being read. Repeating a write changes nothing.

use super::{
    checkpoint::Checkpoint,
    endpoint::{Endpoint, Failure, Kind, protobuf},
    reader::Reader,
    requests::{REQUEST_SIZE, encode},
    spool::Spool,
    windows::{Progress, Windows},
};
use crate::ops::banner::say;
use anyhow::{Context as _, Result, anyhow};
use bytes::Bytes;
use futures::{SinkExt as _, StreamExt as _, channel::mpsc, executor::block_on};
use model::{
    env::Env,
    error::{ErrorKind, Fault},
    time::{Moment, TimeRange},
};
use proto::{compression::snappy, remote_write::encode::V2Encoder};
use reqwest::StatusCode;
use std::{pin::pin, sync::Arc, time::Duration};

const WRITE_PATH: &str = "/api/v1/write";
const MEDIA_TYPE: &str = "application/x-protobuf;proto=io.prometheus.write.v2.Request";
const WRITE_TIMEOUT: Duration = Duration::from_secs(60);

/// How many rejections are printed.
const SHOWN_MAX: u64 = 5;

/// Sends an empty write, so that a wrong address or credential shows at once.
pub(super) async fn check(endpoint: &Endpoint<'_>) -> Result<(), Failure> {
    let body = Bytes::from(snappy(&V2Encoder::default().finish()));
    endpoint.probing(async || send(endpoint, body.clone()).await).await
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
        env: source.endpoint.env,
        target,
        request_size: REQUEST_SIZE,
        rejected: 0,
        conflicts: 0,
    };
    let read = async |window| {
        let spool = source.read(window).await?;
        let bytes = spool.bytes;
        Ok((Arc::new(spool), bytes))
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
            "failed: up to {}, the source has only downsampled data; `tools bucket replicate` copies that, and --start \
             leaves it out",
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
    Ok(writer.rejected == 0 && unreadable.is_none() && downsampled.is_none() && samples > 0)
}

struct Writer<'a> {
    env: &'a Env,
    target: Option<(&'a Endpoint<'a>, usize)>,
    request_size: usize,
    /// The requests of which samples were rejected.
    rejected: u64,
    /// The requests that were stored except where their series had a value already.
    conflicts: u64,
}

impl Writer<'_> {
    /// Writes a window, and returns the number of its samples.
    async fn write(&mut self, spool: &Arc<Spool>) -> Result<u64> {
        loop {
            match self.try_write(spool).await {
                Err(failure) if failure.kind == Kind::TooLarge && self.request_size > 1 => self.request_size /= 2,
                outcome => return Ok(outcome?),
            }
        }
    }

    /// Sends the requests that another thread encodes meanwhile.
    async fn try_write(&mut self, spool: &Arc<Spool>) -> Result<u64, Failure> {
        let ((mut bodies, ready), spool, size) = (mpsc::channel(0), Arc::clone(spool), self.request_size);
        let (env, target) = (self.env, self.target);
        let encoding = async {
            let work = move || encode(&spool, size, |body| Ok(block_on(bodies.send(body))?));
            let count = env.spawn.run_blocking("migrate", work).await;
            (count.context("the encoder has stopped").flatten()).map_err(|error| Kind::Fatal.of(error))
        };
        let sending = async {
            let request = async |body: Bytes| match target {
                Some((endpoint, _)) => endpoint.retrying(async || send(endpoint, body.clone()).await).await,
                None => Ok(()),
            };
            let concurrency = target.map_or(1, |(_, concurrency)| concurrency);
            let mut outcomes = pin!(ready.map(&request).buffer_unordered(concurrency));
            while let Some(outcome) = outcomes.next().await {
                self.judge(outcome)?;
            }
            Ok(())
        };
        futures::try_join!(sending, encoding).map(|((), count)| count)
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
        match error.downcast_ref::<Fault>().map(|fault| fault.kind) {
            Some(ErrorKind::TooLargeForTenant) => return Err(Kind::TooLarge.of(error)),
            Some(ErrorKind::Conflict) => self.conflicts += 1,
            _ => {
                self.rejected += 1;
                if self.rejected <= SHOWN_MAX {
                    tracing::error!("{error}");
                }
            }
        }
        Ok(())
    }
}
