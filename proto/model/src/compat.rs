//! Names that earlier releases published. An alias inside a module has to stay there, as a hidden re-export.

pub use crate::cpu::{self as processor, prefetch as near};

use crate::select::SelectRequest;

impl SelectRequest {
    #[doc(hidden)]
    pub fn asks_block(&self, ulid: &str) -> bool {
        self.includes_block(ulid)
    }

    #[doc(hidden)]
    pub fn asks_bucket_block(&self, ulid: &str) -> bool {
        self.includes_bucket_block(ulid)
    }
}
