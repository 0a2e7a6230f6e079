//! Scrubbing, repairs that keep what is intact, and merging a backup back.

use super::{
    days, editor,
    world::{DAY, HOUR, World},
};
use crate::{
    block::BlockFormat::{self, Columnar, Thanos},
    bucket::{block_object, delete_block, delete_object},
    chunk::aggregate::RESOLUTION_5M,
    compact::{Compactor, Repair, SeriesRule, Wanted},
};
use futures::executor::block_on;
use model::{env::memory::MemoryFs, matcher::Matcher, time::TimeRange};
use std::time::Duration;

fn compacted(format: BlockFormat) -> World {
    let mut world = World::new();
    world.settings.block_format = Some(format);
    world.upload_copy(0, 12);
    world.compact();
    world
}

fn scrub(world: &World) -> Compactor {
    let mut compactor = world.compactor(world.bucket.clone(), &MemoryFs::new());
    block_on(compactor.run_once(&|_| {})).unwrap();
    block_on(compactor.scrub()).unwrap();
    compactor
}

/// Runs the merges of a restore, and returns the number of samples and windows that came back.
fn merge_back(world: &World, backup: &World, wanted: &Wanted) -> u64 {
    let ids = Vec::from_iter(backup.blocks().iter().map(|meta| meta.ulid));
    let (target, backup, mut written, mut samples) = (editor(world), editor(backup), Vec::new(), 0);
    for group in block_on(target.plan_restore(&backup, &ids, wanted)).unwrap().merges {
        let merged = block_on(target.merge_back(&backup, &group, wanted, &written)).unwrap();
        samples += merged.samples;
        written.extend(merged.meta);
    }
    samples
}

fn only(value: &str) -> Wanted {
    Wanted {
        selectors: vec![vec![Matcher::equal("m", value)]],
        ..Wanted::default()
    }
}

#[test]
fn a_flipped_bit_in_a_columnar_block_is_hidden_from_queries_and_healed() {
    for name in ["series/000001", "columns/000001", "meta.json"] {
        let world = compacted(Columnar);
        let (before, raw) = (world.query("t"), world.ids(0)[0]);
        let mut bytes = world.object(raw, name);
        bytes[5] ^= 4;
        world.put(raw, name, bytes);
        assert_eq!(world.query("t"), before);
        assert_eq!(scrub(&world).metrics.healed.get(), 1, "{name}");
        assert_eq!(block_on(editor(&world).damage(world.ids(0)[0])).unwrap(), None);
        assert_eq!(world.query("t"), before);
    }
}

#[test]
fn scrubbing_keeps_to_its_budget_across_restarts_and_quarantines_what_it_cannot_heal() {
    let mut world = compacted(Thanos);
    // The budget covers one file a day, and one more on the first day. Each of the three blocks has two files.
    world.settings.scrub_bytes = 64 << 10;
    for (day, pending) in [(20, 2), (21, 2), (22, 1), (23, 1), (24, 0)] {
        world.clock.set(day * DAY);
        assert_eq!(scrub(&world).metrics.scrub_pending.get(), pending, "day {day}");
        assert_eq!(scrub(&world).metrics.scrubbed_bytes.get(), 0);
    }
    let raw = world.ids(0);
    world.damage(raw[0]);
    world.settings.scrub_bytes = 1 << 30;
    world.clock.set(40 * DAY);
    scrub(&world);
    assert_eq!((world.compact().quarantined, world.ids(0)), (1, raw));
}

#[test]
fn a_lost_meta_json_is_restored_from_the_manifest() {
    let world = compacted(Thanos);
    let (before, raw) = (world.query("t"), world.ids(0));
    let (env, mut settings) = (
        world.env(&MemoryFs::new()),
        crate::gateway::GatewaySettings::new("/cache"),
    );
    settings.writes_manifest = true;
    let gateway = crate::gateway::Gateway::new(env, world.bucket.clone(), settings, &mut Default::default());
    block_on(gateway.sync()).unwrap();
    block_on(delete_object(&*world.bucket, &block_object(raw[0], "meta.json"))).unwrap();
    assert_eq!(block_on(gateway.sync()).unwrap().blocks, 3);
    assert_eq!((scrub(&world).metrics.healed.get(), world.ids(0)), (1, raw));
    assert_eq!(world.query_with_warnings("t").0, before);
}

#[test]
fn another_members_block_heals_only_the_series_that_it_has() {
    for (series, is_healed) in [("m=b", true), ("m=a", false)] {
        let world = World::new();
        let own = world.upload_copy(0, 12);
        world.upload(
            0,
            "receive tenant_id=t replica=1",
            &[series],
            (0..120).step_by(10),
            |minute| minute as f64,
        );
        let before = world.query("t");
        world.damage(own);
        assert_eq!(
            matches!(block_on(editor(&world).repair(own)).unwrap(), Repair::Healed(_)),
            is_healed
        );
        world.compact();
        let (found, warnings) = world.query_with_warnings("t");
        assert_eq!((found == before, warnings.is_empty()), (is_healed, is_healed));
    }
}

#[test]
fn a_malformed_record_counts_as_a_loss_through_merges_until_it_is_accepted() {
    use serde_json::json;
    for (record, is_loss) in [
        (json!("text"), true),
        (json!([{"block": 1}]), true),
        (json!({}), true),
        (json!([]), false),
        (json!(null), false),
    ] {
        let world = World::new();
        let id = world.upload_copy(0, 12);
        let mut meta = world.blocks().remove(0);
        meta.unknown.insert("narthex_lost".to_owned(), record);
        world.put(id, "meta.json", meta.to_json());
        world.upload_copy(2, 12);
        for _ in 0..2 {
            let warnings = world.query_with_warnings("t").1;
            assert_eq!(warnings.len(), usize::from(is_loss), "{warnings:?}");
            assert!(warnings.iter().all(|text| text.contains("--accept-loss")));
            world.compact();
        }
        for meta in world.blocks() {
            block_on(editor(&world).accept_losses(meta.ulid)).unwrap();
        }
        assert_eq!(world.query_with_warnings("t").1, [""; 0]);
    }
}

#[test]
fn a_lossy_repair_keeps_the_windows_and_warns_until_it_is_accepted_or_restored() {
    let world = compacted(Thanos);
    let (backup, raw, windows) = (world.fork(), world.ids(0)[0], world.ids(RESOLUTION_5M));
    world.damage(raw);
    let healed = world.fork();
    block_on(editor(&healed).repair_from(raw, Some(&editor(&backup)), false)).unwrap();
    assert_eq!(healed.query("t"), backup.query("t"));

    block_on(editor(&world).repair(raw)).unwrap();
    assert!(world.compact().is_success());
    assert_eq!(world.ids(RESOLUTION_5M), windows);
    assert!(world.query_with_warnings("t").1[0].contains("were lost"));
    let accepted = world.fork();
    block_on(editor(&accepted).accept_losses(world.ids(0)[0])).unwrap();
    accepted.upload_copy(2, 12);
    accepted.compact();
    assert_eq!(accepted.query("t")[r#"{m="b"}"#].len(), 12);
    assert!(accepted.ids(RESOLUTION_5M).contains(&windows[0]));

    assert_eq!(merge_back(&world, &backup, &Wanted::default()), 12);
    world.compact();
    assert_eq!(world.query("t"), backup.query("t"));
    world.assert_derived_from(&backup.query("t"));
}

#[test]
fn a_restore_adds_the_wanted_samples_and_keeps_values_written_since() {
    for format in [Thanos, Columnar] {
        let world = compacted(format);
        let (backup, mut expected) = (world.fork(), world.query("t"));
        world.rewrite_without(world.ids(0)[0], "a", TimeRange::ALL);
        world.upload(0, "receive tenant_id=t replica=0", &["m=a"], 10..11, |_| -1.0);
        expected.get_mut(r#"{m="a"}"#).unwrap()[1].1 = -1.0;
        world.compact();
        let first_hour = Wanted {
            range: Some(TimeRange::new(0, HOUR - 1)),
            ..only("a")
        };
        for (wanted, samples) in [
            (only("b"), 0),
            (first_hour, 5),
            (Wanted::default(), 6),
            (Wanted::default(), 0),
        ] {
            assert_eq!(merge_back(&world, &backup, &wanted), samples);
            world.compact();
        }
        assert_eq!(world.query("t"), expected);
        world.assert_derived_from(&expected);
    }
}

#[test]
fn restoring_some_raw_series_does_not_cost_the_windows_of_the_others() {
    let world = compacted(Thanos);
    let backup = world.fork();
    block_on(delete_block(&*world.bucket, world.ids(0)[0])).unwrap();
    assert_eq!(merge_back(&world, &backup, &only("a")), 24);
    world.compact();
    world.assert_derived_from(&backup.query("t"));
}

#[test]
fn replaced_blocks_go_early_only_if_they_can_undo_nothing() {
    for (has_rule, deleted) in [(false, 2), (true, 0)] {
        let mut world = World::new();
        (world.settings.delete_delay, world.settings.redundant_delay) = (days(2), Some(Duration::from_secs(600)));
        let rule = SeriesRule {
            tenant: None,
            selector: vec![Matcher::equal("m", "a")],
            period: days(1),
        };
        world.settings.retention.series.extend(has_rule.then_some(rule));
        world.upload_copy(0, 0);
        world.upload_copy(2, 0);
        let before = world.query("t");
        assert_eq!(world.compact().deleted, 0);
        world.clock.set(20 * DAY + HOUR);
        assert_eq!(world.compact().deleted, deleted);
        world.settings.retention.series.clear();
        world.compact();
        assert_eq!(world.query("t"), before);
    }
}

#[test]
fn a_member_with_other_series_or_with_a_gap_does_not_hide_a_loss() {
    for (series, missed) in [(["m=c", "m=d"], -1), (["m=a", "m=b"], 50)] {
        let world = World::new();
        let own = world.upload_copy(0, 12);
        let minutes = (0..120).step_by(10).filter(|minute| *minute != missed);
        world.upload(0, "receive tenant_id=t replica=1", &series, minutes, |minute| {
            minute as f64
        });
        world.damage(own);
        block_on(editor(&world).repair(own)).unwrap();
        assert!(world.query_with_warnings("t").1[0].contains("were lost"));
    }
}

#[test]
fn a_replica_refills_a_salvaged_block_unless_that_undoes_a_rewrite() {
    let world = compacted(Thanos);
    let (replica, raw) = (world.fork(), world.ids(0)[0]);
    world.damage(raw);
    block_on(editor(&world).repair(raw)).unwrap();
    let refill = |world: &World| block_on(editor(world).refill(world.ids(0)[0], &editor(&replica))).unwrap();
    let rewritten = world.fork();
    rewritten.rewrite_without(world.ids(0)[0], "a", TimeRange::new(0, HOUR));
    assert_eq!(refill(&rewritten), None);
    assert!(refill(&world).is_some());
    assert_eq!(world.query("t"), replica.query("t"));
}

#[test]
fn restored_raw_samples_complete_salvaged_windows() {
    let world = World::new();
    world.upload_copy(0, 12);
    let backup = world.fork();
    world.compact();
    block_on(delete_block(&*world.bucket, world.ids(0)[0])).unwrap();
    let windows = world.ids(RESOLUTION_5M)[0];
    world.damage(windows);
    block_on(editor(&world).repair(windows)).unwrap();
    assert_eq!(merge_back(&world, &backup, &Wanted::default()), 24);
    world.compact();
    world.assert_derived_from(&backup.query("t"));
}

#[test]
fn damage_to_a_rewritten_block_undoes_the_rewrite_only_on_request() {
    let world = compacted(Thanos);
    let before = world.query("t");
    world.rewrite_without(world.ids(0)[0], "a", TimeRange::ALL);
    let rewritten = world.ids(0);
    world.damage(rewritten[0]);
    for _ in 0..2 {
        scrub(&world);
        assert_eq!(world.ids(0), rewritten);
    }
    assert_eq!(
        block_on(editor(&world).repair(rewritten[0])).unwrap(),
        Repair::Restored(1)
    );
    assert_eq!(world.query("t"), before);
}
