//! Saves what series admission cannot derive from the head after a restart: the explosions that it contains, and the
//! histograms that had series refused.

use super::{
    SeriesAdmission,
    offender::{Extent, Offender},
    partial::Record,
};
use crate::{head::Head, wal::writer::write_atomically};
use model::{env::Env, tenant::Tenant};
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    io,
    path::Path,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

const FILE: &str = "series-limits.json";

/// How much later than a saved record ends series may have been refused before a crash.
const UNSAVED_MS: i64 = 60_000;

/// How long after its start a ring member expects the stale markers that it missed from its peers.
const SETTLING: Duration = Duration::from_secs(10);

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    explosions: Vec<Extent>,
    partial_histograms: Vec<Record>,
}

impl SeriesAdmission {
    /// Writes the state to the data directory `dir` if it has changed.
    pub(crate) fn save(&self, env: &Env, dir: &Path) {
        let mut saved_hash = self.saved.lock();
        let mut all = BTreeMap::<String, Saved>::new();
        for own in &self.ledger.lock().tenants {
            for offender in own.offenders.iter().filter(|offender| offender.is_confirmed) {
                let saved = all.entry(own.tenant.to_string()).or_default();
                saved.explosions.push(offender.extent.clone());
            }
        }
        for (tenant, records) in self.partial.0.read().iter() {
            let records = records.iter().map(|record| Record::clone(record));
            all.entry(tenant.to_string()).or_default().partial_histograms = records.collect();
        }
        let json = serde_json::to_vec(&all).unwrap_or_default();
        let hash = if all.is_empty() { 0 } else { xxh3_64(&json) };
        if hash != *saved_hash {
            match write_atomically(&*env.fs, &dir.join(FILE), |file| file.append(&json)) {
                Ok(()) => *saved_hash = hash,
                Err(error) => tracing::warn!(%error, "cannot write {FILE}; retrying"),
            }
        }
    }

    /// Restores the state from `dir` once the head is replayed, and closes the series that were closed before.
    pub(crate) fn restore(&self, env: &Env, dir: &Path, head: &Head, is_replica: bool) {
        let read = env.fs.read(&dir.join(FILE));
        let all = read.and_then(|json| Ok(serde_json::from_slice::<BTreeMap<String, Saved>>(&json)?));
        let all = all.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(%error, "cannot read {FILE}; queries no longer warn of histograms that were partly refused");
            }
            BTreeMap::new()
        });
        *self.saved.lock() = u64::from(!all.is_empty());
        let (mut ledger, now) = (self.ledger.lock(), env.clock.monotonic());
        ledger.follow_tenants(&head.index.read());
        if is_replica && head.index.read().len() > 0 {
            ledger.settles_at = now + SETTLING;
        }
        for (tenant, saved) in all {
            let Ok(tenant) = Tenant::new(&tenant) else { continue };
            let id = head.index.read().tenant_id(&tenant);
            for (id, extent) in id.into_iter().cycle().zip(saved.explosions) {
                let offender = Offender::new(extent, true, now);
                ledger.close(head, &offender.closed_earlier(head, id));
                ledger.tenants[id as usize].offenders.push(offender);
                self.has_closed.store(true, Ordering::Relaxed);
            }
            let mut records = saved.partial_histograms;
            let newest = records.iter().map(|record| record.max).max().unwrap_or_default();
            for record in records
                .iter_mut()
                .filter(|record| newest.saturating_sub(record.max) < UNSAVED_MS)
            {
                record.max = record.max.saturating_add(UNSAVED_MS);
            }
            self.partial
                .0
                .write()
                .insert(tenant, records.into_iter().map(Arc::new).collect());
        }
    }
}
