//! Names that earlier releases published. An alias inside a module has to stay there, as a hidden re-export.

pub use crate::{
    disk::incremental_sync as paced,
    merge::{external_labels as external, hash_join as join},
};

use crate::{
    block::Block,
    gateway::{Gateway, UnreadableBlock},
};
use ulid::Ulid;

impl Block {
    #[doc(hidden)]
    pub fn suspect(&self, error: &dyn std::fmt::Display) {
        self.mark_damaged(error);
    }

    #[doc(hidden)]
    pub fn bearing_damage(&self) -> Self {
        self.tolerating_damage()
    }
}

impl Gateway {
    #[doc(hidden)]
    pub fn aside(&self) -> Vec<(Ulid, UnreadableBlock)> {
        self.unreadable_blocks()
    }
}
