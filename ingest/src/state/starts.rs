//! Decides whether the start timestamps of writes are stored, dropped or turned into zero samples.

use model::{push::WriteBatch, time::Timestamp};
use std::{
    io,
    sync::atomic::{AtomicBool, Ordering},
};

/// Makes the data directory ready for records that older releases cannot read.
pub(crate) type Prepare = dyn Fn() -> io::Result<()> + Send + Sync;

#[derive(Default)]
pub(crate) struct Starts {
    /// The one-time preparation of the data directory. Set only if start timestamps are to be stored.
    prepare: Option<Box<Prepare>>,
    is_prepared: tracing_mutex::parkinglot::Mutex<bool>,
    adds_zeros: bool,
    /// Whether the dropping of start timestamps was already logged.
    has_noticed: AtomicBool,
}

/// How one commit handles start timestamps.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct StartUse {
    pub(crate) stores: bool,
    pub(crate) adds_zeros: bool,
}

impl StartUse {
    pub(crate) fn is_any(self) -> bool {
        self.stores || self.adds_zeros
    }

    /// Returns the start timestamp to store: `start`, or 0 if start timestamps are not stored.
    pub(crate) fn stored(self, start: Timestamp) -> Timestamp {
        if self.stores { start } else { 0 }
    }
}

fn has_starts(batch: &WriteBatch) -> bool {
    let floats = batch.floats.iter().fold(0, |any, sample| any | sample.start);
    floats != 0 || batch.histograms.iter().any(|sample| sample.start != 0)
}

impl Starts {
    pub(crate) fn new(prepare: Option<Box<Prepare>>, adds_zeros: bool) -> Self {
        Self {
            prepare,
            adds_zeros,
            ..Self::default()
        }
    }

    /// Prepares the data directory for start timestamps if `batch` is the first that has any. This must succeed before
    /// the batch is committed, or its start timestamps are not stored.
    pub(crate) fn prepare_for(&self, batch: &WriteBatch) -> io::Result<()> {
        let Some(prepare) = &self.prepare else {
            self.notice_dropped(batch);
            return Ok(());
        };
        let mut is_prepared = self.is_prepared.lock();
        if !*is_prepared && has_starts(batch) {
            prepare()?;
            *is_prepared = true;
        }
        Ok(())
    }

    /// Logs once that start timestamps are being dropped. Only a few samples at the ends of the batch are checked, so
    /// there is no cost per sample.
    fn notice_dropped(&self, batch: &WriteBatch) {
        let floats = [batch.floats.first(), batch.floats.last()];
        let has_start = floats.into_iter().flatten().any(|sample| sample.start != 0)
            || batch.histograms.first().is_some_and(|sample| sample.start != 0);
        if has_start && !self.adds_zeros && !self.has_noticed.swap(true, Ordering::Relaxed) {
            tracing::info!(
                tenant = %batch.tenant,
                "writes have start timestamps, which this node does not store; \
                 to keep them, set --enable-feature=use-start-timestamps on every receiver and querier"
            );
        }
    }

    pub(crate) fn use_for(&self, batch: &WriteBatch) -> StartUse {
        let wanted = StartUse {
            stores: self.prepare.is_some() && *self.is_prepared.lock(),
            adds_zeros: self.adds_zeros,
        };
        match wanted.is_any() && has_starts(batch) {
            true => wanted,
            false => StartUse::default(),
        }
    }
}
