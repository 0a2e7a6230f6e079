//! Remembers which remote write 2.0 symbol tables were seen recently.
//!
//! Cache entries keyed by raw reference bytes are useful only if their symbol table repeats. A sender whose requests
//! start with a different series each time never repeats a table, and would fill the cache with dead entries. The set
//! is bounded and shared by all tenants. Forgetting a table only makes the next request hash its symbols.

use super::Key;
use hashbrown::HashSet;
use tracing_mutex::parkinglot::Mutex;

/// Minimum number of symbol table keys that one generation can hold. Two full generations take about 1 MiB.
const TABLES_MAX: usize = 16_384;

/// Number of series cache entries per remembered symbol table. It sets a generation's capacity when the result exceeds
/// `TABLES_MAX`.
const ENTRIES_PER_TABLE: usize = 512;

pub(super) struct Tables {
    max: usize,
    /// The young and the old generation of table keys.
    generations: Mutex<(HashSet<Key>, HashSet<Key>)>,
}

impl Tables {
    pub(super) fn new(entries_max: usize) -> Self {
        Self {
            max: TABLES_MAX.max(entries_max / ENTRIES_PER_TABLE),
            generations: Mutex::default(),
        }
    }

    /// Records `table` and returns whether it was already known.
    pub(super) fn was_seen_before(&self, table: Key) -> bool {
        let mut generations = self.generations.lock();
        let (young, old) = &mut *generations;
        if !young.insert(table) {
            return true;
        }
        let known = old.contains(&table);
        if young.len() >= self.max {
            *old = std::mem::take(young);
        }
        known
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn symbol_table_is_remembered_until_two_generations_of_other_tables_have_filled() {
        let tables = Tables::new(0);
        let key = |number: usize| Key::from_number(number as u64);
        assert!(!tables.was_seen_before(key(0)));
        assert!(tables.was_seen_before(key(0)));
        (1..TABLES_MAX).for_each(|number| assert!(!tables.was_seen_before(key(number))));
        assert!(tables.was_seen_before(key(0)), "in the old half");
        (TABLES_MAX..4 * TABLES_MAX).for_each(|number| assert!(!tables.was_seen_before(key(number))));
        assert!(!tables.was_seen_before(key(0)));
        assert!(tables.generations.lock().0.len() <= TABLES_MAX);
    }
}
