//! Charges the pushes in progress of all sessions to the memory budget, and keeps one tenant from taking all of it.

use model::{
    memory::{Budget, Charge, Consumer, Demand},
    tenant::Tenant,
};
use std::{collections::HashMap, sync::Arc};
use tracing_mutex::parkinglot::Mutex;

/// Minimum memory charged per push, for its future and the spare capacity of its batch.
const PUSH_BYTES_MIN: usize = 4 << 10;

pub(super) struct Intake {
    charge: Charge,
    /// For each tenant, the total bytes and the number of its pushes in progress.
    tenants: Mutex<HashMap<Tenant, (usize, usize)>>,
    /// Maximum number of concurrent pushes per tenant.
    pushes_max: usize,
}

/// A guard for a push in progress, which releases its memory charge when dropped.
pub(super) struct Admitted {
    intake: Arc<Intake>,
    tenant: Tenant,
    bytes: usize,
}

impl Intake {
    pub(super) fn new(memory: &Arc<Budget>, pushes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            charge: memory.charge(Consumer::Writes),
            tenants: Mutex::default(),
            pushes_max,
        })
    }

    pub(super) fn budget(&self) -> &Arc<Budget> {
        self.charge.budget()
    }

    /// Admits a push and charges its memory. A tenant may use half of the write memory that other tenants leave free.
    /// Its first push is limited only by the budget.
    pub(super) fn admit(self: &Arc<Self>, tenant: Tenant, bytes: usize) -> Result<Admitted, String> {
        let (bytes, budget) = (bytes.max(PUSH_BYTES_MIN), self.budget());
        let mut tenants = self.tenants.lock();
        let (held, pushes) = tenants.get(&tenant).copied().unwrap_or_default();
        let others = self.charge.bytes() - held;
        let max = budget.share(Consumer::Writes).saturating_sub(others) / 2;
        if pushes > 0 && (held + bytes > max.max(budget.small_bytes()) || pushes >= self.pushes_max) {
            budget.count_refusal(Demand::Write);
            return Err(format!(
                "overloaded: tenant {tenant} has {pushes} replicated writes of {held} bytes in progress, its part of --memory.limit"
            ));
        }
        self.charge
            .try_grow(Demand::Write, bytes)
            .map_err(|error| error.to_string())?;
        tenants.insert(tenant.clone(), (held + bytes, pushes + 1));
        let intake = Arc::clone(self);
        Ok(Admitted { intake, tenant, bytes })
    }
}

impl Drop for Admitted {
    fn drop(&mut self) {
        let mut tenants = self.intake.tenants.lock();
        self.intake.charge.shrink(self.bytes);
        match tenants.get_mut(&self.tenant) {
            Some((held, pushes @ 2..)) => (*held, *pushes) = (*held - self.bytes, *pushes - 1),
            _ => drop(tenants.remove(&self.tenant)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_tenants_pushes_cannot_exhaust_the_write_memory() {
        let memory = Budget::new(100 << 20);
        let intake = Intake::new(&memory, 1000);
        let [noisy, quiet] = ["noisy", "quiet"].map(|id| Tenant::new(id).unwrap());
        let flood: Vec<_> = (0..100)
            .filter_map(|_| intake.admit(noisy.clone(), 1 << 20).ok())
            .collect();
        assert_eq!((flood.len(), memory.charged(Consumer::Writes)), (7, 7 << 20));
        let others = [(); 3].map(|()| intake.admit(quiet.clone(), 1 << 20).unwrap());
        drop((flood, others));
        assert!(intake.tenants.lock().is_empty() && memory.used() == 0);
        assert!(intake.admit(noisy.clone(), 50 << 20).is_ok());
        assert!(intake.admit(noisy, 95 << 20).err().unwrap().contains("--memory.limit"));
    }
}
