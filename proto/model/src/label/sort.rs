//! Sorts by label sets without comparing them in pairs, which would cost two cache misses each time.
//!
//! Each round sorts integers that hold the first bytes in which the sets differ. Ties go into another round.

use super::Labels;

/// Fewer sets fit the cache, and are compared whole.
const KEYED_MIN: usize = 24;

/// Bounds the work on sets of which each round separates only a few.
const ROUNDS_MAX: usize = 8;

/// A key has this many bytes of text, then one for their number, and four for the index of its set.
const KEY_TEXT_BYTES: usize = 11;

/// How many sets ahead to prefetch.
const AHEAD: usize = 8;

/// Sorts `items` by their labels. The sort is stable, and needs 16 bytes per item.
pub fn sort_by_labels<T>(items: &mut [T], labels: impl Fn(&T) -> &Labels) {
    if items.is_sorted_by(|a, b| labels(a) <= labels(b)) {
        return;
    }
    let count = u32::try_from(items.len()).expect("a read holds fewer than 2³² series");
    let mut keys = Vec::from_iter((0..count).map(u128::from));
    sort_keys(&mut keys, &|key| labels(&items[index_of(key)]), 0);
    // Follows each cycle of the permutation.
    for start in 0..keys.len() {
        let mut to = start;
        loop {
            let from = index_of(std::mem::replace(&mut keys[to], to as u128));
            if from == start {
                break;
            }
            items.swap(to, from);
            to = from;
        }
    }
}

fn index_of(key: u128) -> usize {
    key as u32 as usize
}

fn sort_keys<'a>(keys: &mut [u128], labels: &dyn Fn(u128) -> &'a Labels, round: usize) {
    keys.iter().take(KEYED_MIN).for_each(|key| labels(*key).prefetch());
    if keys.len() < KEYED_MIN || round == ROUNDS_MAX {
        return keys.sort_unstable_by(|a, b| labels(*a).cmp(labels(*b)).then(a.cmp(b)));
    }
    let set = |keys: &[u128], at: usize| {
        keys.get(at + AHEAD).inspect(|ahead| labels(**ahead).prefetch());
        labels(keys[at])
    };
    let (string, offset) = first_difference(set(keys, 0), (1..keys.len()).map(|at| set(keys, at)));
    for at in 0..keys.len() {
        let ((text, ends), mut key) = (set(keys, at).raw(), [0; 16]);
        if let Some(end) = ends.get(string) {
            let len = (*end as usize - offset).min(KEY_TEXT_BYTES);
            key[..len].copy_from_slice(&text.as_bytes()[offset..offset + len]);
            key[KEY_TEXT_BYTES] = 1 + len as u8;
        }
        keys[at] = u128::from_be_bytes(key) | index_of(keys[at]) as u128;
    }
    keys.sort_unstable();
    for tied in keys.chunk_by_mut(|a, b| a >> 32 == b >> 32).filter(|run| run.len() > 1) {
        sort_keys(tied, labels, round + 1);
    }
}

/// Returns the index of the first name or value in which any sets differ, and the offset in their text up to which all
/// agree.
fn first_difference<'a>(first: &Labels, others: impl Iterator<Item = &'a Labels>) -> (usize, usize) {
    let (mut text, mut ends) = (first.raw().0.as_bytes(), first.raw().1);
    for (other_text, other_ends) in others.map(Labels::raw) {
        (text, ends) = (common(text, other_text.as_bytes()), common(ends, other_ends));
        for end in [first.raw().1, other_ends].iter().filter_map(|all| all.get(ends.len())) {
            text = &text[..text.len().min(*end as usize)];
        }
    }
    (ends.partition_point(|end| *end as usize <= text.len()), text.len())
}

/// Returns the longest common prefix.
fn common<'a, T: PartialEq>(one: &'a [T], other: &[T]) -> &'a [T] {
    match other.starts_with(one) {
        true => one,
        false => &one[..one.iter().zip(other).take_while(|(a, b)| a == b).count()],
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::{collection, prelude::*};

    proptest! {
        #[test]
        fn the_order_is_that_of_a_stable_sort_by_pairs(
            sets in collection::vec(collection::btree_map("a[a\0]?", "(a{10})?[\0aéè]{0,2}", 0..4), 1..40),
            picks in collection::vec(any::<usize>(), 0..400),
        ) {
            let labels = picks.iter().map(|pick| Labels::new(&sets[pick % sets.len()]).unwrap());
            let mut sorted = Vec::from_iter(labels.enumerate());
            let mut expected = sorted.clone();
            expected.sort_by(|a, b| a.1.iter().cmp(b.1.iter()));
            sort_by_labels(&mut sorted, |item| &item.1);
            prop_assert_eq!(sorted, expected);
        }
    }
}
