//! Queries while blocks are replaced, downsampled, expired and deleted from.

use super::*;
use crate::{
    block::BlockParent,
    bucket::{DELETIONS_DIR, DeletionRequest, delete_block, list_deletions, record_deletions},
    downsample::downsample,
};

const FIVE_MINUTES: i64 = 300_000;
const TENANT: [(&str, &str); 1] = [("tenant_id", "t")];

fn tenant() -> Tenant {
    Tenant::new("t").unwrap()
}

fn id(number: u128) -> Ulid {
    Ulid::from_parts(1, number)
}

impl World {
    /// Uploads a block made from `sources` that spans the `hours`.
    fn derive(
        &self,
        number: u128,
        (sources, hours, resolution): (&[u128], std::ops::Range<i64>, i64),
        series: &[(Labels, Vec<Chunk>)],
        change: impl Fn(&mut BlockMeta),
    ) {
        let stored = |(labels, chunks): &(Labels, Vec<Chunk>)| match resolution {
            0 => (labels.clone(), chunks.clone()),
            _ => (labels.clone(), downsample(chunks, resolution).unwrap()),
        };
        let (_, dir) = self.write(
            number,
            hours.start,
            &TENANT,
            &series.iter().map(stored).collect::<Vec<_>>(),
        );
        let path = dir.join(META_FILE);
        let mut meta = BlockMeta::from_json(&Disk.read(&path).unwrap()).unwrap();
        meta.max_time = hours.end * HOUR;
        meta.compaction.sources = sources.iter().copied().map(id).collect();
        meta.thanos.as_mut().unwrap().downsample.resolution = resolution;
        change(&mut meta);
        Disk.remove_file(&path).unwrap();
        Disk.create(&path).unwrap().append(&meta.to_json()).unwrap();
        block_on(upload_block(&*self.bucket, &Disk, &dir, 0)).unwrap();
    }

    /// The numbers of the blocks that a query reads.
    fn chosen(&self, hours: std::ops::Range<i64>, resolution: Resolution) -> Vec<u128> {
        let request = SelectRequest::new(vec![], TimeRange::new(hours.start * HOUR, hours.end * HOUR - 1));
        let set = block_on(self.gateway.tenant_at(&tenant(), resolution).select(request)).unwrap();
        let mut numbers: Vec<_> = set
            .blocks()
            .iter()
            .map(|ulid| Ulid::from_string(ulid).unwrap().random())
            .collect();
        numbers.sort_unstable();
        numbers
    }

    /// Stores a request without terms, as the first releases did.
    fn delete(&self, job: &str, range: TimeRange) {
        let (now, stored) = (
            self.gateway.shared.env.clock.now(),
            block_on(list_deletions(&*self.bucket)).unwrap(),
        );
        let id = Ulid::from_parts(now as u64, 1000 + stored.len() as u128);
        let request = DeletionRequest::new(id, &tenant(), &[vec![Matcher::equal("job", job)]], range);
        assert_eq!(
            block_on(self.gateway.store_deletion(&request)).unwrap(),
            Default::default()
        );
    }

    fn jobs(&self, tenant: &str) -> Vec<String> {
        let select = self.gateway.tenant(&Tenant::new(tenant).unwrap());
        block_on(select.label_values("job".into(), vec![], TimeRange::ALL, 0))
            .unwrap()
            .items
    }

    fn timestamps(&self) -> Vec<Vec<i64>> {
        let (series, warnings) = self.read("t", vec![], TimeRange::ALL).unwrap();
        assert_eq!(warnings, [""; 0]);
        series.into_iter().map(|(_, timestamps)| timestamps).collect()
    }
}

#[test]
fn queries_read_each_source_block_once_at_the_best_allowed_resolution() {
    let world = World::new();
    // Block 1 has expired, block 2 is still raw, and block 3 arrived after the downsampling.
    world.upload(2, 4, &TENANT, &[up("x", &[4 * HOUR])]);
    world.upload(3, 4, &TENANT, &[up("x", &[5 * HOUR])]);
    world.derive(
        5,
        (&[1, 2], 0..6, FIVE_MINUTES),
        &[up("old", &[1]), up("x", &[HOUR])],
        |_| {},
    );
    world.derive(60, (&[1, 2], 0..6, HOUR), &[up("old", &[1]), up("x", &[HOUR])], |_| {});
    assert_eq!(world.sync().blocks, 4);
    let default = Resolution::RAW.with_fallback(i64::MAX);
    assert_eq!(world.chosen(0..6, Resolution::RAW), [2, 3]);
    assert_eq!(world.chosen(0..6, default), [2, 3, 5]);
    // For the time range of a raw block, the downsampled blocks made from it are not read.
    assert_eq!(world.chosen(4..6, default), [2, 3]);
    assert_eq!(world.chosen(0..6, Resolution::at_most(HOUR - 1)), [3, 5]);
    assert_eq!(world.chosen(0..6, Resolution::at_most(HOUR)), [3, 60]);
    assert_eq!(world.jobs("t"), ["old", "x"]);
}

#[test]
fn sources_are_read_instead_of_a_compacted_block_marked_for_deletion() {
    let world = World::with(|settings| settings.deletion_marks_delay = Duration::from_secs(u32::MAX.into()));
    for number in [1, 2] {
        world.upload(number, 0, &TENANT, &[up("x", &[number as i64])]);
    }
    world.derive(3, (&[1, 2], 0..2, 0), &[up("x", &[1, 2])], |_| {});
    block_on(mark_for_deletion(&*world.bucket, id(3), "damaged", 0)).unwrap();
    assert_eq!(world.sync().blocks, 3);
    assert_eq!(world.chosen(0..2, Resolution::RAW), [1, 2]);
}

#[test]
fn a_compacted_block_replaces_its_sources_even_if_they_vanish_between_syncs() {
    let world = World::new();
    let sources = [1, 2].map(|number| world.upload(number, 0, &TENANT, &[up("x", &[number as i64])]));
    world.sync();
    world.derive(3, (&[1, 2], 0..2, 0), &[up("x", &[1, 2])], |_| {});
    let both = world.restarted();
    both.sync();
    both.sync();
    assert_eq!(both.chosen(0..2, Resolution::RAW), [3]);

    sources
        .iter()
        .for_each(|ulid| block_on(delete_block(&*world.bucket, *ulid)).unwrap());
    let (_, warnings) = world.read("t", vec![], TimeRange::ALL).unwrap();
    let reason = format!("is not in the bucket any more{}", crate::merge::warnings::REMEDY);
    assert!(warnings[0].ends_with(&reason), "{warnings:?}");
    assert_eq!(world.timestamps(), [[1, 2]]);
}

#[test]
fn a_deletion_hides_samples_and_labels_on_every_reader_and_spares_later_blocks() {
    let world = World::with(|settings| settings.writes_manifest = true);
    world.upload(
        1,
        0,
        &TENANT,
        &[up("gone", &[1, 2]), up("short", &[5]), up("x", &[1, 2, 3])],
    );
    world.upload(2, 0, &[("tenant_id", "other")], &[up("gone", &[1])]);
    world.derive(5, (&[4], 2..4, FIVE_MINUTES), &[up("gone", &[2 * HOUR])], |_| {});
    world.delete("gone", TimeRange::ALL);
    world.delete("short", TimeRange::new(4, 6));
    world.delete("x", TimeRange::new(2, 2));
    world.delete("absent", TimeRange::ALL);
    let restarted = world.restarted();
    assert!(restarted.sync().from_manifest);
    assert_eq!(restarted.jobs("t"), ["x"]);
    assert_eq!(
        (world.timestamps(), world.jobs("other")),
        (vec![vec![1, 3]], vec!["gone".to_owned()])
    );

    world.upload(3, 0, &TENANT, &[up("x", &[2])]);
    world.sync();
    assert_eq!(world.timestamps(), [[1, 2, 3]]);
    assert_eq!(block_on(world.gateway.deletion_reports(&tenant())).unwrap().len(), 4);
}

#[test]
fn deletion_request_stays_pending_until_the_replaced_block_leaves_the_bucket() {
    let world = World::new();
    let old = world.upload(1, 0, &TENANT, &[up("x", &[1, 2])]);
    world.delete("x", TimeRange::new(2, 2));
    let requests = block_on(list_deletions(&*world.bucket)).unwrap();
    // The rewritten block contains a sample that was written again at the deleted timestamp.
    world.derive(2, (&[1], 0..2, 0), &[up("x", &[1, 2])], |meta| {
        let (min_time, max_time) = (meta.min_time, meta.max_time);
        meta.compaction.parents = vec![BlockParent {
            ulid: old,
            min_time,
            max_time,
        }];
        record_deletions(meta, &requests);
    });
    let status = || {
        block_on(world.gateway.deletion_reports(&tenant()))
            .unwrap()
            .remove(0)
            .status
    };
    assert_eq!(
        (status().pending_blocks, status().selectors),
        (1, vec!["{job=\"x\"}".to_owned()])
    );
    assert_eq!(
        (world.chosen(0..2, Resolution::RAW), world.timestamps()),
        (vec![2], vec![vec![1, 2]])
    );
    block_on(delete_block(&*world.bucket, old)).unwrap();
    assert_eq!(status().pending_blocks, 0);
}

#[test]
fn the_cached_parts_are_dropped_when_the_last_block_of_a_purge_is_gone() {
    let world = World::new();
    let purged = world.upload(1, 0, &TENANT, &[up("x", &[1, 2])]);
    world.upload(2, 2, &TENANT, &[up("y", &[2 * HOUR])]);
    world.sync();
    world.read("t", vec![], TimeRange::ALL).unwrap();
    let request = DeletionRequest::new(id(9), &tenant(), &[vec![Matcher::equal("job", "x")]], TimeRange::ALL);
    block_on(world.gateway.store_deletion(&request.with_purge())).unwrap();
    assert_ne!(world.gateway.shared.cache.sizes(), (0, 0));
    block_on(delete_block(&*world.bucket, purged)).unwrap();
    world.sync();
    assert_eq!(world.gateway.shared.cache.sizes(), (0, 0));
}

#[test]
fn unreadable_deletion_request_causes_a_query_warning() {
    let world = World::new();
    world.upload(1, 0, &TENANT, &[up("x", &[1])]);
    let path = format!("{DELETIONS_DIR}/{}.json", id(9)).into();
    block_on(world.bucket.put(&path, PutPayload::from("{"))).unwrap();
    world.sync();
    let (_, warnings) = world.read("t", vec![], TimeRange::ALL).unwrap();
    assert!(warnings[0].contains("may include deleted samples"), "{warnings:?}");
}

#[test]
fn scan_larger_than_the_cache_bypasses_it() {
    let world = World::with(|settings| (settings.cache_memory_bytes, settings.cache_disk_bytes) = (64 << 10, 0));
    let times: Vec<i64> = (0..1000).collect();
    let chunks = times.iter().flat_map(|time| at(&[*time])).collect();
    world.upload(1, 0, &TENANT, &[(up("x", &[0]).0, chunks)]);
    world.sync();
    assert_eq!(world.timestamps(), [times]);
    let (memory, _) = world.gateway.shared.cache.sizes();
    assert!(memory < 8 << 10, "{memory} bytes are more than the index entry");
}

#[test]
fn a_rewritten_block_does_not_wait_for_the_consistency_delay() {
    let world = World::with(|settings| settings.consistency_delay = Duration::from_secs(100 * 365 * 86_400));
    world.upload(1, 0, &TENANT, &[up("fresh", &[1])]);
    world.derive(3, (&[2], 0..2, 0), &[up("x", &[2])], |meta| {
        let (ulid, min_time, max_time) = (id(2), meta.min_time, meta.max_time);
        meta.compaction.parents = vec![BlockParent {
            ulid,
            min_time,
            max_time,
        }];
    });
    world.sync();
    assert_eq!(world.timestamps(), [[2]]);
}

#[test]
fn block_that_is_read_in_part_is_not_left_to_its_local_copy() {
    let (world, series) = (World::new(), [up("x", &[1, HOUR + 1])]);
    world.derive(3, (&[2], 0..2, 0), &series, |_| {});
    world.derive(4, (&[1, 2], 0..2, FIVE_MINUTES), &series, |meta| {
        let backfill = serde_json::json!([{"min_time": 0, "max_time": HOUR - 1, "sources": [id(2)]}]);
        meta.unknown.insert("narthex_backfill".to_owned(), backfill);
    });
    world.gateway.set_local_data(|_, _| {
        Some(LocalData {
            blocks: vec![id(2)],
            ..LocalData::default()
        })
    });
    world.sync();
    assert_eq!(world.chosen(0..2, Resolution::RAW.with_fallback(i64::MAX)), [3, 4]);
}
