//! Stores, for each tenant, a text that explains why its new series were refused. The per-sample result of a push has
//! only a reason code.

use crate::tenant::Tenant;
use std::{collections::HashMap, mem, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of tenants in the newer of the two maps of explanations. When it is full, it replaces the older map,
/// whose entries are dropped. That is safe because an explanation is read right after it is written.
const TENANTS_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 600;

/// For each tenant, the latest explanation of why its new series were refused; see [`super::Push::explain_refusal`].
#[derive(Debug, Default)]
pub struct RefusalNotes(Mutex<[HashMap<Tenant, Arc<str>>; 2]>);

impl RefusalNotes {
    /// Replaces the tenant's explanation of why its series were refused. `None` removes it.
    pub fn set(&self, tenant: &Tenant, note: Option<&str>) {
        let [young, old] = &mut *self.0.lock();
        old.remove(tenant);
        young.remove(tenant);
        if young.len() >= TENANTS_MAX {
            *old = mem::take(young);
        }
        if let Some(note) = note {
            young.insert(tenant.clone(), note[..note.floor_char_boundary(NOTE_BYTES_MAX)].into());
        }
    }

    /// The tenant's note.
    pub fn get(&self, tenant: &Tenant) -> Option<Arc<str>> {
        self.0.lock().iter().find_map(|notes| notes.get(tenant).cloned())
    }
}
