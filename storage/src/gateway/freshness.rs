//! Tracks the age of the last bucket listing. Judging by age, not by errors, also covers a listing that hangs.

use futures::future::select;
use model::env::Clock;
use std::{
    pin::pin,
    sync::atomic::{AtomicBool, Ordering},
    time::Duration,
};
use tokio::sync::watch;
use tracing_mutex::parkinglot::Mutex;

/// Number of sync intervals that may pass without a successful bucket listing before responses get a warning.
const PERIODS_MAX: u32 = 3;

/// Extra time allowed on top of `PERIODS_MAX` sync periods, so that a short sync interval tolerates a busy machine.
const GRACE: Duration = Duration::from_secs(5);

/// How long after startup, or after the manifest was loaded, queries wait for the first listing.
const STARTUP_WAIT: Duration = Duration::from_secs(2);

/// Tracks how long ago the bucket's blocks were last listed. All times come from the monotonic clock.
#[derive(Default)]
pub(super) struct Freshness {
    /// When the wait for the first listing began, and the sync interval. If this is `None`, the block list is never
    /// reported as stale.
    schedule: Mutex<Option<(Duration, Duration)>>,
    /// When the last successful listing ended, and how long it took.
    listing: Mutex<Option<(Duration, Duration)>>,
    has_state: AtomicBool,
    /// Whether the first listing has been published or has failed.
    is_settled: watch::Sender<bool>,
    /// Whether the last listing failed.
    has_failed: AtomicBool,
}

impl Freshness {
    pub(super) fn expect_every(&self, interval: Duration, now: Duration) {
        *self.schedule.lock() = Some((now, interval));
    }

    pub(super) fn interval(&self) -> Option<Duration> {
        self.schedule.lock().map(|(_, interval)| interval)
    }

    /// Records a successful listing, by this process or by the one whose index it follows.
    pub(super) fn listed(&self, started: Duration, now: Duration) {
        *self.listing.lock() = Some((now, now.saturating_sub(started)));
        self.has_failed.store(false, Ordering::Relaxed);
    }

    /// Records a failed listing.
    pub(super) fn failed(&self) {
        self.has_failed.store(true, Ordering::Relaxed);
    }

    /// Whether a sync has published a block list.
    pub(super) fn has_state(&self) -> bool {
        self.has_state.load(Ordering::Relaxed)
    }

    pub(super) fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Records that a sync has published a block list, so queries stop waiting for the first sync. A list that did not
    /// come from a bucket listing gets a separate warning.
    pub(super) fn installed(&self) {
        self.has_state.store(true, Ordering::Relaxed);
        self.is_settled.send_replace(true);
    }

    /// Records that the manifest's block list has been published. The process now reports ready, but its responses are
    /// incomplete until the listing that follows, so queries wait a moment for that.
    pub(super) fn installed_manifest(&self, now: Duration) {
        self.has_state.store(true, Ordering::Relaxed);
        if let Some((started, _)) = &mut *self.schedule.lock() {
            *started = now;
        }
    }

    /// Like [`Self::warning`], but first gives the initial sync a moment to finish.
    pub(super) async fn check(&self, clock: &dyn Clock) -> Option<String> {
        let (started, _) = (*self.schedule.lock())?;
        if !*self.is_settled.borrow() {
            let timeout = clock.sleep((started + STARTUP_WAIT).saturating_sub(clock.monotonic()));
            let mut is_settled = self.is_settled.subscribe();
            let installed = async { is_settled.wait_for(|is_settled| *is_settled).await.is_ok() };
            select(pin!(installed), timeout).await;
        }
        self.warning(clock.monotonic())
    }

    /// Returns a warning if the first sync has not finished or the last listing is overdue.
    pub(super) fn warning(&self, now: Duration) -> Option<String> {
        let (_, interval) = (*self.schedule.lock())?;
        if !self.has_state.load(Ordering::Relaxed) {
            return Some("the first listing of the bucket has not finished; its blocks are missing".to_owned());
        }
        let (ended, took) = (*self.listing.lock())?;
        let period = interval.saturating_add(took);
        let limit = period.saturating_mul(PERIODS_MAX).saturating_add(GRACE);
        (now.saturating_sub(ended) > limit).then(|| {
            let seconds = limit.as_secs();
            format!("the bucket has not been listed for over {seconds} s; blocks uploaded since may be missing")
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use model::env::testing::{Sleep, TestClock};

    #[test]
    fn query_waits_for_the_listing_that_follows_the_manifest() {
        let (freshness, clock) = (Freshness::default(), TestClock::with(0, Sleep::Forever));
        freshness.expect_every(Duration::from_secs(60), clock.monotonic());
        freshness.installed_manifest(clock.monotonic());
        let mut check = pin!(freshness.check(&*clock));
        assert_eq!(check.as_mut().now_or_never(), None);
        freshness.installed();
        assert_eq!(check.now_or_never(), Some(None));
    }

    #[test]
    fn listing_is_reported_as_stale_after_three_sync_periods_plus_the_grace_time() {
        let at = Duration::from_secs;
        let freshness = Freshness::default();
        freshness.expect_every(at(60), at(0));
        assert!(freshness.warning(at(1)).unwrap().contains("first listing"));
        freshness.listed(at(0), at(10));
        freshness.installed();
        assert_eq!(freshness.warning(at(225)), None);
        assert!(freshness.warning(at(226)).unwrap().contains("over 215 s"));
        freshness.listed(at(300), at(300));
        assert_eq!(freshness.warning(at(301)), None);
    }
}
