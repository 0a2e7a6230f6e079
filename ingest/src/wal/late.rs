//! Notes that tell replay which late samples a lost record may have had, since their times are unrelated to those of the
//! records around them.
//!
//! A note has the range of a tenant's late samples in a segment. It follows each such record at distances that double,
//! and once more in the next segment, so that one outlasts damage of any length.

use model::{tenant::Tenant, time::TimeRange};
use std::collections::BTreeMap;

/// The distance between the first two notes, in bytes.
const DISTANCE_MIN: u64 = 256;

#[derive(Debug)]
struct Noted {
    range: TimeRange,
    /// The offset of the last record with late samples; `None` if it is in an earlier segment.
    logged_at: Option<u64>,
    due_at: u64,
}

/// The notes that are still to be logged.
#[derive(Debug, Default)]
pub(super) struct LateNotes {
    tenants: BTreeMap<Tenant, Noted>,
    /// No note is due before this offset.
    due_at: u64,
}

impl LateNotes {
    /// Adds the late samples of a record that ends at `offset`.
    pub(super) fn add(&mut self, tenant: &Tenant, range: TimeRange, offset: u64) {
        let known = self.tenants.get(tenant).map_or(range, |noted| noted.range);
        let noted = Noted {
            range: TimeRange::new(range.min.min(known.min), range.max.max(known.max)),
            logged_at: Some(offset),
            due_at: offset,
        };
        self.tenants.insert(tenant.clone(), noted);
        self.due_at = 0;
    }

    pub(super) fn begin_segment(&mut self) {
        (self.tenants.values_mut()).for_each(|noted| (noted.logged_at, noted.due_at) = (None, 0));
        self.due_at = 0;
    }

    /// Returns the notes to log at `offset`.
    pub(super) fn take_due(&mut self, offset: u64) -> Vec<(Tenant, TimeRange)> {
        let mut due = Vec::new();
        if offset < self.due_at {
            return due;
        }
        self.tenants.retain(|tenant, noted| {
            if noted.due_at <= offset {
                due.push((tenant.clone(), noted.range));
                noted.due_at = offset + (offset - noted.logged_at.unwrap_or(offset)).max(DISTANCE_MIN);
            }
            noted.logged_at.is_some()
        });
        self.due_at = (self.tenants.values().map(|noted| noted.due_at).min()).unwrap_or(u64::MAX);
        due
    }
}
