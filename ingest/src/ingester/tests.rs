//! Tests of states that the public API cannot produce.

use super::*;
use crate::support::*;
use model::env::memory::MemoryFs;

#[tokio::test(start_paused = true)]
async fn stale_ref_does_not_resolve_to_the_new_series_in_its_slot() {
    let ingester = World::in_memory(&MemoryFs::new()).open().await;
    let one: &[_] = &[(NOW, 1.0)];
    let old = push(&ingester, &batch(&[(series(1), one)])).await.refs[0].1;
    let mut by_ref = WriteBatch::default();
    by_ref.finish_series(SeriesId::Known(old));
    assert_eq!(ingester.labels_of(&by_ref, 0), Some(series(1)));
    let core = ingester.core();
    let (slot, _) = core.decode_ref(old);
    core.head.with(slot, |shard, row| shard.remove(row));
    core.head.index.write().drop_series(slot);
    let new = push(&ingester, &batch(&[(series(2), one)])).await.refs[0].1;
    assert_eq!(core.decode_ref(new).0, slot);
    assert_eq!(ingester.labels_of(&by_ref, 0), None);
}
