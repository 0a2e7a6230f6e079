//! Assigns the numbers that the clients of push sessions send in place of series labels.
//!
//! All sessions share one table, so its size follows the series that this node stores and not the number of peers that
//! forward them. Numbers are assigned in generations of four hours, or less if memory is short. A number is forgotten
//! after two generations, so that series that no longer get samples do not accumulate, and is never reused. A client
//! that uses a forgotten number is told to send the labels again.

use model::{
    cpu::prefetch::prefetch,
    memory::{Budget, Charge, Consumer},
    push::{SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    slots::SlotTable,
    tenant::Tenant,
    time::Timestamp,
};
use std::{
    collections::HashMap,
    hash::BuildHasher as _,
    mem,
    sync::{Arc, Weak},
};
use tracing_mutex::parkinglot::{Mutex, RwLock};

/// The memory limit divided by this value is the most series in one generation, which is more than the head can hold.
const BUDGET_BYTES_PER_NUMBER: usize = 512;

/// Exclusive upper bound on series numbers, which must fit in 31 bits.
const NUMBERS_END: usize = 1 << 31;

/// Time in milliseconds after which a new generation of series numbers starts. A replicator resends the labels of every
/// series within this time anyway.
const GENERATION_MS: u64 = 4 * 3_600_000;

/// Identifies a series by its tenant's index in the table and its reference in the ingester.
type Series = (u32, SeriesRef);

/// Maps between series numbers and the ingester's series references.
struct Table {
    tenants: HashMap<Tenant, u32>,
    /// The series of the current generation, numbered from `first`.
    young: Vec<Series>,
    /// The series of the previous generation. Their numbers end just before `first`.
    old: Vec<Series>,
    first: usize,
    /// Finds a series in `young`, so that every client gets the same number for it.
    index: SlotTable,
    /// Counts the generations.
    generation: u64,
    /// The budget's [reference epoch](Budget::reference_epoch) when the current generation began.
    epoch: u64,
    charge: Charge,
}

impl Table {
    fn new(memory: &Arc<Budget>) -> Self {
        Self {
            tenants: HashMap::new(),
            young: Vec::new(),
            old: Vec::new(),
            first: 0,
            index: SlotTable::default(),
            generation: 0,
            epoch: memory.reference_epoch(),
            charge: memory.charge(Consumer::Series),
        }
    }

    fn is_exhausted(&self) -> bool {
        self.first + self.young.len() >= NUMBERS_END
    }

    fn update_charge(&self) {
        let series = self.young.len() + self.old.len();
        self.charge.set(series * size_of::<Series>() + self.index.memory());
    }

    fn rotate(&mut self) {
        self.first += self.young.len();
        self.old = mem::take(&mut self.young);
        self.index = SlotTable::default();
        self.generation += 1;
        self.epoch = self.charge.budget().reference_epoch();
        self.update_charge();
    }

    fn get(&self, number: usize) -> Option<&Series> {
        match number.checked_sub(self.first) {
            Some(index) => self.young.get(index),
            None => self.old.get((number + self.old.len()).checked_sub(self.first)?),
        }
    }

    /// Returns the hashes of `series`, and prefetches what their lookups will read, so that the cache misses overlap.
    fn prefetch(&self, series: impl Iterator<Item = Series>) -> Vec<u32> {
        let hashes = series.map(|series| self.tenants.hasher().hash_one(series) as u32);
        let hashes = Vec::from_iter(hashes.inspect(|hash| self.index.prefetch(*hash)));
        let likely = hashes.iter().filter_map(|hash| self.index.find(*hash, |_| true));
        likely.for_each(|index| prefetch(&self.young[index as usize]));
        hashes
    }

    /// Returns the series' number in the current generation, or `None` if it has none and no number is left.
    fn assign(&mut self, series: Series, hash: u32) -> Option<usize> {
        if let Some(index) = self.index.find(hash, |index| self.young[index as usize] == series) {
            return Some(self.first + index as usize);
        }
        if self.is_exhausted() {
            return None;
        }
        if self.young.len() >= self.charge.budget().limit() / BUDGET_BYTES_PER_NUMBER {
            self.rotate();
        }
        self.index.add(hash, self.young.len() as u32);
        self.young.push(series);
        Some(self.first + self.young.len() - 1)
    }
}

/// The table that new sessions use. It is freed when its last session ends.
#[derive(Default)]
pub(super) struct SharedNumbers(Mutex<Weak<RwLock<Table>>>);

impl SharedNumbers {
    /// Returns the numbers for a new session. A table that has to be created is charged to `memory`.
    pub(super) fn open(&self, memory: &Arc<Budget>) -> SeriesNumbers {
        let mut current = self.0.lock();
        let usable = current.upgrade().filter(|table| !table.read().is_exhausted());
        let table = usable.unwrap_or_else(|| Arc::new(RwLock::new(Table::new(memory))));
        *current = Arc::downgrade(&table);
        let seen = Mutex::default();
        SeriesNumbers { table, seen }
    }
}

/// One session's access to the table.
pub(super) struct SeriesNumbers {
    table: Arc<RwLock<Table>>,
    /// The latest generation, and when the session first used it. The time is that of the client's clock, so it cannot
    /// be compared between sessions.
    seen: Mutex<Option<(u64, Timestamp)>>,
}

impl SeriesNumbers {
    /// Returns whether all numbers are used up. The session must then end, and the next one gets a new table.
    pub(super) fn is_exhausted(&self) -> bool {
        self.table.read().is_exhausted()
    }

    fn expire(&self, now: Timestamp) {
        let (generation, is_early) = {
            let table = self.table.read();
            (table.generation, table.epoch != table.charge.budget().reference_epoch())
        };
        let mut seen = self.seen.lock();
        seen.take_if(|(known, _)| *known != generation);
        let (_, since) = *seen.get_or_insert((generation, now));
        if is_early || since.abs_diff(now) >= GENERATION_MS {
            let mut table = self.table.write();
            // Another session may have rotated the table already.
            if table.generation == generation {
                table.rotate();
            }
            *seen = Some((table.generation, now));
        }
    }

    /// Replaces the series numbers in `batch` with the ingester's references. Returns the batch indexes of the series
    /// whose number is unknown.
    pub(super) fn resolve(&self, batch: &mut WriteBatch, received: Timestamp) -> Vec<u32> {
        self.expire(received);
        let table = self.table.read();
        let tenant = table.tenants.get(&batch.tenant);
        let mut unknown = Vec::new();
        for (index, series) in batch.series.iter_mut().enumerate() {
            let SeriesId::Known(number) = series.id else { continue };
            match table.get(number.0 as usize) {
                Some((owner, reference)) if Some(owner) == tenant => series.id = SeriesId::Known(*reference),
                _ => unknown.push(index as u32),
            }
        }
        unknown
    }

    /// Replaces the ingester's references in `outcome` with series numbers, assigning new numbers as needed.
    pub(super) fn number(&self, tenant: &Tenant, outcome: &mut WriteOutcome) {
        if outcome.refs.is_empty() {
            return;
        }
        // Assign numbers in batch order, so that series that are sent together get consecutive numbers.
        outcome.refs.sort_unstable();
        let mut table = self.table.write();
        let next = table.tenants.len() as u32;
        let tenant = *table.tenants.entry(tenant.clone()).or_insert(next);
        let series = outcome.refs.iter().map(|(_, reference)| (tenant, *reference));
        let mut hashes = table.prefetch(series).into_iter();
        outcome.refs.retain_mut(|(_, reference)| {
            let number = hashes.next().and_then(|hash| table.assign((tenant, *reference), hash));
            number.map(|number| *reference = SeriesRef(number as u64)).is_some()
        });
        table.update_charge();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn number(session: &SeriesNumbers, tenant: &str, references: impl IntoIterator<Item = u64>) -> Vec<u64> {
        let mut outcome = WriteOutcome {
            refs: (0..).zip(references.into_iter().map(SeriesRef)).collect(),
            ..WriteOutcome::default()
        };
        session.number(&Tenant::new(tenant).unwrap(), &mut outcome);
        outcome.refs.iter().map(|(_, number)| number.0).collect()
    }

    fn resolve(session: &SeriesNumbers, tenant: &str, number: u64, now: u64) -> Option<u64> {
        let mut batch = WriteBatch {
            tenant: Tenant::new(tenant).unwrap(),
            ..WriteBatch::default()
        };
        batch.finish_series(SeriesId::Known(SeriesRef(number)));
        let unknown = session.resolve(&mut batch, now as i64);
        match batch.series[0].id {
            SeriesId::Known(reference) if unknown.is_empty() => Some(reference.0),
            _ => None,
        }
    }

    fn sessions<const N: usize>(limit: usize) -> (Arc<Budget>, [SeriesNumbers; N]) {
        let (shared, memory) = (SharedNumbers::default(), Budget::new(limit));
        let sessions = [(); N].map(|()| shared.open(&memory));
        (memory, sessions)
    }

    #[test]
    fn memory_does_not_grow_with_the_sessions_and_is_freed_with_the_last() {
        let (memory, sessions) = sessions::<50>(1 << 30);
        let (numbers, charged) = (number(&sessions[0], "a", 100..1100), memory.used());
        assert!((16_000..40_000).contains(&charged), "{charged}");
        for session in &sessions {
            assert_eq!(number(session, "a", 100..1100), numbers);
        }
        assert_eq!(memory.used(), charged);
        drop(sessions);
        assert_eq!(memory.used(), 0);
    }

    #[test]
    fn number_resolves_only_for_its_tenant() {
        let (_, [one, other]) = sessions(1 << 30);
        assert_eq!([number(&one, "a", [7]), number(&other, "b", [7])], [[0], [1]]);
        let found = ["a", "b", "c"].map(|tenant| resolve(&other, tenant, 0, 0));
        assert_eq!(found, [Some(7), None, None]);
    }

    #[test]
    fn full_generation_evicts_the_one_before() {
        let (_, [session]) = sessions(2 * BUDGET_BYTES_PER_NUMBER);
        assert_eq!(number(&session, "a", 100..105), [0, 1, 2, 3, 4]);
        let found = [1, 2, 4, 5].map(|number| resolve(&session, "a", number, 0));
        assert_eq!(found, [None, Some(102), Some(104), None]);
    }

    #[test]
    fn series_are_forgotten_after_two_generations_whatever_the_clocks_of_the_clients() {
        let (_, sessions) = sessions::<3>(1 << 30);
        for generation in 0..10 {
            for (skew, session) in (0..).step_by(10).zip(&sessions) {
                let now = (generation + skew) * GENERATION_MS;
                let known = (0..=2 * generation).filter_map(|number| resolve(session, "a", number, now));
                let expected = (generation > 0).then_some([1, 99 + generation]);
                assert!(known.eq(expected.into_iter().flatten()), "generation {generation}");
            }
            // One series occurs in every generation, and the other is new.
            let numbers = number(&sessions[0], "a", [1, 100 + generation]);
            assert_eq!(numbers, [2 * generation, 2 * generation + 1]);
        }
    }

    #[test]
    fn early_expiry_starts_one_generation_for_all_sessions() {
        let (memory, sessions) = sessions::<3>(1 << 30);
        number(&sessions[0], "a", [7]);
        for expected in [Some(7), None] {
            memory.expire_references();
            assert!(sessions.iter().all(|session| resolve(session, "a", 0, 0) == expected));
        }
    }

    #[test]
    fn new_session_gets_a_new_table_once_the_numbers_are_used_up() {
        let (shared, memory) = (SharedNumbers::default(), Budget::new(1 << 30));
        let (old, last) = (shared.open(&memory), NUMBERS_END as u64 - 1);
        old.table.write().first = NUMBERS_END - 1;
        assert_eq!(number(&old, "a", [7, 8, 7]), [last, last]);
        let new = shared.open(&memory);
        assert_eq!(number(&new, "a", [8]), [0]);
        assert!(old.is_exhausted() && !new.is_exhausted());
        assert_eq!([0, last].map(|number| resolve(&old, "a", number, 0)), [None, Some(7)]);
    }
}
