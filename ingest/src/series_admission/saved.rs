//! Saves what series admission cannot derive from the head after a restart: the ages of series, and the
//! histograms that had series refused.

use super::{SeriesAdmission, ages::Ages, partial::Record};
use crate::{head::Head, wal::writer::write_atomically};
use model::{env::Env, tenant::Tenant};
use serde::{Deserialize, Serialize};
use std::{collections::BTreeMap, io, path::Path, sync::Arc};
use xxhash_rust::xxh3::xxh3_64;

const FILE: &str = "series-limits.json";

/// How far a restored record is extended past its end, to cover refusals between the last save and a crash.
const UNSAVED_MS: i64 = 60_000;

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Saved {
    /// Set only in the entry of [`Tenant::all`].
    #[serde(skip_serializing_if = "Ages::is_empty")]
    ages: Ages,
    partial_histograms: Vec<Record>,
}

impl SeriesAdmission {
    /// Writes the state to the data directory `dir` if it has changed.
    pub(crate) fn save(&self, head: &Head, env: &Env, dir: &Path) {
        let mut saved_hash = self.saved.lock();
        let mut all = BTreeMap::<String, Saved>::new();
        let ages = {
            let ledger = self.ledger.lock();
            let mut ages = ledger.ages.clone();
            ages.saved_through = Some(head.index.read().number_max());
            ages
        };
        all.entry(Tenant::all().to_string()).or_default().ages = ages;
        for (tenant, records) in self.partial.0.read().iter() {
            let records = records.iter().map(|record| Record::clone(record));
            all.entry(tenant.to_string()).or_default().partial_histograms = records.collect();
        }
        let json = serde_json::to_vec(&all).unwrap_or_default();
        let hash = xxh3_64(&json);
        if hash != *saved_hash {
            match write_atomically(&*env.fs, &dir.join(FILE), |file| file.append(&json)) {
                Ok(()) => *saved_hash = hash,
                Err(error) => tracing::warn!(%error, "cannot write {FILE}; retrying"),
            }
        }
    }

    /// Restores the state from `dir`, once `head` is replayed.
    pub(crate) fn restore(&self, head: &Head, env: &Env, dir: &Path) {
        let read = env.fs.read(&dir.join(FILE));
        let all = read.and_then(|json| Ok(serde_json::from_slice::<BTreeMap<String, Saved>>(&json)?));
        let mut all = all.unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::error!(%error, "cannot read {FILE}; queries no longer warn of histograms that were partly refused");
            }
            BTreeMap::new()
        });
        let mut ages = all.remove(Tenant::all().as_str()).unwrap_or_default().ages;
        ages.recover(head, env.clock.now());
        self.ledger.lock().ages = ages;
        for (tenant, saved) in all {
            let Ok(tenant) = Tenant::new(&tenant) else { continue };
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
