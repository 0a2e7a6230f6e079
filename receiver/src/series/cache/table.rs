//! The routes of one tenant: slots in first-seen order, found by prediction or through a hash index.
//!
//! A remote write shard sends its series in the same order each time, so the series behind the last one is guessed from
//! what followed it before, and the guess is checked against the stored hash: one comparison of memory that lies next to
//! the last one, where an index would go to a random place. A wrong guess costs the index lookup and corrects the guess.
//!
//! When guesses keep being wrong, as for a sender whose order is another one each time, the reader is *lost*: then the caller collects
//! keys and has them looked up together ([`RouteReader::find_lost`]). Each look-up waits for two places in memory, one of the index and
//! the slot. Those of many keys are fetched before, place by place ([`Half::fetch`]), so that the waits happen at the same time.

use super::Key;
use model::{cpu::prefetch::prefetch, push::SeriesRef, slots::SlotTable};
use parking_lot::{RwLock, RwLockReadGuard};
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// Number of a slot in its half.
type SlotNumber = u32;

/// No slot has this number.
const NO_SLOT: SlotNumber = SlotNumber::MAX;

struct Slot {
    key: Key,
    /// The taker's number of the series; replaced in place when the taker numbers anew.
    reference: AtomicU64,
    /// The slot that followed when this one was last used.
    next: AtomicU32,
    /// Where in its message the labels of the series end, or 0. Part of the key's bytes, so it never changes.
    labels_end: AtomicU32,
}

const _: () = assert!(size_of::<Slot>() == 32, "two slots share a cache line");

/// By which the index knows a key.
#[inline]
fn hash(key: Key) -> u32 {
    (key.spread() >> 32) as u32
}

/// One generation of routes.
#[derive(Default)]
pub(crate) struct Half {
    slots: Vec<Slot>,
    index: SlotTable,
}

impl Half {
    fn find(&self, key: Key) -> Option<SlotNumber> {
        self.index
            .find(hash(key), |number| self.slots[number as usize].key == key)
    }

    /// Has fetched what the look-ups of some keys will read: first the index for all of them, then the slots. Gives for each the number
    /// of the slot that is it most likely.
    #[inline(never)]
    fn fetch(&self, keys: impl Iterator<Item = Key> + Clone) -> [SlotNumber; FETCHED_MAX] {
        keys.clone().for_each(|key| self.index.prefetch(hash(key)));
        let mut numbers = [NO_SLOT; FETCHED_MAX];
        for (number, key) in numbers.iter_mut().zip(keys) {
            // The first one whose hash looks right, without looking at its slot.
            *number = self.index.find(hash(key), |_| true).unwrap_or(NO_SLOT);
            if let Some(slot) = self.slots.get(*number as usize) {
                prefetch(slot);
            }
        }
        numbers
    }

    /// Adds a route or renews it; whether it was added.
    fn put(&mut self, key: Key, reference: SeriesRef) -> bool {
        if let Some(number) = self.find(key) {
            self.slots[number as usize]
                .reference
                .store(reference.0, Ordering::Relaxed);
            return false;
        }
        let number = self.slots.len() as SlotNumber;
        // What is learnt together stood together in a request, so the next slot is the first guess.
        self.slots.push(Slot {
            key,
            reference: AtomicU64::new(reference.0),
            next: AtomicU32::new(number.wrapping_add(1)),
            labels_end: AtomicU32::new(0),
        });
        self.index.add(hash(key), number);
        true
    }
}

#[derive(Default)]
struct Halves {
    young: Half,
    old: Half,
    /// Whether they rotated since [`Routes::age`]: twice in a row would forget what is in use.
    has_rotated: bool,
}

/// The routes of one tenant.
#[derive(Default)]
pub(crate) struct Routes {
    halves: RwLock<Halves>,
}

impl Routes {
    /// For looking up the series of one request; others may do so at the same time.
    pub(crate) fn reader(&self) -> RouteReader<'_> {
        RouteReader {
            halves: self.halves.read(),
            last: NO_SLOT,
            expected: NO_SLOT,
            guessed: false,
            strays: 0,
        }
    }

    /// Adds and renews routes; answers how many were added.
    pub(super) fn learn(&self, learnt: &[(Key, SeriesRef)]) -> usize {
        let young = &mut self.halves.write().young;
        let mut added = 0;
        for near in learnt.chunks(FETCHED_MAX) {
            young.fetch(near.iter().map(|(key, _)| *key));
            let new = near.iter().filter(|(key, reference)| young.put(*key, *reference));
            added += new.count();
        }
        added
    }

    /// Makes the young half the old one. The one forgotten is handed out, to be dropped where no lock is held.
    pub(super) fn rotate(&self) -> Half {
        let mut halves = self.halves.write();
        halves.has_rotated = true;
        let young = std::mem::take(&mut halves.young);
        std::mem::replace(&mut halves.old, young)
    }

    /// Rotates, unless that has happened since the last call.
    pub(super) fn age(&self) -> Option<Half> {
        let has_rotated = self.halves.read().has_rotated;
        let forgotten = (!has_rotated).then(|| self.rotate());
        self.halves.write().has_rotated = false;
        forgotten
    }

    pub(super) fn young_len(&self) -> usize {
        self.halves.read().young.slots.len()
    }

    pub(super) fn len(&self) -> usize {
        let halves = self.halves.read();
        halves.young.slots.len() + halves.old.slots.len()
    }
}

/// What is known of a spelling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Found {
    /// Its series has this number.
    Known(SeriesRef),
    /// The same, but it is about to be forgotten and should be learnt again.
    Fading(SeriesRef),
    /// Nothing.
    Missing,
}

/// Looks up the series of one request in their order.
pub(crate) struct RouteReader<'a> {
    halves: RwLockReadGuard<'a, Halves>,
    /// Slot of the series before.
    last: SlotNumber,
    /// Slot of the series that followed that one when it was last used.
    expected: SlotNumber,
    /// Whether the one before had been guessed.
    guessed: bool,
    /// Wrong guesses, less the right ones since.
    strays: u32,
}

/// Goes from one series to the one that is expected behind it. Small enough to stay in registers.
#[derive(Clone, Copy)]
pub(crate) struct Steps<'a> {
    slots: &'a [Slot],
    last: SlotNumber,
    expected: SlotNumber,
}

impl Steps<'_> {
    /// The number of the next series, if it is the one that is expected. If not, nothing changes.
    #[inline(always)]
    pub(crate) fn go_on(&mut self, key: Key) -> Option<SeriesRef> {
        let slot = self.slots.get(self.expected as usize).filter(|slot| slot.key == key)?;
        (self.last, self.expected) = (self.expected, slot.next.load(Ordering::Relaxed));
        Some(SeriesRef(slot.reference.load(Ordering::Relaxed)))
    }

    /// Where the labels end of the series that is expected next, if that is known.
    #[inline(always)]
    pub(crate) fn expected_labels_end(&self) -> Option<usize> {
        let slot = self.slots.get(self.expected as usize)?;
        match slot.labels_end.load(Ordering::Relaxed) {
            0 => None,
            end => Some(end as usize),
        }
    }

    /// The last slot, and the one that is expected.
    #[inline(always)]
    pub(crate) fn place(&self) -> (SlotNumber, SlotNumber) {
        (self.last, self.expected)
    }
}

/// After so many wrong guesses a reader is lost. At the beginning of a request, and where a target came or went, there are a few.
const LOST: u32 = 8;

/// So many look-ups are prepared together at most. Processors wait for ten to twenty places in memory at a time.
pub(crate) const FETCHED_MAX: usize = 32;

impl RouteReader<'_> {
    /// The slot that is expected next.
    #[inline(always)]
    fn expected(&self) -> Option<&Slot> {
        self.halves.young.slots.get(self.expected as usize)
    }

    /// Where the labels end of the series that is expected next, if that is known. While guesses are wrong, as in a new order, nothing
    /// is expected: trying would cost a hash each time.
    #[inline(always)]
    pub(crate) fn expected_labels_end(&self) -> Option<usize> {
        self.steps().expected_labels_end().filter(|_| self.guessed)
    }

    /// Whether the series that is expected next has this key.
    #[inline]
    pub(crate) fn is_expected(&self, key: Key) -> bool {
        self.expected().is_some_and(|slot| slot.key == key)
    }

    /// Remembers where the labels end of the series that was just found.
    #[inline]
    pub(crate) fn note_labels_end(&self, end: usize) {
        if let Some(slot) = self.halves.young.slots.get(self.last as usize)
            && let Ok(end) = u32::try_from(end)
            && slot.labels_end.load(Ordering::Relaxed) != end
        {
            slot.labels_end.store(end, Ordering::Relaxed);
        }
    }

    /// The number of the next series, if it is the one that is expected. If not, nothing changes.
    #[inline(always)]
    fn go_on(&mut self, key: Key) -> Option<SeriesRef> {
        let mut steps = self.steps();
        let reference = steps.go_on(key)?;
        let place = steps.place();
        self.went_on(place);
        Some(reference)
    }

    /// For a row of series that are expected; [`Self::went_on`] takes note of the place that it ends at.
    #[inline(always)]
    pub(crate) fn steps(&self) -> Steps<'_> {
        Steps {
            slots: &self.halves.young.slots,
            last: self.last,
            expected: self.expected,
        }
    }

    /// Takes note of at least one series that was expected.
    #[inline(always)]
    pub(crate) fn went_on(&mut self, (last, expected): (SlotNumber, SlotNumber)) {
        (self.last, self.expected) = (last, expected);
        (self.guessed, self.strays) = (true, 0);
    }

    /// The route of the next series.
    #[inline]
    pub(crate) fn find(&mut self, key: Key) -> Found {
        match self.go_on(key) {
            Some(reference) => Found::Known(reference),
            None => self.search(key, NO_SLOT),
        }
    }

    /// Whether guessing does not work at the moment.
    #[inline]
    pub(crate) fn is_lost(&self) -> bool {
        self.strays >= LOST
    }

    /// Looks up some keys, at most [`FETCHED_MAX`], without trying guesses: each would wait for one more place in memory. But whether they
    /// would have been right is noted, so that the reader finds its way again.
    pub(crate) fn find_lost(&mut self, keys: impl Iterator<Item = Key> + Clone) -> [Found; FETCHED_MAX] {
        let likely = self.halves.young.fetch(keys.clone());
        let mut all = [Found::Missing; FETCHED_MAX];
        for ((found, key), likely) in all.iter_mut().zip(keys).zip(likely) {
            let guess = self.expected;
            *found = self.search(key, likely);
            if guess == self.last && guess != NO_SLOT {
                self.guessed = true;
                self.strays = self.strays.saturating_sub(2);
            }
        }
        all
    }

    /// Without a guess, or after a wrong one; apart, so that the loops around stay short. `likely` is the slot that the index has for the key, if that was asked already.
    #[inline(never)]
    fn search(&mut self, key: Key, likely: SlotNumber) -> Found {
        self.guessed = false;
        self.strays = (self.strays + 1).min(2 * LOST);
        let young = &self.halves.young;
        let is_it = young.slots.get(likely as usize).is_some_and(|slot| slot.key == key);
        let number = if is_it { Some(likely) } else { young.find(key) };
        let Some(number) = number else {
            (self.last, self.expected) = (NO_SLOT, NO_SLOT);
            return match self.halves.old.find(key) {
                Some(number) => Found::Fading(self.halves.old.reference(number)),
                None => Found::Missing,
            };
        };
        if let Some(last) = self.halves.young.slots.get(self.last as usize) {
            last.next.store(number, Ordering::Relaxed);
        }
        (self.last, self.expected) = (
            number,
            self.halves.young.slots[number as usize].next.load(Ordering::Relaxed),
        );
        Found::Known(self.halves.young.reference(number))
    }
}

impl Half {
    fn reference(&self, number: SlotNumber) -> SeriesRef {
        SeriesRef(self.slots[number as usize].reference.load(Ordering::Relaxed))
    }
}
