//! Tracks each sender that writes to this process: its sample rate and its rejections. Every rejected write passes
//! through here to be listed and logged. Tracking costs one hash lookup per successful request.

mod statistics;
mod observation;
mod remedy;
mod log;
mod table;
#[cfg(test)]
mod tests;

pub use observation::{Cause, REFUSED, UNAVAILABLE};
pub(crate) use observation::{DOUBTFUL_BODY, OVERLAPPING_DELTAS};
pub(crate) use observation::{Failure, Observation, SENDER_HEADERS};
pub use statistics::{Rejection, Sender};

use model::{
    memory::{Budget, Consumer},
    time::Timestamp,
};
use prometheus_client::{
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use std::sync::Arc;
use table::{Full, Table, WhenFull};
use tracing_mutex::parkinglot::Mutex;

/// The senders of one process. They are kept in three tables, so that callers with fewer rights cannot displace those
/// with more, or use up their share of the log.
#[derive(Default)]
pub struct Senders {
    /// Senders whose requests reach the receiver.
    admitted: Mutex<Table>,
    /// Senders with a tenant that are refused before the receiver, and failing ones for which `admitted` has no room.
    refused: Mutex<Table>,
    /// Senders without a tenant that are refused before the receiver. Any caller, even without credentials, can add
    /// entries to this table.
    unattributed: Mutex<Table>,
    refusals: Family<[(&'static str, &'static str); 1], Counter>,
}

impl Senders {
    /// Creates tables whose size limits are derived from `memory` and whose usage is charged to it.
    pub(crate) fn new(memory: &Arc<Budget>, registry: &mut Registry) -> Self {
        let table = || Mutex::new(Table::new(memory.charge(Consumer::Connections)));
        let senders = Self {
            admitted: table(),
            refused: table(),
            unattributed: table(),
            refusals: Family::default(),
        };
        for cause in Cause::ALL {
            drop(senders.refusals.get_or_create(&[("reason", cause.id())]));
        }
        let help = "Write requests refused as a whole, by reason; senders retry only after rate_limit";
        registry.register("narthex_writes_refused", help, senders.refusals.clone());
        senders
    }

    /// Records a request that the receiver has handled.
    pub(crate) fn observe(&self, request: &Observation<'_>) {
        self.count(request);
        if record(&self.admitted, request, WhenFull::Keep).is_err() && request.has_failed() {
            let _ = record(&self.refused, request, WhenFull::Evict);
        }
    }

    /// Records a request that was refused before it reached the receiver.
    pub(crate) fn observe_refused(&self, request: &Observation<'_>) {
        self.count(request);
        let table = match request.tenant {
            Some(_) => &self.refused,
            None => &self.unattributed,
        };
        // Only a hash collision makes this fail.
        let _ = record(table, request, WhenFull::Evict);
    }

    #[inline]
    fn count(&self, request: &Observation<'_>) {
        if let Some((Failure::Refused(cause), _)) = request.failure {
            self.refusals.get_or_create(&[("reason", cause.id())]).inc();
        }
    }

    /// Calls `visit` for each sender whose requests reach the receiver. Returns whether some recent senders are not
    /// tracked for lack of room.
    pub fn for_each(&self, now: Timestamp, visit: impl FnMut(&Sender)) -> bool {
        self.admitted.lock().for_each(now, visit)
    }

    /// Drops the examples of the tenant's rejections up to `until`, because they may quote purged series.
    pub(crate) fn erase_examples(&self, tenant: &str, until: Timestamp) {
        for table in [&self.admitted, &self.refused] {
            table.lock().erase_examples(tenant, until);
        }
    }

    /// Returns the senders of `tenant`, or else all senders, including those that are refused before the receiver. A
    /// sender may occur twice. Also returns whether some recent senders are not tracked for lack of room.
    pub fn list(&self, tenant: Option<&str>, now: Timestamp) -> (Vec<Sender>, bool) {
        let mut senders = Vec::new();
        let mut add = |sender: &Sender| {
            if tenant.is_none_or(|tenant| tenant == sender.tenant) {
                senders.push(sender.clone());
            }
        };
        let mut overflowed = self.for_each(now, &mut add);
        overflowed |= self.refused.lock().for_each(now, &mut add);
        if tenant.is_none() {
            overflowed |= self.unattributed.lock().for_each(now, &mut add);
        }
        (senders, overflowed)
    }
}

#[inline]
fn record(table: &Mutex<Table>, request: &Observation<'_>, when_full: WhenFull) -> Result<(), Full> {
    let due = table.lock().record(request, when_full)?;
    if let Some((sender, lines)) = due.as_deref() {
        lines.iter().for_each(|line| line.write(sender));
    }
    Ok(())
}
