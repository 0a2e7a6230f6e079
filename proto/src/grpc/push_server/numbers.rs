//! Assigns the numbers that the client of a push session sends in place of series labels.
//!
//! Numbers are assigned in generations of four hours, or less if memory is short. A number is forgotten after two generations, so that
//! series that no longer get samples do not accumulate, and is never reused. A client that uses a forgotten number is
//! told to send the labels again.

use model::{
    memory::{Budget, Charge, Consumer},
    push::{SeriesId, SeriesRef, WriteBatch, WriteOutcome},
    tenant::Tenant,
    time::Timestamp,
};
use std::{collections::HashMap, mem, sync::Arc};

/// Bytes of the memory limit per series number: the limit divided by this value is the most series that a session may
/// assign numbers to in one generation. That is more than the head accepts in that time. At the maximum the session
/// ends, and the client opens a new one.
const BUDGET_BYTES_PER_NUMBER: usize = 256;

/// Memory per entry of [`SeriesNumbers::numbers`], including the hash table's spare capacity.
const INDEX_BYTES: usize = 40;

/// Exclusive upper bound on series numbers, which must fit in 31 bits.
const NUMBERS_END: usize = 1 << 31;

/// Time in milliseconds after which a new generation of series numbers starts. A replicator resends the labels of every
/// series within this time anyway.
const GENERATION_MS: u64 = 4 * 3_600_000;

/// Identifies a series by its tenant's index in the session and its reference in the ingester.
type Series = (u32, SeriesRef);

/// Maps between the series numbers of one session and the ingester's series references.
#[derive(Default)]
pub(super) struct SeriesNumbers {
    /// Maximum number of series numbered in one generation.
    max: usize,
    tenants: HashMap<Tenant, u32>,
    /// The series that got their numbers in the current generation (four-hour period), numbered from `first`.
    young: Vec<Series>,
    /// The series that got their numbers in the previous generation (four-hour period). Their numbers end just before
    /// `first`.
    old: Vec<Series>,
    first: usize,
    /// Maps each series in `young` to its number, so that a series that is sent with labels again keeps that number.
    numbers: HashMap<Series, u32>,
    /// When the current generation of series numbers began, by the client's clock.
    began: Option<Timestamp>,
    /// The budget's [reference epoch](Budget::reference_epoch) at that time.
    epoch: u64,
    charge: Option<Charge>,
}

impl SeriesNumbers {
    fn new(max: usize) -> Self {
        Self { max, ..Self::default() }
    }

    /// Creates an empty table that is charged to `memory`, with a maximum size derived from the memory limit.
    pub(super) fn within(memory: &Arc<Budget>) -> Self {
        Self {
            charge: Some(memory.charge(Consumer::Series)),
            epoch: memory.reference_epoch(),
            ..Self::new(memory.limit() / BUDGET_BYTES_PER_NUMBER)
        }
    }

    fn charge(&self) {
        if let Some(charge) = &self.charge {
            charge.set((self.young.len() + self.old.len()) * size_of::<Series>() + self.numbers.len() * INDEX_BYTES);
        }
    }

    pub(super) fn is_full(&self) -> bool {
        self.young.len() >= self.max || self.first + self.young.len() >= NUMBERS_END
    }

    fn expire(&mut self, now: Timestamp) {
        let epoch = self
            .charge
            .as_ref()
            .map_or(0, |charge| charge.budget().reference_epoch());
        let is_early = mem::replace(&mut self.epoch, epoch) != epoch;
        if self.began.get_or_insert(now).abs_diff(now) >= GENERATION_MS || is_early {
            self.first += self.young.len();
            self.old = mem::take(&mut self.young);
            self.numbers = HashMap::new();
            self.began = Some(now);
            self.charge();
        }
    }

    fn get(&self, number: usize) -> Option<&Series> {
        match number.checked_sub(self.first) {
            Some(index) => self.young.get(index),
            None => self.old.get((number + self.old.len()).checked_sub(self.first)?),
        }
    }

    /// Replaces the session's series numbers in `batch` with the ingester's references. Returns the batch indexes of
    /// the series whose number is unknown.
    pub(super) fn resolve(&mut self, batch: &mut WriteBatch, received: Timestamp) -> Vec<u32> {
        self.expire(received);
        let tenant = self.tenants.get(&batch.tenant);
        let mut unknown = Vec::new();
        for (index, series) in batch.series.iter_mut().enumerate() {
            let SeriesId::Known(number) = series.id else { continue };
            match self.get(number.0 as usize) {
                Some((owner, reference)) if Some(owner) == tenant => series.id = SeriesId::Known(*reference),
                _ => unknown.push(index as u32),
            }
        }
        unknown
    }

    /// Replaces the ingester's references in `outcome` with the session's series numbers, assigning new numbers as
    /// needed.
    pub(super) fn number(&mut self, tenant: &Tenant, outcome: &mut WriteOutcome) {
        if outcome.refs.is_empty() {
            return;
        }
        let next = self.tenants.len() as u32;
        let tenant = *self.tenants.entry(tenant.clone()).or_insert(next);
        // Assign numbers in batch order, so that series that are sent together get consecutive numbers.
        outcome.refs.sort_unstable();
        outcome.refs.retain_mut(|(_, reference)| {
            let known = self.numbers.get(&(tenant, *reference)).copied();
            if known.is_none() && self.is_full() {
                return false;
            }
            let number = known.unwrap_or_else(|| {
                let next = (self.first + self.young.len()) as u32;
                self.young.push((tenant, *reference));
                self.numbers.insert((tenant, *reference), next);
                next
            });
            *reference = SeriesRef(u64::from(number));
            true
        });
        self.charge();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::label::Labels;

    #[test]
    fn new_series_get_no_number_once_the_table_is_full() {
        let mut numbered = SeriesNumbers::new(3);
        let tenant = Tenant::new("a").unwrap();
        let refs = (0..5).map(|index| (index, SeriesRef(100 + u64::from(index)))).collect();
        let mut outcome = WriteOutcome {
            refs,
            ..WriteOutcome::default()
        };
        numbered.number(&tenant, &mut outcome);
        assert_eq!(
            outcome.refs,
            [0, 1, 2].map(|number| (number, SeriesRef(u64::from(number))))
        );
        assert!(numbered.is_full());
        // A series that already has a number keeps it.
        let mut again = WriteOutcome {
            refs: vec![(7, SeriesRef(102)), (8, SeriesRef(103))],
            ..WriteOutcome::default()
        };
        numbered.number(&tenant, &mut again);
        assert_eq!(again.refs, [(7, SeriesRef(2))]);
        let mut batch = WriteBatch {
            tenant,
            ..WriteBatch::default()
        };
        for id in [
            SeriesId::Known(SeriesRef(2)),
            SeriesId::Known(SeriesRef(3)),
            SeriesId::New(Labels::default()),
        ] {
            batch.finish_series(id);
        }
        assert_eq!(numbered.resolve(&mut batch, 0), [1]);
        assert_eq!(batch.series[0].id, SeriesId::Known(SeriesRef(102)));
    }

    #[test]
    fn series_are_forgotten_after_two_generations_and_numbers_are_not_reused() {
        let (mut numbered, tenant) = (SeriesNumbers::new(3), Tenant::default());
        for generation in 0..10_u64 {
            let mut batch = WriteBatch::default();
            for number in 0..2 * generation {
                batch.finish_series(SeriesId::Known(SeriesRef(number)));
            }
            let unknown = numbered.resolve(&mut batch, (generation * GENERATION_MS) as i64);
            assert_eq!(unknown, Vec::from_iter(0..2 * generation.saturating_sub(1) as u32));
            let known = batch.series[unknown.len()..].iter().map(|series| series.id.clone());
            let expected = [1, 99 + generation].map(|reference| SeriesId::Known(SeriesRef(reference)));
            assert!(generation == 0 || known.eq(expected));

            // Assign numbers to two series: one that occurs in every generation, and one that is new in this
            // generation.
            let mut outcome = WriteOutcome {
                refs: vec![(0, SeriesRef(1)), (1, SeriesRef(100 + generation))],
                ..WriteOutcome::default()
            };
            numbered.number(&tenant, &mut outcome);
            let expected = [0, 1].map(|index| (index, SeriesRef(2 * generation + u64::from(index))));
            assert_eq!(outcome.refs, expected);
            assert!(!numbered.is_full());
        }
    }
}
