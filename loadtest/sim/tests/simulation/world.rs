//! The state that all hosts of a run share: time, random numbers, and the trace.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    fmt::Display,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    ops::Range,
    time::Duration,
};

/// Wall clocks run this much faster than timers, so that a run covers several block ranges.
pub(crate) const WALL_SPEED: i64 = 60;

pub(crate) const MINUTE: i64 = 60_000;

/// The simulated wall time at the start of a run: 40 minutes before the end of a block range.
pub(crate) const EPOCH: i64 = 1_800_000_000_000 - 40 * MINUTE;

thread_local! {
    static ELAPSED: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static RANDOM: Cell<u64> = const { Cell::new(0) };
    static DIGEST: RefCell<DefaultHasher> = RefCell::default();
    static COUNTERS: RefCell<BTreeMap<&'static str, u64>> = const { RefCell::new(BTreeMap::new()) };
}

pub(crate) fn seed(seed: u64) {
    RANDOM.set(seed);
}

pub(crate) fn set_elapsed(elapsed: Duration) {
    ELAPSED.set(elapsed);
}

/// Simulated time since the start.
pub(crate) fn elapsed() -> Duration {
    ELAPSED.get()
}

/// Returns the simulated wall time in milliseconds, without any machine's clock skew.
pub(crate) fn now() -> i64 {
    EPOCH + elapsed().as_millis() as i64 * WALL_SPEED
}

/// Returns the next number of a SplitMix64 generator.
pub(crate) fn next(state: &Cell<u64>) -> u64 {
    state.set(state.get().wrapping_add(0x9e37_79b9_7f4a_7c15));
    let mixed = (state.get() ^ (state.get() >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

pub(crate) fn random() -> u64 {
    RANDOM.with(next)
}

pub(crate) fn between(range: Range<u64>) -> u64 {
    range.start + random() % (range.end - range.start)
}

pub(crate) fn percent(chance: u64) -> bool {
    between(0..100) < chance
}

pub(crate) fn pick<T: Clone>(items: &[T]) -> T {
    items[between(0..items.len() as u64) as usize].clone()
}

pub(crate) async fn sleep_ms(range: Range<u64>) {
    tokio::time::sleep(Duration::from_millis(between(range))).await;
}

/// Logs and counts an event, and adds it to the digest that identifies the run.
pub(crate) fn trace(kind: &'static str, detail: impl Display) {
    let detail = detail.to_string();
    DIGEST.with_borrow_mut(|digest| (elapsed(), kind, &detail).hash(digest));
    add(kind, 1);
    tracing::info!(target: "sim", "{kind} {detail}");
}

pub(crate) fn add(kind: &'static str, count: u64) {
    COUNTERS.with_borrow_mut(|counters| *counters.entry(kind).or_default() += count);
}

/// How many events of a kind were traced.
pub(crate) fn count(kind: &str) -> u64 {
    COUNTERS.with_borrow(|counters| counters.get(kind).copied().unwrap_or(0))
}

pub(crate) fn report() -> String {
    let digest = DIGEST.with_borrow(DefaultHasher::finish);
    let counters = COUNTERS.take().into_iter();
    counters.fold(format!("{digest:016x}"), |line, (kind, count)| {
        format!("{line} {kind}={count}")
    })
}
