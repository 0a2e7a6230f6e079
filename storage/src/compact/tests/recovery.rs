//! Tests that blocks are deleted only after their replacement is verified, and that wrong deletion marks are removed.

use super::{
    bucket::{Fault, faulty_bucket},
    days, editor,
    world::{DAY, HOUR, World},
};
use crate::{
    bucket::{
        DELETION_MARK_FILE, block_object, delete_block, delete_object, list_blocks, mark_for_deletion, removed_blocks,
    },
    compact::{
        BlockOverview, Outcome, Periods, Report, Rewrite, Scope, Semantics, SeriesRule, catalog::Catalog,
        cleanup::is_due, missing_successors,
    },
};
use futures::executor::block_on;
use model::{env::memory::MemoryFs, label::Labels, matcher::Matcher, time::TimeRange};
use std::{sync::Arc, time::Duration};
use ulid::Ulid;

/// Returns a fixture in which two ring copies were merged but not yet deleted, with the IDs of both inputs and of the
/// result.
fn merged() -> (World, [Ulid; 2], Ulid) {
    let mut world = World::new();
    (world.settings.delete_delay, world.settings.downsample) = (days(2), false);
    let mut inputs = [world.upload_copy(0, 0), world.upload_copy(0, 1)];
    inputs.sort_unstable();
    world.compact();
    let result = world.ids(0)[0];
    (world, inputs, result)
}

fn remark(world: &World, ulid: Ulid, details: &str) {
    block_on(delete_object(&*world.bucket, &block_object(ulid, DELETION_MARK_FILE))).unwrap();
    block_on(mark_for_deletion(&*world.bucket, ulid, details, 20 * DAY / 1000)).unwrap();
}

fn pass(world: &World) -> Report {
    block_on(
        world
            .compactor(world.bucket.clone(), &MemoryFs::new())
            .run_once(&|_| {}),
    )
    .unwrap()
}

fn dry_run(world: &World) -> String {
    let mut compactor = world.compactor(world.bucket.clone(), &MemoryFs::new());
    let steps = block_on(compactor.preview()).unwrap();
    [steps, block_on(compactor.preview_losses("/tmp".as_ref())).unwrap()]
        .concat()
        .join("\n")
}

#[test]
fn inputs_are_restored_if_the_merged_block_is_missing_or_damaged() {
    let faults: [fn(&World, Ulid); 4] = [
        |world, ulid| block_on(delete_block(&*world.bucket, ulid)).unwrap(),
        |world, ulid| world.put(ulid, "chunks/000001", vec![0]),
        |world, ulid| block_on(delete_object(&*world.bucket, &block_object(ulid, "index"))).unwrap(),
        |world, ulid| world.put(ulid, "meta.json", b"{".to_vec()),
    ];
    for (number, fault) in faults.into_iter().enumerate() {
        for details in ["superseded", "source of compacted block", "outdated block"] {
            let (world, inputs, result) = merged();
            let before = world.query("t");
            remark(&world, inputs[0], details);
            assert_eq!(block_on(missing_successors(&*world.bucket)).unwrap(), []);
            fault(&world, result);
            assert_eq!(block_on(missing_successors(&*world.bucket)).unwrap().len(), 2);
            assert!(dry_run(&world).contains(&format!("restore block {}", inputs[0])));
            world.clock.set(30 * DAY);
            let report = world.compact();
            assert_eq!(
                (report.restored, report.deleted, report.compacted),
                (2, 0, 1),
                "fault {number}"
            );
            // With an unreadable `meta.json` the block's contents are unknown, so it stays quarantined.
            assert_eq!(report.is_success(), number != 3);
            block_on(delete_block(&*world.bucket, result)).unwrap();
            assert_eq!(world.query("t"), before);
        }
    }
}

#[test]
fn inputs_are_restored_if_the_merged_block_fails_its_checksums() {
    let (world, _, result) = merged();
    let before = world.query("t");
    world.damage(result);
    world.clock.set(30 * DAY);
    let report = world.compact();
    assert_eq!((report.restored, report.deleted, report.compacted), (2, 0, 1));
    assert_eq!(world.query("t"), before);
}

#[test]
fn expired_block_is_restored_if_its_downsampled_blocks_are_missing() {
    for (has_lost_windows, five_minutes) in [(false, 180), (false, 5), (true, 180)] {
        let mut world = World::new();
        world.settings.delete_delay = days(2);
        world.upload_copy(0, 12);
        let periods = |raw, five_minutes, one_hour| Periods {
            raw,
            five_minutes,
            one_hour,
        };
        let (intended, typo) = (
            periods(days(5), days(five_minutes), days(180)),
            Duration::from_secs(360),
        );
        world.settings.retention.default = if has_lost_windows {
            intended
        } else {
            periods(typo, typo, typo)
        };
        assert_eq!(world.compact().expired, 1);
        for meta in world.blocks() {
            block_on(delete_block(&*world.bucket, meta.ulid)).unwrap();
        }
        world.settings.retention.default = intended;
        world.clock.set(30 * DAY);
        let report = world.compact();
        assert_eq!((report.restored, report.deleted), (1, 0));
        assert_eq!(world.compact(), Report::default());
        world.clock.set(33 * DAY);
        assert_eq!(world.compact().restored, 0);
        assert_eq!(world.sizes(), [(5, 24), (60, 4)][usize::from(five_minutes == 5)..]);
    }
}

#[test]
fn removing_a_series_retention_rule_does_not_restore_a_block_emptied_by_a_rewrite() {
    let mut world = World::new();
    world.settings.delete_delay = days(2);
    world.upload_copy(0, 12);
    world.compact();
    world.settings.retention.series.push(SeriesRule {
        tenant: None,
        selector: vec![Matcher::equal("m", "a")],
        period: days(1),
    });
    world.compact();
    let block = world.ids(0)[0];
    assert_eq!(world.rewrite_without(block, "b", TimeRange::ALL), Outcome::Empty);
    // The block also gets no-compact and no-downsample marks, which Thanos's compactor respects at once, unlike the
    // deletion mark.
    let listing = &block_on(list_blocks(&*world.bucket)).unwrap()[&block];
    assert!(listing.is_marked_no_compact() && listing.is_marked_no_downsample());
    world.settings.retention.series.clear();
    assert_eq!((world.compact().restored, world.sizes()), (0, vec![]));
}

#[test]
fn pass_fails_if_listed_meta_is_not_found_or_deletes_have_no_effect() {
    for fault in [Fault::MetaNotFound, Fault::DeletionIgnored] {
        let (world, ..) = merged();
        world.clock.set(30 * DAY);
        let mut compactor = world.compactor(faulty_bucket(&world.bucket, fault, 0), &MemoryFs::new());
        let report = block_on(compactor.run_once(&|_| {})).unwrap();
        assert_eq!((report.deleted, report.is_success()), (0, false), "{fault:?}");
    }
}

#[test]
fn inputs_are_not_restored_if_the_merged_block_was_deleted_on_purpose() {
    for details in ["", "retention", "block exceeding retention of 24h0m0s"] {
        let (mut world, inputs, result) = merged();
        world.settings.scope = Scope::Cleanup;
        // The merged block's delete delay ends first, but the block must not be deleted before its inputs.
        block_on(mark_for_deletion(&*world.bucket, result, details, 0)).unwrap();
        assert_eq!(world.compact(), Report::default());
        world.clock.set(30 * DAY);
        let report = world.compact();
        assert_eq!((report.restored, report.deleted), (0, 1 + inputs.len()));
    }
}

#[test]
fn block_replaced_by_a_thanos_rewrite_is_not_restored() {
    let world = World::new();
    let original = world.upload_copy(0, 0);
    world.compact();
    let new = world.upload(0, "receive tenant_id=t replica=0", &["m=a"], 0..1, |_| 1.0);
    let mut meta: serde_json::Value = serde_json::from_slice(&world.object(new, "meta.json")).unwrap();
    meta["thanos"]["rewrites"] = serde_json::json!([{ "sources": [original] }]);
    world.put(new, "meta.json", meta.to_string().into());
    remark(&world, original, "block rewritten");
    assert_eq!(world.compact().restored, 0);
    assert_eq!(world.sizes(), [(0, 1), (5, 1), (60, 1)]);
}

#[test]
fn a_longer_retention_brings_expired_blocks_back() {
    let (mut world, ..) = merged();
    let before = world.query("t");
    world.settings.retention.default.raw = Duration::from_secs(360);
    let losses = "24 samples of 2 series from 1970-01-01T00:00:00Z to 1970-01-01T01:59:59.999Z";
    assert_eq!(dry_run(&world).matches(losses).count(), 2, "{}", dry_run(&world));
    assert_eq!(world.compact().expired, 1);
    assert_eq!(world.compact(), Report::default());
    for (retention, scope, restored) in [
        (19, Scope::All, 0),
        (0, Scope::Cleanup, 0),
        (0, Scope::All, 1),
        (180, Scope::Retention, 1),
    ] {
        let mut world = world.fork();
        (world.settings.retention.default.raw, world.settings.scope) = (days(retention), scope);
        assert_eq!(world.compact().restored, restored);
        assert_eq!(world.query("t") == before, restored == 1);
        assert_eq!(
            block_on(removed_blocks(&*world.bucket)).unwrap().is_empty(),
            restored == 1
        );
    }
}

#[test]
fn compactor_without_a_retention_setting_does_not_restore_blocks_expired_by_the_retention_tool() {
    let (mut world, ..) = merged();
    (world.settings.retention.default.raw, world.settings.scope) = (days(1), Scope::Retention);
    assert_eq!(world.compact().expired, 1);
    (world.settings.retention.default.raw, world.settings.scope) = (days(0), Scope::All);
    assert_eq!(world.compact().restored, 0);
    world.settings.retention.default.raw = days(90);
    assert_eq!(world.compact().restored, 1);
}

#[test]
fn removing_a_series_retention_rule_restores_the_series() {
    for (series, is_merged_since) in [("a", false), ("a", true), ("", false)] {
        let mut world = World::new();
        world.settings.delete_delay = days(2);
        world.upload_copy(0, 12);
        world.compact();
        let mut expected = world.fork();
        world.settings.retention.series.push(SeriesRule {
            tenant: None,
            selector: vec![Matcher::not_equal("m", if series == "a" { "b" } else { "" })],
            period: Duration::from_secs(360),
        });
        let losses = if series == "a" {
            "12 samples of 1 series"
        } else {
            "24 samples of 2 series"
        };
        assert!(dry_run(&world).contains(losses), "{}", dry_run(&world));
        world.compact();
        assert!(!world.query("t").contains_key(r#"{m="a"}"#));
        for world in [&mut world, &mut expected].into_iter().filter(|_| is_merged_since) {
            world.upload(2, "receive tenant_id=t replica=0", &["m=b"], 0..1, |_| 1.0);
            world.compact();
        }
        world.settings.retention.series[0].period = days(180);
        assert!(world.compact().restored > 0);
        assert_eq!(world.query("t"), expected.query("t"));
        world.assert_derived_from(&expected.query("t"));
    }
}

#[test]
fn local_clock_ahead_of_the_bucket_expires_and_deletes_nothing_early() {
    let (mut world, ..) = merged();
    // The in-memory bucket stamps objects with the real time, not with the test clock.
    let listed = block_on(list_blocks(&*world.bucket)).unwrap();
    let now = listed.values().map(|block| block.modified).max().unwrap();
    world.clock.set(now + 1000 * DAY);
    world.compact();
    let recent = world.upload(
        now / (2 * HOUR) * 2,
        "receive tenant_id=t replica=0",
        &["m=a"],
        0..1,
        |_| 1.0,
    );
    let marked = world.upload_copy(4, 0);
    block_on(mark_for_deletion(&*world.bucket, marked, "", now / 1000)).unwrap();
    world.settings.retention.default.raw = days(90);
    let report = pass(&world);
    assert_eq!((report.expired, report.deleted, report.failed), (1, 0, 1));
    assert_eq!(world.ids(0), [recent]);
    world.clock.set(now);
    assert!(pass(&world).is_success());
}

#[test]
fn damaged_block_is_reported_as_blocked_with_the_reason() {
    let mut world = World::new();
    world.settings.retention.default.raw = days(1);
    let block = world.upload_copy(0, 0);
    world.damage(block);
    let report = world.compact();
    assert_eq!((report.blocked, report.expired, report.is_success()), (1, 0, false));
    let overview = BlockOverview::new(world.bucket.clone(), world.clock.clone());
    let why = &block_on(overview.obstacles(&world.settings, u64::MAX)).unwrap()[&block][0];
    assert!(why.contains("past its retention") && why.contains("checksum"), "{why}");
    assert_eq!(dry_run(&world), format!("leave block {block}, which {why}"));
}

#[test]
fn rewrite_with_thanos_semantics_relabels_first_and_keeps_series_without_the_matched_label() {
    let left = |selector: Matcher, relabels: bool, semantics| {
        let world = World::new();
        let block = world.upload(0, "receive tenant_id=t", &["env=prod", "env=test", "m=a"], 0..1, |_| {
            1.0
        });
        let rename =
            |labels: &Labels| Labels::new(labels.iter().map(|(name, value)| (name, value.replace("test", "dev")))).ok();
        let rewrite = Rewrite {
            deletions: vec![(vec![selector], TimeRange::ALL)],
            relabel: relabels.then(|| Arc::new(rename) as _),
            semantics,
            dry_run: false,
        };
        let is_ambiguous = block_on(editor(&world).ambiguous_series(block, &rewrite))
            .unwrap()
            .is_some();
        let lost = block_on(editor(&world).impact(block, &rewrite)).unwrap().series;
        assert!(matches!(
            block_on(editor(&world).rewrite(block, &rewrite)),
            Ok(Outcome::Written(_))
        ));
        let left: Vec<String> = world.query("t").into_keys().collect();
        assert_eq!(lost, 3 - left.len() as u64);
        (left.concat().replace('"', ""), is_ambiguous)
    };
    for (selector, relabels, query, thanos) in [
        (
            Matcher::not_equal("env", "prod"),
            false,
            "{env=prod}",
            "{env=prod}{m=a}",
        ),
        (
            Matcher::equal("env", "dev"),
            true,
            "{env=dev}{env=prod}{m=a}",
            "{env=prod}{m=a}",
        ),
        (Matcher::equal("env", "prod"), true, "{env=dev}{m=a}", "{env=dev}{m=a}"),
    ] {
        assert_eq!(
            left(selector.clone(), relabels, Semantics::Query),
            (query.to_owned(), query != thanos)
        );
        assert_eq!(left(selector, relabels, Semantics::Thanos).0, thanos);
    }
}

#[test]
fn directory_of_blocks_with_a_ulid_as_its_name_is_no_abandoned_upload() {
    let (world, [upload, tenant, inner]) = (World::new(), [1, 2, 3].map(|time| Ulid::from_parts(time, 0)));
    world.put(upload, "chunks/000001", vec![0]);
    world.put(tenant, &format!("{inner}/chunks/000001"), vec![0]);
    let mut catalog = Catalog::default();
    block_on(catalog.scan(&*world.bucket, 0)).unwrap();
    let stored = [upload, tenant].map(|id| &catalog.blocks[&id]);
    let due = stored.map(|stored| is_due(stored, &world.settings, stored.listing.modified + 3 * DAY));
    assert_eq!(due, [true, false]);
}
