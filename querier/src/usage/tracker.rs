//! The record of one process, and how reads get into it.

use super::{
    reads::{Reader, Walk, for_each_key, is_on_name, narrows_names},
    record::{LabelSet, Record, Run, TENANT_BYTES_MAX, Use},
};
use crate::tenants::TenantSet;
use model::{
    env::Env,
    label::METRIC_NAME,
    matcher::Matcher,
    memory::{Charge, Consumer},
    tenant::Tenant,
};
use promql::{
    ast::Expr,
    engine::{Query, Times},
};
use std::{
    collections::BTreeSet,
    path::PathBuf,
    sync::{
        Arc, OnceLock,
        atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering::Relaxed},
    },
};
use storage::{bucket::ObjectStore, compact::Retention};
use tokio::sync::Notify;
use tracing_mutex::parkinglot::{Mutex, MutexGuard};
use xxhash_rust::xxh3::xxh3_64;

/// The number of counters among which the selectors of credentials are hashed.
const SELECTOR_COUNTERS: usize = 1024;

/// The settings of a [`Tracker`].
#[derive(Debug, Clone, Default)]
pub struct UsageSettings {
    /// Whether reads go unrecorded. The process then only tells the others that their records are incomplete.
    pub is_off: bool,
    /// The file that keeps the record.
    pub file: Option<PathBuf>,
    /// The label by which costs are split.
    pub cost_label: Option<String>,
    /// The labels that this process adds to all series that it reads.
    pub added_labels: Vec<String>,
    /// The retention that this process knows of.
    pub retention: Retention,
    /// The label by which this process takes the tenant from a written series.
    pub tenant_label: Option<String>,
    /// Whether this process must not write to its bucket.
    pub is_read_only: bool,
}

/// Records which metrics are read through this process, and holds a copy of what the others have recorded.
pub struct Tracker {
    pub(super) env: Env,
    pub(super) settings: UsageSettings,
    /// The ID of this process in [`Record::runs`].
    pub(super) run: u64,
    record: Mutex<Record>,
    bytes_max: usize,
    /// The bytes that the callers with each selector have added to the record.
    added_by_selector: Vec<AtomicUsize>,
    charge: Charge,
    pub(super) has_ended: AtomicBool,
    /// Notified when the record has gained more than later times.
    pub(super) unsaved: Notify,
    pub(super) unshared: Notify,
    pub(super) unpublished: Notify,
    /// The bucket that other processes may read too.
    pub(super) bucket: OnceLock<Arc<dyn ObjectStore>>,
    /// Whether a read, served by this process or reported by a querier, is not yet in this process's object in the
    /// bucket.
    pub(super) has_read: AtomicBool,
    /// The hash (`outline`) of the record that this process last wrote to the bucket.
    pub(super) published: AtomicU64,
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
            added_by_selector: (0..SELECTOR_COUNTERS).map(|_| AtomicUsize::new(0)).collect(),
            charge: env.memory().charge(Consumer::Caches),
            has_ended: AtomicBool::new(false),
            unsaved: Notify::new(),
            unshared: Notify::new(),
            unpublished: Notify::new(),
            bucket: OnceLock::new(),
            has_read: AtomicBool::new(false),
            published: AtomicU64::new(0),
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
        if let Some(label) = &self.settings.tenant_label {
            record.tenant_label = Some((until, label.clone()));
        }
        if self.settings.is_off {
            record.add_gap(until, "a process ran with --usage.tracking=false");
        }
        record
    }

    /// Notes that any metric may have been read up to now. `cause` is a clause for reports.
    pub fn add_gap(&self, cause: &str) {
        self.record.lock().add_gap(self.env.clock.now(), cause);
    }

    /// Merges `other` into the record. Returns whether that changed more than timestamps.
    pub(super) fn merge(&self, other: &Record) -> bool {
        let mut record = self.record.lock();
        let is_new = record.merge(other);
        if is_new {
            self.unsaved.notify_one();
        }
        other.tenants.keys().for_each(|id| record.bound(id, self.bytes_max));
        self.charge.set(record.bytes());
        is_new
    }

    /// Records a read by a caller who is limited to the series that match `scope`.
    fn add(&self, tenants: &[Tenant], scope: &[Matcher], matchers: &[Matcher], used: &Use) {
        let added = &self.settings.added_labels;
        let scoped = (!scope.is_empty()).then(|| [matchers, scope].concat());
        for_each_key(scoped.as_deref().unwrap_or(matchers), added, |key| {
            let mut record = self.record.lock();
            self.has_read.store(true, Relaxed);
            for tenant in tenants.iter().map(Tenant::as_str) {
                let fits = scope.is_empty() || self.admit(&record, tenant, scope, key, used);
                let mut add = |key: &str| {
                    if record.add(tenant, key, used, true) {
                        record.bound(tenant, self.bytes_max);
                        self.charge.set(record.bytes());
                        self.unsaved.notify_one();
                        self.unshared.notify_one();
                        self.unpublished.notify_one();
                    }
                };
                match fits {
                    true => add(key),
                    false => for_each_key(scope, added, add),
                }
            }
        });
    }

    /// Whether a caller with a selector may use `key`. One who crowds the record counts as reading all that the
    /// selector allows, so that other teams keep their entries.
    fn admit(&self, record: &Record, tenant: &str, scope: &[Matcher], key: &str, used: &Use) -> bool {
        let Some(record) = record
            .tenants
            .get(tenant)
            .filter(|record| !record.reads.contains_key(key))
        else {
            return true;
        };
        let counter = xxh3_64(format!("{tenant}{scope:?}").as_bytes()) as usize % SELECTOR_COUNTERS;
        let added = self.added_by_selector[counter].fetch_add(used.bytes(key), Relaxed);
        let tenant_max = TENANT_BYTES_MAX.min(self.bytes_max);
        added < tenant_max / 32 || record.bytes() < tenant_max / 2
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
                        .with(selector.alternatives().iter().flatten().map(|matcher| &matcher.name));
                    used.forms = used
                        .forms
                        .filter(|_| !selector.alternatives().iter().flatten().any(is_on_name));
                }
                self.add(&tenants, matchers, &used);
            },
        };
        walk.expr(
            expr,
            &LabelSet::ALL,
            start.saturating_sub(query.lookback_ms.unwrap_or(0)),
        );
    }

    fn add(&self, tenants: &[Tenant], matchers: &[Matcher], used: &Use) {
        let unlimited = [Vec::new()];
        for scope in self
            .tenants
            .selector()
            .map_or(&unlimited[..], |selector| selector.alternatives())
        {
            self.tracker.add(tenants, scope, matchers, used);
        }
    }

    /// Records a lookup of the values of `label`, or else of series, if it names the metrics.
    pub(crate) fn lookup(&self, label: Option<&str>, matchers: &[Matcher]) {
        if label != Some(METRIC_NAME) && matchers.iter().any(narrows_names) {
            let used = Use {
                lookup: Some(self.tracker.env.clock.now()),
                ..Use::NEVER
            };
            self.add(&self.tenants.sources(), matchers, &used);
        }
    }

    /// Records a read of whole series.
    pub(crate) fn series<'a>(&self, selectors: impl IntoIterator<Item = &'a Vec<Matcher>>) {
        let (tenants, used) = (
            self.tenants.sources(),
            self.reader.in_full(self.tracker.env.clock.now()),
        );
        for matchers in selectors {
            self.add(&tenants, matchers, &used);
        }
    }
}
