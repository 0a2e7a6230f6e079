//! Converts blocks of a golden bucket to the columnar format. The querier's golden test includes this file too.

use model::env::{Env, Rng};
use object_store::ObjectStore;
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};
use storage::{block::BlockFormat, compact::BlockEditor};

/// Which blocks of a bucket are columnar.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Columnar {
    None,
    Half,
    All,
}

struct Counter(AtomicU64);

impl Rng for Counter {
    fn next_u64(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }
}

impl Columnar {
    pub(crate) const CASES: [Self; 3] = [Self::None, Self::Half, Self::All];

    pub(crate) async fn apply(self, env: &Env, store: Arc<dyn ObjectStore>, scratch: &Path) {
        let env = Env {
            rng: Arc::new(Counter(AtomicU64::new(1))),
            ..env.clone()
        };
        let editor = BlockEditor::open(env, store, &scratch.join("convert")).await.unwrap();
        let blocks = editor.conversions(BlockFormat::Columnar).unwrap();
        assert!(blocks.len() > 1);
        for (number, block) in blocks.iter().enumerate() {
            if self == Self::All || (self == Self::Half && number % 2 == 0) {
                editor.convert(block.ulid, BlockFormat::Columnar, false).await.unwrap();
            }
        }
    }
}
