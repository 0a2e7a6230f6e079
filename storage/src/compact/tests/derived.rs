//! Tests that downsampled blocks are kept consistent with the raw data.

use super::{
    days, editor,
    world::{DAY, Data, HOUR, World},
};
use crate::{
    bucket::{delete_block, download_block, list_block, read_meta},
    chunk::{
        aggregate::{self, Aggregate, RESOLUTION_1H, RESOLUTION_5M},
        decode,
    },
    compact::{
        Outcome, Repair, Report, Rewrite,
        input::{Input, LocalBlock},
    },
};
use futures::executor::block_on;
use model::{env::memory::MemoryFs, matcher::Matcher, sample::SampleBuffer, time::TimeRange};
use proptest::prelude::*;
use std::collections::BTreeMap;
use ulid::Ulid;

const MINUTE: i64 = 60_000;
const RING: &str = "receive tenant_id=t replica=0";

/// The count and sum aggregates, keyed by series and downsampling window.
type Windows = BTreeMap<(String, i64), [f64; 2]>;

impl World {
    /// The windows in all blocks of a resolution.
    fn windows(&self, resolution: i64) -> Windows {
        let mut windows = Windows::new();
        for meta in self.blocks().into_iter().filter(|meta| meta.resolution() == resolution) {
            let (fs, listing) = (MemoryFs::new(), block_on(list_block(&*self.bucket, meta.ulid)).unwrap());
            block_on(download_block(
                &*self.bucket,
                &self.env(&fs),
                &listing,
                "/block".as_ref(),
            ))
            .unwrap();
            let block = LocalBlock::unfiltered("/block".into(), meta);
            let input = Input::open(&fs, &block).unwrap();
            let entries = input.map_entries().unwrap();
            let mut view = input.view(&entries);
            for id in input.series_ids().unwrap() {
                let (labels, chunks) = view.series(id).unwrap();
                for chunk in chunks.iter().map(|chunk| view.chunk(id, chunk).unwrap()) {
                    let mut stored = crate::downsample::Overlapping::default();
                    stored.add_chunks(0, std::slice::from_ref(&chunk));
                    assert_eq!(stored.resolve(TimeRange::ALL).unwrap().uncertain(), []);
                    for (column, aggregate) in [Aggregate::Count, Aggregate::Sum].into_iter().enumerate() {
                        let (encoding, data) = aggregate::find(&chunk.data, aggregate).unwrap().unwrap();
                        let mut samples = SampleBuffer::default();
                        decode(encoding, data, TimeRange::ALL, &mut samples).unwrap();
                        for (at, value) in samples.timestamps.iter().zip(&samples.values) {
                            windows.entry((labels.to_string(), at / resolution)).or_default()[column] += value;
                        }
                    }
                }
            }
        }
        windows
    }

    /// Asserts that both coarser resolutions match `raw`, and that no work is left.
    #[track_caller]
    pub(super) fn assert_derived_from(&self, raw: &Data) {
        for resolution in [RESOLUTION_5M, RESOLUTION_1H] {
            assert_eq!(
                self.windows(resolution),
                windows_of(raw, resolution),
                "resolution {resolution}"
            );
        }
        assert_eq!(self.compact(), Report::default());
    }

    pub(super) fn ids(&self, resolution: i64) -> Vec<Ulid> {
        let mut blocks = self.blocks();
        blocks.retain(|meta| meta.resolution() == resolution);
        blocks.sort_by_key(|meta| meta.min_time);
        blocks.iter().map(|meta| meta.ulid).collect()
    }

    pub(super) fn rewrite_without(&self, ulid: Ulid, value: &str, range: TimeRange) -> Outcome {
        let rewrite = Rewrite {
            deletions: vec![(vec![Matcher::equal("m", value)], range)],
            ..Rewrite::default()
        };
        block_on(editor(self).rewrite(ulid, &rewrite)).unwrap()
    }

    fn upload_minutes(&self, hour: i64) -> Ulid {
        self.upload(hour, RING, &["m=a", "m=b"], 0..12, |minute| minute as f64)
    }
}

fn windows_of(raw: &Data, resolution: i64) -> Windows {
    let mut windows = Windows::new();
    for (series, samples) in raw {
        for (at, value) in samples {
            let [count, sum] = windows.entry((series.clone(), at / resolution)).or_default();
            (*count, *sum) = (*count + 1.0, *sum + value);
        }
    }
    windows
}

#[test]
fn deletion_keeps_other_samples_of_the_window_even_if_raw_data_expires_in_same_pass() {
    let mut world = World::new();
    world.upload_minutes(0);
    world.compact();
    world.delete("a", TimeRange::new(2 * MINUTE, 2 * MINUTE));
    // This range overlaps a downsampling window but contains no raw sample.
    world.delete("b", TimeRange::new(12 * MINUTE, 13 * MINUTE));
    let raw = world.query("t");
    assert_eq!(raw.values().map(Vec::len).collect::<Vec<_>>(), [11, 12]);
    world.settings.retention.default.raw = days(1);
    assert_eq!(world.compact().expired, 1);
    world.assert_derived_from(&raw);
}

#[test]
fn downsampled_blocks_are_rebuilt_even_if_the_deletion_matches_no_raw_sample() {
    let world = World::new();
    let raw = world.upload_minutes(0);
    world.compact();
    world.delete("b", TimeRange::new(12 * MINUTE, 13 * MINUTE));
    world.compact();
    assert_eq!(world.ids(0), [raw]);
    world.assert_derived_from(&world.query("t"));
}

#[test]
fn raw_block_does_not_expire_until_late_samples_are_merged_into_it() {
    let mut world = World::new();
    world.upload_minutes(0);
    world.compact();
    // This upload repeats one existing sample and adds new ones. Only the raw block can show which samples are repeats.
    world.upload(0, RING, &["m=a"], 11..14, |minute| minute as f64);
    let raw = world.query("t");
    (world.settings.retention.default.raw, world.settings.consistency_delay) = (days(1), days(1));
    assert_eq!(world.compact().expired, 0);
    world.settings.consistency_delay = days(0);
    let report = world.compact();
    assert_eq!((report.compacted, report.expired), (1, 1));
    world.assert_derived_from(&raw);
}

#[test]
fn retention_only_pass_rebuilds_downsampled_blocks_after_a_deletion() {
    let mut world = World::new();
    world.upload_minutes(0);
    world.compact();
    world.delete("a", TimeRange::new(0, 0));
    world.settings.scope = crate::compact::Scope::Retention;
    world.compact();
    world.assert_derived_from(&world.query("t"));
}

#[test]
fn rewriting_a_block_and_undoing_the_rewrite_both_propagate_to_every_resolution() {
    let mut world = World::new();
    world.settings.delete_delay = days(2);
    let original = world.upload_minutes(0);
    world.compact();
    let before = world.query("t");
    let Outcome::Written(new) = world.rewrite_without(original, "a", TimeRange::new(0, 0)) else {
        panic!("not rewritten");
    };
    assert_eq!((new.compaction.sources.len(), new.compaction.sources[0]), (2, original));
    world.compact();
    assert_ne!(world.query("t"), before);
    world.assert_derived_from(&world.query("t"));
    block_on(delete_block(&*world.bucket, new.ulid)).unwrap();
    assert_eq!(world.compact().restored, 1);
    assert_eq!(world.query("t"), before);
    world.assert_derived_from(&before);
}

#[test]
fn rewrite_updates_existing_downsampled_blocks_even_if_downsampling_is_disabled() {
    let mut world = World::new();
    let block = world.upload_minutes(0);
    world.compact();
    world.rewrite_without(block, "a", TimeRange::ALL);
    let raw = world.query("t");
    (world.settings.downsample, world.settings.retention.default.raw) = (false, days(1));
    assert_eq!(world.compact().expired, 1);
    world.assert_derived_from(&raw);
}

#[test]
fn rewrite_that_leaves_the_source_ids_unchanged_still_updates_every_resolution() {
    let world = World::new();
    let original = world.upload_minutes(0);
    world.compact();
    let Outcome::Written(mut meta) = world.rewrite_without(original, "a", TimeRange::ALL) else {
        panic!("not rewritten");
    };
    *meta = block_on(read_meta(&*world.bucket, meta.ulid)).unwrap();
    meta.compaction.sources = vec![original];
    world.put(meta.ulid, "meta.json", meta.to_json());
    world.compact();
    world.assert_derived_from(&world.query("t"));
}

#[test]
fn editor_lists_overlapping_and_finer_blocks_that_a_rewrite_leaves_unchanged() {
    let world = World::new();
    let blocks = [
        world.upload_copy(0, 0),
        world.upload_copy(0, 1),
        world.upload_copy(2, 0),
    ];
    assert_eq!(editor(&world).copies(blocks[0]).unwrap(), [blocks[1]]);
    world.compact();
    assert_eq!(editor(&world).copies(world.ids(0)[0]).unwrap(), []);
    assert_eq!(
        editor(&world).copies(world.ids(RESOLUTION_5M)[0]).unwrap(),
        world.ids(0)
    );
    assert!(editor(&world).copies(blocks[0]).is_err());
    let reversed = TimeRange::new(HOUR, 0);
    assert_eq!(
        world.rewrite_without(world.ids(0)[0], "a", reversed),
        Outcome::Unaffected
    );
}

#[test]
fn rewrite_that_empties_a_block_also_deletes_its_downsampled_blocks() {
    let world = World::new();
    let block = world.upload(0, RING, &["m=a"], 0..3, |_| 1.0);
    world.compact();
    assert_eq!(world.rewrite_without(block, "a", TimeRange::ALL), Outcome::Empty);
    assert_eq!((world.compact().restored, world.sizes()), (0, vec![]));
}

#[test]
fn rewrite_of_a_restored_raw_block_updates_its_part_of_a_longer_downsampled_block() {
    let mut world = World::new();
    world.settings.retention.default.raw = days(25);
    let blocks = [0, 48, 96].map(|hour| world.upload_minutes(hour));
    world.compact();
    let (backup, mut raw) = (world.fork(), world.query("t"));
    assert_eq!((world.ids(0), world.ids(RESOLUTION_5M).len()), (blocks.to_vec(), 3));
    world.clock.set(40 * DAY);
    world.compact();
    assert_eq!((world.ids(0).len(), world.ids(RESOLUTION_5M).len()), (0, 1));
    for name in ["chunks/000001", "index", "meta.json"] {
        world.put(blocks[1], name, backup.object(blocks[1], name));
    }
    assert!(
        editor(&world)
            .downsampled(blocks[1], false)
            .iter()
            .all(|(_, follows)| *follows)
    );
    world.rewrite_without(blocks[1], "a", TimeRange::new(48 * HOUR, 48 * HOUR));
    raw.get_mut(r#"{m="a"}"#).unwrap().retain(|(at, _)| *at != 48 * HOUR);
    world.compact();
    assert_eq!((world.ids(0).len(), world.ids(RESOLUTION_5M).len()), (0, 1));
    world.assert_derived_from(&raw);
}

#[test]
fn deletion_leaves_windows_with_backfill_certain() {
    let mut world = World::new();
    world.upload(
        0,
        RING,
        &["m=a", "m=b"],
        [0, 1, 2, 3, 11, 50, 51, 52, 53].into_iter(),
        |minute| minute as f64,
    );
    let mut raw = world.query("t");
    world.settings.retention.default.raw = days(1);
    world.compact();
    world.upload(0, RING, &["m=a"], 12..13, |_| -1.0);
    raw.get_mut(r#"{m="a"}"#).unwrap().push((12 * MINUTE, -1.0));
    world.settings.delete_delay = days(2);
    world.compact();
    world.settings.retention.default.raw = days(0);
    world.compact();
    assert_eq!((world.ids(0).len(), world.ids(RESOLUTION_5M).len()), (1, 1));
    world.delete("b", TimeRange::ALL);
    raw.remove(r#"{m="b"}"#);
    world.compact();
    world.assert_derived_from(&raw);
}

#[test]
fn damaged_downsampled_block_is_rebuilt_instead_of_salvaged() {
    let mut world = World::new();
    world.settings.delete_delay = days(2);
    world.upload_minutes(0);
    world.compact();
    let sources = |ulid| {
        block_on(read_meta(&*world.bucket, ulid))
            .unwrap()
            .compaction
            .sources
            .clone()
    };
    for _ in 0..2 {
        let coarse = world.ids(RESOLUTION_5M)[0];
        world.damage(coarse);
        assert_eq!(block_on(editor(&world).repair(coarse)).unwrap(), Repair::Discarded);
        world.compact();
        world.assert_derived_from(&world.query("t"));
        // Readers that still see the damaged block prefer the new one.
        let (old, new) = (sources(coarse), sources(world.ids(RESOLUTION_5M)[0]));
        assert!(new.len() > old.len() && old.iter().all(|id| new.contains(id)));
    }
}

#[test]
fn downsampled_blocks_with_backfill_are_rebuilt_when_their_expired_raw_blocks_are_restored() {
    let mut world = World::new();
    (world.settings.delete_delay, world.settings.retention.default.raw) = (days(2), days(1));
    world.upload_minutes(0);
    world.compact();
    // This upload repeats one existing sample and adds new ones. Only the raw block can show which samples are repeats.
    world.upload(0, RING, &["m=a"], 11..14, |minute| minute as f64);
    world.compact();
    world.settings.retention.default.raw = days(0);
    assert_eq!(world.compact().restored, 2);
    world.assert_derived_from(&world.query("t"));
}

#[test]
fn a_dry_run_counts_what_a_rewrite_removes() {
    let world = World::new();
    let block = world.upload_minutes(0);
    let rewrite = Rewrite {
        deletions: vec![(
            vec![Matcher::not_equal("m", "b")],
            TimeRange::new(MINUTE + 1, 5 * MINUTE + 1),
        )],
        ..Rewrite::default()
    };
    let impact = block_on(editor(&world).impact(block, &rewrite)).unwrap();
    let range = Some(TimeRange::new(2 * MINUTE, 5 * MINUTE));
    assert_eq!((impact.series, impact.samples, impact.range), (1, 4, range));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn downsampled_data_matches_raw_data_after_random_uploads_deletions_and_rewrites(
        steps in proptest::collection::vec((0u8..6, 0i64..4, 0i64..12, any::<bool>()), 1..10),
        raw_days in prop_oneof![Just(0u64), Just(25)],
        delay in 0u64..2,
    ) {
        let mut world = World::new();
        (world.settings.retention.default.raw, world.settings.delete_delay) = (days(raw_days), days(delay));
        for (action, slot, minute, compacts) in steps {
            let hour = [0, 2, 50, 340][slot as usize];
            let range = TimeRange::new(hour * HOUR + minute * MINUTE, hour * HOUR + (minute + 1) * MINUTE);
            match (action, world.ids(0).get(slot as usize % 2)) {
                (0, _) => drop(world.upload(hour, RING, &["m=a"], [minute + 20].into_iter(), |_| -1.0)),
                (1, _) => world.delete("a", range),
                (2, Some(block)) => drop(world.rewrite_without(*block, "a", range)),
                (3, Some(block)) => drop(world.rewrite_without(*block, "b", TimeRange::ALL)),
                _ => drop(world.upload_minutes(hour)),
            }
            if compacts {
                world.compact();
            }
        }
        world.clock.set(22 * DAY);
        let raw = world.query("t");
        world.compact();
        prop_assert_eq!(&world.query("t"), &raw);
        world.assert_derived_from(&raw);
        world.clock.set(60 * DAY);
        world.compact();
        world.assert_derived_from(&raw);
    }
}
