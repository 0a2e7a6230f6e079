//! Numbers the match groups of a binary operator's operands.

use crate::{
    ast::Matching,
    operator::{
        PARALLEL_LABELS_CHUNK, PARALLEL_SERIES_PER_ROUND,
        column::{Matrix, is_metadata},
    },
};
use foldhash::fast::RandomState;
use hashbrown::HashTable;
use model::{cpu::yield_in_loop, label::Labels};
use rayon::prelude::*;
use std::hash::{BuildHasher as _, Hash as _, Hasher as _};

/// The match group id of each column on both sides. Columns with the same id can match.
pub(super) struct Signatures {
    pub(super) left: Vec<u32>,
    pub(super) right: Vec<u32>,
    /// Number of distinct match group ids.
    pub(super) count: usize,
}

/// Returns whether the label `name` takes part in matching.
pub(super) fn is_matched(matching: &Matching, name: &str) -> bool {
    let named = matching.labels.iter().any(|label| label == name);
    if matching.on {
        named
    } else {
        !named && !is_metadata(name)
    }
}

fn matched<'a>(matching: &Matching, labels: &'a Labels) -> impl Iterator<Item = (&'a str, &'a str)> {
    labels.iter().filter(|(name, _)| is_matched(matching, name))
}

/// Assigns an id to each distinct combination of matching label values.
pub(super) fn signatures(matching: &Matching, left: &Matrix, right: &Matrix) -> Signatures {
    let (hashing, mut known) = (RandomState::default(), HashTable::<(u64, &Labels, u32)>::new());
    let is_same = |one: &Labels, other: &Labels| matched(matching, one).eq(matched(matching, other));
    // The right side is usually the smaller one, with a series for each group.
    let [right, left] = [right, left].map(|side| {
        let mut ids = Vec::with_capacity(side.columns.len());
        for round in side.columns.chunks(PARALLEL_SERIES_PER_ROUND) {
            // The thread pool looks up the groups known from earlier rounds; this thread then inserts the new groups.
            let found = round.par_iter().with_min_len(PARALLEL_LABELS_CHUNK).map(|column| {
                yield_in_loop();
                let mut hasher = hashing.build_hasher();
                matched(matching, &column.labels).for_each(|pair| pair.hash(&mut hasher));
                let hash = hasher.finish();
                let entry = known.find(hash, |entry| entry.0 == hash && is_same(entry.1, &column.labels));
                entry.map(|entry| entry.2).ok_or((hash, &column.labels))
            });
            for found in found.collect::<Vec<_>>() {
                ids.push(found.unwrap_or_else(|(hash, labels)| {
                    let next = known.len() as u32;
                    let entry = known.entry(
                        hash,
                        |entry| entry.0 == hash && is_same(entry.1, labels),
                        |entry| entry.0,
                    );
                    entry.or_insert((hash, labels, next)).get().2
                }));
            }
        }
        ids
    });
    Signatures {
        left,
        right,
        count: known.len(),
    }
}
