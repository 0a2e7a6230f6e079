//! The IDs under which the imports of one block are stored.
//!
//! Readers cache a block by its ID, and deletion requests name that ID, so only the first import of the unchanged block
//! keeps its ID. Compaction keeps nothing of a block but its ID, so the IDs of other imports must show their origin:
//! their random part has 48 bits of a hash of the original ID, 24 of a hash of the labels that the series gained, and a
//! counter.

use model::label::Labels;
use sha2::{Digest as _, Sha256};
use ulid::Ulid;

/// The IDs of a block whose series have gained some labels.
#[derive(Clone, Copy)]
pub(super) struct Ids {
    original: Ulid,
    /// The first derived ID.
    first: Ulid,
}

fn hash(text: &str, bytes: usize) -> u128 {
    (Sha256::digest(text)[..bytes].iter()).fold(0, |hash, byte| hash << 8 | u128::from(*byte))
}

impl Ids {
    pub(super) fn new(original: Ulid, gained: &Labels) -> Self {
        let variant = if gained.is_empty() {
            0
        } else {
            hash(&gained.to_string(), 3).max(1)
        };
        let random = hash(&original.to_string(), 6) << 32 | variant << 8;
        let first = Ulid::from_parts(original.timestamp_ms(), random);
        Self { original, first }
    }

    fn is_unchanged(self) -> bool {
        self.first.0 as u32 == 0
    }

    /// Returns the IDs in the order in which they are used.
    pub(super) fn iter(self) -> impl Iterator<Item = Ulid> {
        let derived = (0..=u128::from(u8::MAX)).map(move |number| Ulid(self.first.0 + number));
        self.is_unchanged().then_some(self.original).into_iter().chain(derived)
    }

    pub(super) fn contains(self, id: Ulid) -> bool {
        id.0 >> 8 == self.first.0 >> 8 || (id == self.original && self.is_unchanged())
    }

    /// Whether `id` is that of an import of the same block, whatever labels its series gained.
    pub(super) fn is_related(self, id: Ulid) -> bool {
        id.0 >> 32 == self.first.0 >> 32 || id == self.original
    }
}
