//! The record of one process, and how reads get into it.

use super::{
    reads::{Reader, Walk, for_each_key, is_on_name},
    record::{LabelSet, Record, Run, Use},
};
use crate::tenants::TenantSet;
use model::{
    env::Env,
    matcher::Matcher,
    memory::{Charge, Consumer},
    tenant::Tenant,
};
use parking_lot::{Mutex, MutexGuard};
use promql::{
    ast::Expr,
    engine::{Query, Times},
};
use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tokio::sync::Notify;

/// The settings of a [`Tracker`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct UsageSettings {
    /// Whether reads go unrecorded. The process then only tells the others that their records are incomplete.
    pub is_off: bool,
    /// The file that keeps the record.
    pub file: Option<PathBuf>,
    /// The label by which costs are split.
    pub cost_label: Option<String>,
    /// The labels that this process adds to all series that it reads.
    pub added_labels: Vec<String>,
}

/// Records which metrics are read through this process, and holds a copy of what the others have recorded.
pub struct Tracker {
    pub(super) env: Env,
    pub(super) settings: UsageSettings,
    /// The ID of this process in [`Record::runs`].
    pub(super) run: u64,
    record: Mutex<Record>,
    bytes_max: usize,
    charge: Charge,
    pub(super) has_ended: AtomicBool,
    /// Notified when the record has gained more than later times.
    pub(super) unsaved: Notify,
    pub(super) unshared: Notify,
    /// Held while the file is written.
    pub(super) saving: Mutex<()>,
    /// The runs that have received all that this process has sent. Held while sending.
    pub(super) informed: tokio::sync::Mutex<BTreeSet<u64>>,
}

impl Tracker {
    pub(super) fn new(env: Env, settings: UsageSettings) -> Self {
        let mut record = Record::default();
        record.since = Some(env.clock.now());
        Self {
            settings,
            run: env.rng.next_u64(),
            record: Mutex::new(record),
            bytes_max: (env.memory().limit() / 128).clamp(1 << 20, 32 << 20),
            charge: env.memory().charge(Consumer::Caches),
            has_ended: AtomicBool::new(false),
            unsaved: Notify::new(),
            unshared: Notify::new(),
            saving: Mutex::default(),
            informed: Default::default(),
            env,
        }
    }

    /// Locks the record, after bringing the entry of this process up to date.
    pub(super) fn current(&self) -> MutexGuard<'_, Record> {
        let (until, has_ended) = (self.env.clock.now(), self.has_ended.load(Relaxed));
        let mut record = self.record.lock();
        record.runs.insert(self.run, Run { has_ended, until });
        if self.settings.is_off {
            record.add_gap(until, "a process ran with --usage.tracking=false");
        }
        record
    }

    /// Notes that any metric may have been read up to now. `cause` is a clause for reports.
    pub fn add_gap(&self, cause: &str) {
        self.record.lock().add_gap(self.env.clock.now(), cause);
    }

    pub(super) fn merge(&self, other: &Record) {
        let mut record = self.record.lock();
        if record.merge(other) {
            self.unsaved.notify_one();
        }
        other.tenants.keys().for_each(|id| record.bound(id, self.bytes_max));
        self.charge.set(record.bytes());
    }

    fn add(&self, tenants: &[Tenant], matchers: &[Matcher], used: &Use) {
        for_each_key(matchers, &self.settings.added_labels, |key| {
            let mut record = self.record.lock();
            for tenant in tenants {
                if record.add(tenant.as_str(), key, used, true) {
                    record.bound(tenant.as_str(), self.bytes_max);
                    self.charge.set(record.bytes());
                    self.unsaved.notify_one();
                    self.unshared.notify_one();
                }
            }
        });
    }

    /// Returns the observer of a request, unless tracking is off.
    pub(crate) fn observer(self: &Arc<Self>, tenants: &TenantSet, reader: Reader) -> Option<Observer> {
        (!self.settings.is_off).then(|| Observer {
            tracker: self.clone(),
            tenants: tenants.clone(),
            reader,
        })
    }
}

/// Records the reads of one request.
#[derive(Clone)]
pub(crate) struct Observer {
    tracker: Arc<Tracker>,
    tenants: TenantSet,
    reader: Reader,
}

impl Observer {
    /// Records `query`, whose syntax tree is `expr`.
    pub(crate) fn query(&self, query: &Query, expr: &Expr) {
        let (Times::Instant(start) | Times::Range { start, .. }) = query.times;
        let tenants = self.tenants.sources();
        let mut walk = Walk {
            reader: self.reader,
            now: self.tracker.env.clock.now(),
            visit: &mut |matchers, mut used| {
                // The caller could not see an aggregate that lacks the labels of its selector.
                if let Some(selector) = self.tenants.selector() {
                    used.labels = used
                        .labels
                        .with(selector.matchers().iter().map(|matcher| &matcher.name));
                    used.forms = used.forms.filter(|_| !selector.matchers().iter().any(is_on_name));
                }
                self.tracker.add(&tenants, matchers, &used);
            },
        };
        walk.expr(
            expr,
            &LabelSet::ALL,
            start.saturating_sub(query.lookback_ms.unwrap_or(0)),
        );
    }

    /// Records a read of whole series.
    pub(crate) fn series<'a>(&self, selectors: impl IntoIterator<Item = &'a Vec<Matcher>>) {
        let (tenants, used) = (
            self.tenants.sources(),
            self.reader.in_full(self.tracker.env.clock.now()),
        );
        for matchers in selectors {
            self.tracker.add(&tenants, matchers, &used);
        }
    }
}
