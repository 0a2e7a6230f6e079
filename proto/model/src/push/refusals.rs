//! Stores, for each tenant, an explanation of why its new series were refused. The per-sample result of a push has
//! only a reason code.

use crate::{error::ErrorKind, tenant::Tenant};
use std::{collections::HashMap, mem, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// Maximum number of tenants in the newer of the two maps of explanations. When it is full, it replaces the older map,
/// whose entries are dropped. That is safe because an explanation is read right after it is written.
const TENANTS_MAX: usize = 256;
const NOTE_BYTES_MAX: usize = 600;

/// The metric whose series grow fastest at a series limit, and the label that makes them grow.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Explosion {
    /// The metric name.
    pub metric: String,
    /// The label name.
    pub label: String,
}

/// Why a tenant's new series were refused.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RefusalNote {
    /// The message for the sender.
    pub text: String,
    /// Tells the limits of memory and of selectors from other series limits.
    pub kind: ErrorKind,
    /// The explosion that the message names.
    pub explosion: Option<Explosion>,
}

impl RefusalNote {
    /// Creates a note of bounded size.
    pub fn new(kind: ErrorKind, text: &str, explosion: Option<Explosion>) -> Arc<Self> {
        let fits = |explosion: &Explosion| explosion.metric.len() + explosion.label.len() <= NOTE_BYTES_MAX;
        Arc::new(Self {
            text: text[..text.floor_char_boundary(NOTE_BYTES_MAX)].to_owned(),
            kind,
            explosion: explosion.filter(fits),
        })
    }
}

/// For each tenant, the latest explanation of why its new series were refused; see [`super::Push::explain_refusal`].
#[derive(Debug, Default)]
pub struct RefusalNotes(Mutex<[HashMap<Tenant, Arc<RefusalNote>>; 2]>);

impl RefusalNotes {
    /// Replaces the tenant's explanation of why its series were refused. `None` removes it.
    pub fn set(&self, tenant: &Tenant, note: Option<Arc<RefusalNote>>) {
        let [young, old] = &mut *self.0.lock();
        old.remove(tenant);
        young.remove(tenant);
        if young.len() >= TENANTS_MAX {
            *old = mem::take(young);
        }
        if let Some(note) = note {
            young.insert(tenant.clone(), note);
        }
    }

    /// The tenant's note.
    pub fn get(&self, tenant: &Tenant) -> Option<Arc<RefusalNote>> {
        self.0.lock().iter().find_map(|notes| notes.get(tenant).cloned())
    }
}
