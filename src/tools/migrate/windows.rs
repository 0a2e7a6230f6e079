//! Divides a time range into windows whose length follows the data, and shows the progress through them.

use super::{
    download::{DAY_MS, WINDOW_BYTES_MAX, WINDOW_MS_MIN},
    endpoint::{Endpoint, Failure, Kind},
};
use crate::ops::banner::say;
use anyhow::{Context as _, Result};
use model::{
    env::Env,
    time::{BLOCK_RANGE_MS, Moment, TimeRange, Timestamp},
};
use std::time::Duration;

/// Windows grow while their chunks are smaller than this.
const SMALL_BYTES: usize = WINDOW_BYTES_MAX / 16;

/// How many windows keep their length after a failure, which may have been due to a limit of the server.
const WINDOWS_AFTER_FAILURE: u32 = 4;

/// The shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// The windows of a time range, oldest first. None crosses midnight in UTC.
pub(super) struct Windows {
    rest: TimeRange,
    length: i64,
    /// How many more windows keep this length.
    steady: u32,
}

impl Windows {
    pub(super) fn new(rest: TimeRange) -> Self {
        Self {
            rest,
            length: BLOCK_RANGE_MS,
            steady: 0,
        }
    }

    /// Calls `read` for the next window, and for shorter ones while that fails. `read` returns its result and the size
    /// of the chunks that it read.
    pub(super) async fn next<T>(
        &mut self,
        endpoint: &Endpoint<'_>,
        read: impl AsyncFn(TimeRange) -> Result<(T, usize), Failure>,
    ) -> Result<Option<T>> {
        if self.rest.is_empty() {
            return Ok(None);
        }
        let start = self.rest.min;
        let last = self.rest.max.min((start.div_euclid(DAY_MS) + 1) * DAY_MS - 1);
        let attempt = async || loop {
            let window = TimeRange::new(start, last.min(start + self.length - 1));
            let length = window.max - window.min + 1;
            match read(window).await {
                Err(failure) if failure.kind != Kind::Fatal && length > WINDOW_MS_MIN => {
                    (self.length, self.steady) = ((length / 4).max(WINDOW_MS_MIN), WINDOWS_AFTER_FAILURE);
                    if failure.kind.is_temporary() {
                        return Err(failure);
                    }
                }
                outcome => return outcome.map(|outcome| (window, outcome)),
            }
        };
        let outcome = endpoint.retrying(attempt).await.map_err(anyhow::Error::from);
        let (window, (found, bytes)) =
            outcome.with_context(|| format!("read from {}; the same command resumes", Moment(start)))?;
        self.rest.min = window.max + 1;
        match self.steady.checked_sub(1) {
            Some(steady) => self.steady = steady,
            None if bytes < SMALL_BYTES => self.length = (self.length * 2).min(DAY_MS),
            None => {}
        }
        Ok(Some(found))
    }
}

pub(super) struct Progress<'a> {
    env: &'a Env,
    activity: &'static str,
    range: TimeRange,
    /// When this run began, and where.
    began: (Duration, Timestamp),
    shown_at: Duration,
}

impl<'a> Progress<'a> {
    pub(super) fn new(env: &'a Env, activity: &'static str, range: TimeRange, start: Timestamp) -> Self {
        let now = env.clock.monotonic();
        Self {
            env,
            activity,
            range,
            began: (now, start),
            shown_at: now,
        }
    }

    /// Prints a line now and then. All `samples` up to the time `done` are done.
    pub(super) fn show(&mut self, done: Timestamp, samples: u64) {
        let now = self.env.clock.monotonic();
        if now < self.shown_at + PROGRESS_INTERVAL {
            return;
        }
        self.shown_at = now;
        let (range, (began, start)) = (self.range, self.began);
        let left = (now - began).as_secs_f64() * (range.max - done) as f64 / (done + 1 - start) as f64;
        say(format_args!(
            "{}: {}% done, up to {}, {samples} samples, about {:#} left",
            self.activity,
            100 * (done + 1 - range.min) / (range.max + 1 - range.min),
            Moment(done),
            jiff::SignedDuration::from_secs(left as i64)
        ));
    }
}
