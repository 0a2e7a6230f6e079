//! Starts from an arbitrary `series-limits.json` or `free-space.json`. The ingester must still accept samples of its
//! series, admit or refuse new ones, and serve reads.
//!
//! The first byte selects the file, and the rest is its content.
#![no_main]
#![allow(dead_code, unused_imports, reason = "other programs use more of these modules")]
#[path = "../../src/ops/metrics/disk.rs"]
mod disk;
#[path = "../env.rs"]
mod memory;
#[path = "../seeds.rs"]
mod seeds;
#[path = "../../ingest/tests/support/mod.rs"]
mod support;

/// Stands in for the server's module, so that [`disk::watch`] measures only once.
mod env {
    pub(crate) fn spawn(_: &model::env::Env, _: &str, _: &tokio_util::sync::CancellationToken, _: impl Future) {}
}

use model::{
    env::{Env, Fs as _, memory::MemoryFs},
    label::Labels,
};
use std::{path::Path, time::Duration};
use support::{NOW, World, batch, content, push, series};

fn seeds() -> [Vec<u8>; 2] {
    let limits = serde_json::json!({
        model::tenant::Tenant::all().as_str(): {"ages": {
            "milestones": [[NOW - 7_200_000, 1], [NOW - 600_000, 3]],
            "established": [[1, 2]],
            "unchecked": [[4, 4]],
            "saved_through": 3,
        }},
        "default-tenant": {"partial_histograms": [
            {"min": NOW - 1000, "max": NOW, "families": ["latency"], "labels": {"job": "test"}},
        ]},
    });
    let hour = memory::NOW / 3_600_000;
    let space = serde_json::Map::from_iter((1..9).map(|age| ((hour - age).to_string(), (age * 1000).into())));
    [(0, limits), (1, space.into())].map(|(kind, json)| [vec![kind], json.to_string().into_bytes()].concat())
}

async fn restore_series_limits(file: &[u8]) {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    (world.settings.tenant_series_max, world.settings.maintenance_interval) = (8, Duration::from_millis(10));
    let (first, second) = ([(NOW, 1.0)], [(NOW + 1, 2.0)]);
    let ingester = world.open().await;
    push(
        &ingester,
        &batch(&Vec::from_iter((0..4).map(|n| (series(n), &first[..])))),
    )
    .await;
    ingester.shutdown().await;
    drop(ingester);
    storage::file::replace(&fs, Path::new("/data/series-limits.json"), file).unwrap();

    let ingester = world.open_when_free().await;
    let bucket = |le: usize| Labels::new([("__name__", "latency_bucket"), ("le", &le.to_string())]).unwrap();
    let labels = (0..6).map(series).chain((0..24).map(bucket));
    push(
        &ingester,
        &batch(&Vec::from_iter(labels.map(|labels| (labels, &second[..])))),
    )
    .await;
    tokio::time::sleep(Duration::from_millis(30)).await;
    assert!(content(&ingester, "default-tenant").await.len() >= 4);
    ingester.shutdown().await;
}

fn restore_free_space(env: &Env, file: &[u8]) {
    let dir = Path::new("/data");
    env.fs.create_dir(dir).unwrap();
    storage::file::replace(&*env.fs, &dir.join("free-space.json"), file).unwrap();
    disk::watch(dir, &mut Default::default(), env, &Default::default());
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| {
    memory::run(async |env| match bytes.split_first() {
        Some((kind, file)) if kind % 2 == 0 => restore_series_limits(file).await,
        Some((_, file)) => restore_free_space(&env, file),
        None => {}
    });
});
