//! The record of reads. Merging is commutative and idempotent, so processes can exchange records in any order.
//!
//! Whatever is dropped to stay within a bound leaves a gap: a time up to which any metric may have been read.

use model::time::Timestamp;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};

/// Beyond this many label names or aggregations, a metric counts as needed in full.
const LABELS_MAX: usize = 64;
const FORMS_MAX: usize = 8;
const LABEL_BYTES_MAX: usize = 256;

/// Estimated memory of an entry, of a string in it and of a tenant, without text.
const ENTRY_BYTES: usize = 240;
const STRING_BYTES: usize = 40;
const TENANT_BYTES: usize = 2048;

/// The bound of one tenant's record, which must fit in a message between processes.
pub(super) const TENANT_BYTES_MAX: usize = 8 << 20;

const RUNS_MAX: usize = 2000;

/// A set of label names, in sorted order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum LabelSet {
    Only(Vec<String>),
    Except(Vec<String>),
}

impl LabelSet {
    pub(super) const ALL: Self = Self::Except(Vec::new());
    pub(super) const NONE: Self = Self::Only(Vec::new());

    /// The labels that a clause such as `by` (`is_listed`) or `without` keeps.
    pub(super) fn of_clause(names: &[String], is_listed: bool) -> Self {
        match Self::NONE.with(names) {
            Self::Only(names) if !is_listed => Self::Except(names),
            set => set,
        }
    }

    pub(super) fn contains(&self, name: &str) -> bool {
        let (Self::Only(names) | Self::Except(names)) = self;
        names.iter().any(|listed| listed == name) == matches!(self, Self::Only(_))
    }

    pub(super) fn with(mut self, names: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        names.into_iter().for_each(|name| _ = self.insert(name.as_ref()));
        self
    }

    fn insert(&mut self, name: &str) -> bool {
        if self.contains(name) {
            return false;
        }
        match self {
            Self::Only(names) if names.len() >= LABELS_MAX || name.len() > LABEL_BYTES_MAX => *self = Self::ALL,
            Self::Only(names) => names.insert(names.partition_point(|listed| **listed < *name), name.to_owned()),
            Self::Except(names) => names.retain(|listed| listed != name),
        }
        true
    }

    /// Adds `other`, and returns whether the set grew.
    pub(super) fn merge(&mut self, other: &Self) -> bool {
        match other {
            Self::Only(names) => names.iter().fold(false, |grew, name| self.insert(name) | grew),
            Self::Except(names) => {
                let union = Self::Except(names.iter().filter(|name| !self.contains(name)).cloned().collect());
                std::mem::replace(self, union) != *self
            }
        }
    }
}

/// An aggregation that a recording rule can compute in advance, such as `sum(rate(…[5m]))`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Form {
    pub(super) operator: String,
    /// The range function and its range in milliseconds.
    pub(super) function: Option<(String, i64)>,
}

/// How a metric has been read.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Use {
    pub(super) query: Option<Timestamp>,
    pub(super) rule: Option<Timestamp>,
    /// When its series or label values were last listed by its name. That is not a read, but may fill a dashboard's
    /// variable.
    pub(super) lookup: Option<Timestamp>,
    pub(super) labels: LabelSet,
    /// The aggregations through which it was read, sorted; `None` if any read needed individual series.
    pub(super) forms: Option<Vec<Form>>,
    /// The age of the oldest data that was read, rounded up.
    pub(super) days: u16,
}

impl Use {
    pub(super) const NEVER: Self = Self {
        query: None,
        rule: None,
        lookup: None,
        labels: LabelSet::NONE,
        forms: Some(Vec::new()),
        days: 0,
    };

    /// The time of the last read or lookup.
    pub(super) fn last(&self) -> Option<Timestamp> {
        self.last_read().max(self.lookup)
    }

    pub(super) fn last_read(&self) -> Option<Timestamp> {
        self.query.max(self.rule)
    }

    /// Adds `other`, and returns whether it told more than a later time.
    pub(super) fn merge(&mut self, other: &Self) -> bool {
        let outline = |of: &Self| {
            (
                of.query.is_some(),
                of.rule.is_some(),
                of.lookup.is_some(),
                of.days,
                of.forms.as_ref().map(Vec::len),
            )
        };
        let before = outline(self);
        (self.query, self.rule) = (self.query.max(other.query), self.rule.max(other.rule));
        self.lookup = self.lookup.max(other.lookup);
        self.days = self.days.max(other.days);
        self.forms = (self.forms.take().zip(other.forms.as_ref())).and_then(|(mut forms, others)| {
            for form in others {
                if let Err(index) = forms.binary_search(form) {
                    forms.insert(index, form.clone());
                }
            }
            (forms.len() <= FORMS_MAX).then_some(forms)
        });
        self.labels.merge(&other.labels) || before != outline(self)
    }

    pub(super) fn bytes(&self, key: &str) -> usize {
        let (LabelSet::Only(names) | LabelSet::Except(names)) = &self.labels;
        let labels: usize = names.iter().map(|name| STRING_BYTES + text_bytes(name)).sum();
        ENTRY_BYTES + text_bytes(key) + labels + self.forms.as_ref().map_or(0, Vec::len) * 3 * STRING_BYTES
    }
}

/// The length of `text` in JSON, which is at least that in memory.
fn text_bytes(text: &str) -> usize {
    text.len() + 5 * text.bytes().filter(|byte| matches!(byte, 0..32 | b'"' | b'\\')).count()
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub(super) struct Entry {
    pub(super) used: Use,
    /// Whether this process has read the metric since it last told the others.
    #[serde(skip)]
    pub(super) is_unsent: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TenantRecord {
    /// By metric name, or by a selector in braces that does not list its names.
    pub(super) reads: BTreeMap<String, Entry>,
    /// The time of the first read.
    pub(super) since: Option<Timestamp>,
    pub(super) gap: Option<Timestamp>,
    #[serde(skip)]
    bytes: usize,
}

impl TenantRecord {
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Drops the least recently read entries.
    fn shrink_to(&mut self, bytes: usize) {
        let mut entries = Vec::from_iter(std::mem::take(&mut self.reads));
        entries.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.used.last()));
        while self.bytes > bytes
            && let Some((key, entry)) = entries.pop()
        {
            self.bytes -= entry.used.bytes(&key);
            self.gap = self.gap.max(entry.used.last());
        }
        self.reads = entries.into_iter().collect();
    }

    fn last(&self) -> Option<Timestamp> {
        self.reads
            .values()
            .map(|entry| entry.used.last())
            .fold(self.gap, Ord::max)
    }
}

/// One process, from its start to its end.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Run {
    /// Whether it has shut down, and all its reads are in the record.
    pub(super) has_ended: bool,
    /// Its reads up to this time are in the record.
    pub(super) until: Timestamp,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Record {
    /// When tracking began.
    pub(super) since: Option<Timestamp>,
    /// The latest gap that concerns all tenants, with its cause.
    pub(super) gap: Option<(Timestamp, String)>,
    /// When a process last crashed, and may have lost its last seconds of reads.
    pub(super) crash: Option<Timestamp>,
    /// The label by which receivers take the tenant from a series, and when one last used it.
    pub(super) tenant_label: Option<(Timestamp, String)>,
    /// The last read of any tenant that was dropped as a whole.
    pub(super) overflow: Option<Timestamp>,
    /// By a random ID.
    pub(super) runs: BTreeMap<u64, Run>,
    pub(super) tenants: BTreeMap<String, TenantRecord>,
    #[serde(skip)]
    bytes: usize,
}

pub(super) const OVERFLOW: &str = "the record of reads overflowed";
pub(super) const CRASH: &str = "a process ended or became unreachable without reporting its last reads";

impl Record {
    /// The estimated memory of what was added or merged. Decoding does not count.
    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// A copy without tenants.
    pub(super) fn header(&self) -> Self {
        Self {
            since: self.since,
            gap: self.gap.clone(),
            crash: self.crash,
            tenant_label: self.tenant_label.clone(),
            overflow: self.overflow,
            runs: self.runs.clone(),
            ..Self::default()
        }
    }

    pub(super) fn add_gap(&mut self, at: Timestamp, cause: &str) {
        self.gap = self.gap.take().max(Some((at, cause.to_owned())));
    }

    pub(super) fn tenant(&mut self, id: &str) -> &mut TenantRecord {
        if !self.tenants.contains_key(id) {
            self.bytes += TENANT_BYTES;
            self.tenants.insert(id.to_owned(), TenantRecord::default());
        }
        self.tenants.get_mut(id).expect("it was just inserted")
    }

    /// Adds a read, and returns whether it told more than a later time.
    pub(super) fn add(&mut self, tenant: &str, key: &str, used: &Use, is_unsent: bool) -> bool {
        let record = self.tenant(tenant);
        record.since = record.since.into_iter().chain(used.last()).min();
        let (before, after) = match record.reads.get_mut(key) {
            Some(entry) => {
                let before = entry.used.bytes("");
                entry.is_unsent |= is_unsent;
                if !entry.used.merge(used) {
                    return false;
                }
                (before, entry.used.bytes(""))
            }
            None => {
                record.reads.insert(
                    key.to_owned(),
                    Entry {
                        used: used.clone(),
                        is_unsent,
                    },
                );
                (0, used.bytes(key))
            }
        };
        record.bytes = record.bytes + after - before;
        self.bytes = self.bytes + after - before;
        true
    }

    /// Adds `other`, and returns whether it told more than later times.
    pub(super) fn merge(&mut self, other: &Self) -> bool {
        let mut is_new = false;
        self.since = self.since.into_iter().chain(other.since).min();
        self.gap = self.gap.take().max(other.gap.clone());
        self.crash = self.crash.max(other.crash);
        self.tenant_label = self.tenant_label.take().max(other.tenant_label.clone());
        self.overflow = self.overflow.max(other.overflow);
        for (id, run) in &other.runs {
            if self.runs.get(id) < Some(run) {
                is_new |= (self.runs.insert(*id, run.clone())).is_none_or(|known| known.has_ended != run.has_ended);
            }
        }
        while self.runs.len() > RUNS_MAX
            && let Some((&id, _)) = self.runs.iter().min_by_key(|(_, run)| run.until)
        {
            if let Some(run) = self.runs.remove(&id).filter(|run| !run.has_ended) {
                self.crash = self.crash.max(Some(run.until));
            }
        }
        for (id, tenant) in &other.tenants {
            let own = self.tenant(id);
            own.since = own.since.into_iter().chain(tenant.since).min();
            own.gap = own.gap.max(tenant.gap);
            for (key, entry) in &tenant.reads {
                is_new |= self.add(id, key, &entry.used, false);
            }
        }
        is_new
    }

    /// Restores the bounds after the tenant `grown` has grown. The largest tenants lose entries first.
    pub(super) fn bound(&mut self, grown: &str, bytes_max: usize) {
        let tenant_max = TENANT_BYTES_MAX.min(bytes_max);
        if let Some(tenant) = self.tenants.get_mut(grown).filter(|tenant| tenant.bytes > tenant_max) {
            self.bytes -= tenant.bytes;
            tenant.shrink_to(tenant_max / 4 * 3);
            self.bytes += tenant.bytes;
        }
        if self.bytes <= bytes_max {
            return;
        }
        // Free a quarter, so that this work is rare.
        let target = bytes_max / 4 * 3;
        let by_age = BTreeSet::from_iter(self.tenants.iter().map(|(id, tenant)| (tenant.last(), id.clone())));
        for (last, id) in by_age.into_iter().rev().skip(target / 2 / TENANT_BYTES) {
            self.tenants.remove(&id);
            self.overflow = self.overflow.max(last);
        }
        let mut by_size = Vec::from_iter(self.tenants.values_mut());
        by_size.sort_by_key(|tenant| tenant.bytes);
        let count = by_size.len();
        self.bytes = count * TENANT_BYTES;
        for (index, tenant) in by_size.into_iter().enumerate() {
            let share = (target - self.bytes) / (count - index);
            if tenant.bytes > share {
                tenant.shrink_to(share);
            }
            self.bytes += tenant.bytes;
        }
    }
}
