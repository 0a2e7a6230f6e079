//! Tests of exemplars in blocks: window boundaries, power loss, tenants and retention.

use crate::support::*;
use ingest::{Ingester, IngesterParts};
use model::{
    env::memory::MemoryFs,
    label::Labels,
    matcher::Matcher,
    push::{Push, SeriesId, WriteBatch},
    sample::{Exemplar, FloatSample},
    select::SelectTenants,
    tenant::Tenant,
    time::{TimeRange, Timestamp, block_start},
};
use std::time::Duration;

/// Writes a sample at `at` with an exemplar at `seen`.
async fn write(ingester: &Ingester, tenant: &str, at: Timestamp, seen: Timestamp) {
    let mut batch = WriteBatch::default();
    let (value, labels) = (1.0, Labels::empty().with("trace_id", tenant));
    batch.tenant = Tenant::new(tenant).unwrap();
    batch.floats.push(FloatSample { at, value, start: 0 });
    batch.exemplars.push(Exemplar {
        labels,
        value,
        at: seen,
    });
    batch.finish_series(SeriesId::New(series(0)));
    assert_eq!(ingester.push(&batch, NOW).await.unwrap().exceptions, []);
}

async fn times(ingester: &Ingester, tenant: &str, range: TimeRange) -> Vec<Timestamp> {
    let select = ingester.tenant(&Tenant::new(tenant).unwrap());
    let found = select
        .exemplars(vec![vec![Matcher::equal("series", "0")]], range)
        .await
        .unwrap();
    assert!(found.warnings.is_empty());
    let all = Vec::from_iter(found.items.iter().flat_map(|series| &series.exemplars));
    assert!(all.iter().all(|one| one.labels.get("trace_id") == Some(tenant)));
    all.iter().map(|one| one.at).collect()
}

#[tokio::test(start_paused = true)]
async fn exemplars_from_the_window_before_their_sample_reach_a_block_despite_power_losses() {
    let (mut fs, window) = (MemoryFs::new(), block_start(NOW));
    let mut world = World::in_memory(&fs);
    // The head keeps only one exemplar, so earlier ones must come from blocks.
    world.settings.tenant_exemplars_max = 1;
    let points = [(window + 5, window - 5), (window + 20, window + 4), (NOW, NOW)];
    for (round, (at, seen)) in (0..).zip(points) {
        for cuts in [false, true] {
            let ingester = world.open().await;
            if cuts {
                assert_eq!(ingester.cut_now().await.unwrap().len(), 2);
            } else {
                write(&ingester, "a", at, seen).await;
                write(&ingester, "b", at, seen).await;
            }
            fs = fs.power_loss(round);
            drop(ingester);
            world.next_process(&fs);
        }
    }
    let ingester = world.open().await;
    for tenant in ["a", "b"] {
        assert_eq!(
            times(&ingester, tenant, TimeRange::ALL).await,
            points.map(|(_, seen)| seen)
        );
        assert_eq!(
            times(&ingester, tenant, TimeRange::new(0, window - 1)).await,
            [window - 5]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn expired_exemplars_are_hidden_in_the_head_and_in_blocks() {
    let parts = IngesterParts {
        exemplar_retention: Some(Box::new(|tenant| {
            (tenant.as_str() == "a").then_some(Duration::from_secs(600))
        })),
        ..IngesterParts::default()
    };
    let ingester = World::in_memory(&MemoryFs::new()).open_with(parts).await;
    let old = NOW - 1_800_000;
    for (tenant, at) in [("a", old), ("a", NOW), ("b", old), ("b", NOW)] {
        write(&ingester, tenant, at, at).await;
    }
    for _ in 0..2 {
        assert_eq!(times(&ingester, "a", TimeRange::ALL).await, [NOW]);
        assert_eq!(times(&ingester, "b", TimeRange::ALL).await, [old, NOW]);
        ingester.cut_now().await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_cut_on_a_full_disk_loses_no_exemplar() {
    for room in (0..2000).step_by(100) {
        let fs = MemoryFs::new();
        let mut world = World::in_memory(&fs);
        world.settings.tenant_exemplars_max = 1;
        let ingester = world.open().await;
        write(&ingester, "a", NOW, NOW - 5).await;
        fs.set_capacity(Some(fs.used() + room));
        let cut = ingester.cut_now().await;
        assert!(room > 0 || cut.is_err());
        fs.set_capacity(None);
        tokio::time::sleep(Duration::from_secs(10)).await;
        ingester.cut_now().await.unwrap();
        write(&ingester, "a", NOW + 1, NOW).await;
        assert_eq!(times(&ingester, "a", TimeRange::ALL).await, [NOW - 5, NOW], "{room}");
    }
}
