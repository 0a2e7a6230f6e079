//! Stores a per-tenant explanation of why new series were refused, since a verdict carries no text.

use crate::tenant::Tenant;
use parking_lot::Mutex;
use std::{collections::HashMap, mem, sync::Arc};

/// Number of tenants' notes after which the current map replaces the previous one, whose notes are dropped. Old notes
/// can be lost safely, because a note is read right after it is written.
const TENANTS_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 600;

/// The latest explanation for each tenant; see [`super::Push::explain_refusal`].
#[derive(Debug, Default)]
pub struct RefusalNotes(Mutex<[HashMap<Tenant, Arc<str>>; 2]>);

impl RefusalNotes {
    /// Replaces the tenant's note. `None` removes it.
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
