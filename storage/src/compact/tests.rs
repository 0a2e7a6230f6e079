//! The compactor on a bucket in memory.

mod bucket;
mod world;
mod faults;
mod derived;
mod recovery;
mod cancellation;
mod columnar;
mod healing;
mod space;
mod abridged;
mod partitions;
mod untidy;
mod ownership;

use super::*;
use crate::{
    bucket::{NoCompactMark, NoQueryMark, list_blocks, missing_blocks, read_mark, write_mark},
    chunk::aggregate::RESOLUTION_5M,
};
use futures::executor::block_on;
use model::{env::memory::MemoryFs, matcher::Matcher, time::TimeRange};
use std::collections::BTreeSet;
use world::{DAY, HOUR, World};

fn days(days: u64) -> Duration {
    Duration::from_secs(days * 86_400)
}

fn editor(world: &World) -> BlockEditor {
    let env = world.env(&MemoryFs::new());
    block_on(BlockEditor::open(env, world.bucket.clone(), "/tool".as_ref())).unwrap()
}

#[test]
fn merging_ring_copies_preserves_query_results() {
    let world = World::new();
    for (hour, node) in [(0, 0), (0, 1), (2, 0), (2, 1), (2, 2)] {
        world.upload_copy(hour, node);
    }
    // Add a copy with a conflicting value, which the majority of copies overrules.
    world.upload(0, "receive tenant_id=t replica=2", &["m=a"], [50].into_iter(), |_| 1e9);
    let before = world.query("t");
    assert!(before[r#"{m="a"}"#].contains(&(50 * 60_000, 50.0)));
    let report = world.compact();
    assert_eq!((report.compacted, report.downsampled, report.deleted), (1, 2, 6));
    assert_eq!(world.query("t"), before);
    assert_eq!(world.sizes(), [(0, 48), (5, 48), (60, 8)]);
    assert_eq!(world.compact(), Report::default());
}

#[test]
fn downsample_scope_merges_copies_before_downsampling() {
    let mut world = World::new();
    world.settings.scope = Scope::Downsample;
    world.upload_copy(0, 0);
    world.upload_copy(0, 1);
    let report = world.compact();
    assert_eq!((report.compacted, report.downsampled, report.deleted), (1, 2, 0));
}

#[test]
fn late_block_is_merged_into_every_resolution() {
    let world = World::new();
    world.upload_copy(0, 0);
    world.compact();
    world.upload(0, "receive tenant_id=t replica=0", &["m=late"], 0..1, |_| 1.0);
    world.compact();
    assert_eq!(world.sizes(), [(0, 23), (5, 23), (60, 5)]);
    // A late block is also merged after the raw block for its time has expired.
    let mut world = world;
    world.settings.retention.default.raw = days(1);
    world.compact();
    world.upload(0, "receive tenant_id=t replica=0", &["m=later"], 0..1, |_| 1.0);
    world.upload_copy(0, 0);
    world.compact();
    assert_eq!(world.sizes(), [(5, 24), (60, 6)]);
}

#[test]
fn compaction_preserves_tenants_and_visible_external_labels() {
    let world = World::new();
    let streams = [
        "receive tenant_id=other replica=0",
        "receive receive_replica=0",
        "receive tenant_id=t replica=0 zone=z",
        "sidecar replica=a",
        "sidecar tenant_id=t replica=b",
        "import tenant_id=t replica=c",
    ];
    for (stream, hour) in streams.iter().flat_map(|stream| [(stream, 0), (stream, 2)]) {
        world.upload(hour, stream, &["m=a"], 0..3, |minute| minute as f64);
    }
    let before = [world.query("t"), world.query("other")];
    assert_eq!(before[0].len(), 5);
    assert_eq!(world.compact().compacted, streams.len());
    assert_eq!([world.query("t"), world.query("other")], before);
    assert_eq!(world.compact(), Report::default());
}

#[test]
fn ha_replicas_are_merged_when_deduplication_is_configured() {
    let mut world = World::new();
    world.settings.deduplication = Some(Deduplication {
        labels: vec!["replica".to_owned()],
        reduction: Reduction::Merge(|mut replicas| replicas.remove(0)),
    });
    for (replica, minute) in [("a", 0), ("b", 1)] {
        let minutes = || [minute, minute + 2].into_iter();
        world.upload(
            0,
            &format!("sidecar replica={replica} zone=z"),
            &["m=a"],
            minutes(),
            |_| 1.0,
        );
        // Removing the `replica` label reverses the sort order of these two series.
        let series = [format!("m=a replica={replica}"), format!("m=a n=b replica={replica}")];
        world.upload(
            0,
            "receive tenant_id=t replica=0",
            &[&series[0], &series[1]],
            minutes(),
            |_| 1.0,
        );
    }
    world.compact();
    let names = [r#"{m="a"}"#, r#"{m="a", n="b"}"#, r#"{m="a", zone="z"}"#];
    let first_replica = names.map(|name| (name.to_owned(), vec![(0, 1.0), (120_000, 1.0)]));
    assert_eq!(world.query("t"), first_replica.into());
}

#[test]
fn thinning_keeps_labels_and_values_and_only_the_samples_that_queries_read() {
    let mut world = World::new();
    world.settings.downsample = false;
    world.settings.deduplication = Some(Deduplication {
        labels: vec!["ha".to_owned(), "prometheus_replica".to_owned()],
        reduction: Reduction::Thin,
    });
    let first = || (0..120).filter(|minute| *minute != 30);
    world.upload(
        0,
        "sidecar ha=a z=z",
        &["m=a", "ha=db1 m=b", "ha=db2 m=b"],
        first(),
        |_| 1.0,
    );
    world.upload(0, "sidecar ha=b z=z", &["m=a"], 0..120, |_| 1.0);
    let pods = ["0", "1", "shard-1-0"].map(|pod| format!("m=c prometheus_replica=prometheus-k-{pod}"));
    world.upload(0, "sidecar z=z", &pods.each_ref().map(String::as_str), 0..120, |_| 1.0);
    world.compact();
    let minutes = |(labels, samples): (String, Vec<(i64, f64)>)| {
        assert!(samples.iter().all(|(_, value)| *value == 1.0));
        (labels, Vec::from_iter(samples.iter().map(|(at, _)| at / 60_000)))
    };
    let found = std::collections::BTreeMap::from_iter(world.query("t").into_iter().map(minutes));
    let expected: [(&str, Vec<i64>); 7] = [
        (r#"{ha="a", m="a", z="z"}"#, first().collect()),
        (
            r#"{ha="b", m="a", z="z"}"#,
            (0..=10).chain(20..=40).chain(109..120).collect(),
        ),
        (r#"{exported_ha="db1", ha="a", m="b", z="z"}"#, first().collect()),
        (r#"{exported_ha="db2", ha="a", m="b", z="z"}"#, first().collect()),
        (
            r#"{m="c", prometheus_replica="prometheus-k-0", z="z"}"#,
            (0..120).collect(),
        ),
        (
            r#"{m="c", prometheus_replica="prometheus-k-1", z="z"}"#,
            (0..=10).chain(109..120).collect(),
        ),
        (
            r#"{m="c", prometheus_replica="prometheus-k-shard-1-0", z="z"}"#,
            (0..120).collect(),
        ),
    ];
    assert_eq!(
        found,
        expected.map(|(labels, minutes)| (labels.to_owned(), minutes)).into()
    );
    assert_eq!((world.blocks().len(), world.compact()), (1, Report::default()));
}

#[test]
fn a_deletion_is_applied_to_every_resolution_and_spares_other_blocks() {
    let world = World::new();
    world.upload_copy(0, 12);
    let untouched = world.upload(478, "receive tenant_id=t zone=z", &["m=c"], 0..1, |_| 1.0);
    world.compact();
    world.delete("b", TimeRange::ALL);
    world.delete("a", TimeRange::new(0, 10 * 60_000));
    let before = world.query("t");
    let report = world.compact();
    assert_eq!((report.rewritten, report.downsampled), (4, 2));
    assert_eq!(world.query("t"), before);
    assert_eq!(world.sizes(), [(0, 1), (0, 10), (5, 1), (5, 10), (60, 1), (60, 2)]);
    assert!(world.blocks().iter().any(|meta| meta.ulid == untouched));
    for meta in world.blocks() {
        let index = crate::index::Index::open(model::env::Mapped::new(world.object(meta.ulid, "index"))).unwrap();
        assert!(index.symbols().all(|symbol| symbol != "b"));
    }
    assert_eq!(world.compact(), Report::default());
}

#[test]
fn retention_applies_by_resolution_tenant_and_selector() {
    let mut world = World::new();
    world.upload_copy(0, 12);
    let short = world.upload(0, "receive tenant_id=short", &["m=a"], 0..1, |_| 1.0);
    let retention = &mut world.settings.retention;
    retention.default.raw = days(30);
    let periods = retention.tenants.entry("short".to_owned()).or_default();
    [periods.raw, periods.five_minutes, periods.one_hour] = [days(25); 3];
    retention.series.push(SeriesRule {
        tenant: Some("t".to_owned()),
        selector: vec![Matcher::equal("m", "a")],
        period: days(22),
    });
    world.compact();
    for (day, sizes) in [
        (23, &[(0, 1), (0, 12), (5, 1), (5, 12), (60, 1), (60, 2)][..]),
        (26, &[(0, 12), (5, 12), (60, 2)]),
        (31, &[(5, 12), (60, 2)]),
    ] {
        world.clock.set(day * DAY);
        world.compact();
        assert_eq!(world.sizes(), sizes, "day {day}");
        assert_eq!(world.compact(), Report::default());
    }
    assert_eq!(
        block_on(missing_blocks(&*world.bucket, &[short].into())).unwrap(),
        BTreeSet::new()
    );
}

#[test]
fn damaged_blocks_are_quarantined_and_the_others_are_still_compacted() {
    let world = World::new();
    let [chunk, index, meta, ..] = [0, 2, 4, 6, 8].map(|hour| world.upload_copy(hour, 12));
    world.damage(chunk);
    world.put(index, "index", b"short".to_vec());
    world.put(meta, "meta.json", b"{".to_vec());
    let report = world.compact();
    assert_eq!((report.quarantined, report.compacted, report.downsampled), (3, 1, 2));
    let mark: NoCompactMark = block_on(read_mark(&*world.bucket, chunk)).unwrap().unwrap();
    assert_eq!(mark.reason, QUARANTINE_REASON);
    assert!(mark.details.contains("checksum"), "{}", mark.details);
    let Repair::Salvaged(Outcome::Written(repaired)) = block_on(editor(&world).repair(chunk)).unwrap() else {
        panic!("not salvaged");
    };
    assert_eq!(repaired.stats.num_samples, 12);
    assert_eq!(world.compact().quarantined, 2);
    assert!(world.sizes().contains(&(5, 60)));
}

#[test]
fn inputs_of_a_damaged_merge_result_are_restored_instead_of_deleted() {
    let mut world = World::new();
    (world.settings.delete_delay, world.settings.downsample) = (days(2), false);
    world.upload_copy(0, 0);
    world.upload_copy(0, 1);
    let before = world.query("t");
    assert_eq!(world.compact().deleted, 0);
    let result = world.blocks()[0].ulid;
    world.damage(result);
    world.settings.downsample = true;
    let repaired = world.fork();
    assert_eq!(block_on(editor(&repaired).repair(result)).unwrap(), Repair::Restored(2));
    assert_eq!(repaired.query("t"), before);
    let report = world.compact();
    assert_eq!((report.restored, report.quarantined, report.deleted), (2, 0, 0));
    world.clock.set(30 * DAY);
    world.compact();
    assert_eq!((world.query("t"), world.sizes().len()), (before, 3));
}

#[test]
fn no_query_mark_survives_a_rewrite_and_prevents_downsampling() {
    let world = World::new();
    world.upload_copy(0, 0);
    let mark = NoQueryMark {
        id: world.upload_copy(2, 0),
        version: 1,
        details: String::new(),
        no_query_time: 0,
        reason: "manual".to_owned(),
    };
    block_on(write_mark(&*world.bucket, mark.id, &mark)).unwrap();
    world.delete("b", TimeRange::ALL);
    let before = world.query("t");
    assert_eq!(world.compact().rewritten, 2);
    assert_eq!(world.query("t"), before);
    assert_eq!(
        world
            .blocks()
            .iter()
            .filter(|meta| meta.resolution() == RESOLUTION_5M)
            .count(),
        1
    );
}

#[test]
fn compactor_skips_a_job_leased_by_another_compactor_and_a_dry_run_changes_nothing() {
    let world = World::new();
    world.upload_copy(0, 0);
    world.upload_copy(0, 1);
    let listing = block_on(list_blocks(&*world.bucket)).unwrap();
    let steps = block_on(world.compactor(world.bucket.clone(), &MemoryFs::new()).preview()).unwrap();
    assert_eq!(steps.len(), 3, "{steps:?}");
    let other = block_on(Leases::open(
        world.bucket.clone(),
        world.clock.clone(),
        "other".to_owned(),
    ))
    .unwrap();
    let name = format!("{}-0", retention::digest(r#"{tenant_id="t"}"#));
    assert!(block_on(other.acquire(&name)).unwrap());
    assert_eq!(world.compact().leased, 1);
    assert_eq!(block_on(list_blocks(&*world.bucket)).unwrap(), listing);
    block_on(other.release(&name, None));
    assert_eq!(world.compact().compacted, 1);
}
