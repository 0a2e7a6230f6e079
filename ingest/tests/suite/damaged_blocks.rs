//! Tests of local blocks with a corrupt byte. Only the affected chunk is lost, and nothing if another copy exists.

use crate::{
    cut::bucket_content,
    lost_blocks::{folders, refusing},
    support::*,
};
use ingest::Ingester;
use model::{
    admin::Administer as _,
    env::Fs as _,
    matcher::Matcher,
    sample::SampleBuffer,
    select::{SelectError, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{TimeRange, Timestamp, block_start},
};
use std::{
    fs,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::disk::Disk;

const W0: Timestamp = block_start(NOW);
const STEP: i64 = 5000;
const MINUTE: i64 = 60_000;
/// Samples per full chunk.
const CHUNK: usize = 120;

/// Returns six chunks of samples. The chunk files are then large enough to be memory-mapped, so damage is visible at
/// once.
fn samples() -> Vec<(Timestamp, f64)> {
    let at = |step| W0 + step * STEP;
    (0..6 * CHUNK as i64)
        .map(|step| (at(step), (step as f64).sqrt()))
        .collect()
}

/// Flips a bit in a block's first chunk, in place, so that open readers see it.
fn corrupt_first_chunk(block: &Path) {
    let chunks = fs::File::options()
        .read(true)
        .write(true)
        .open(block.join("chunks/000001"));
    let (chunks, mut byte) = (chunks.unwrap(), [0]);
    chunks.read_exact_at(&mut byte, 40).unwrap();
    chunks.write_all_at(&[byte[0] ^ 1], 40).unwrap();
}

/// Returns all samples and the query's warnings.
async fn query(ingester: &Ingester, sorted: bool) -> Result<(Content, Vec<String>), SelectError> {
    let mut request = SelectRequest::new(vec![Matcher::equal("job", "test")], TimeRange::ALL);
    request.sorted = sorted;
    let mut set = ingester.tenant(&Tenant::default()).select(request).await?;
    let mut series = Vec::new();
    while let Some(batch) = set.next().await {
        series.extend(batch?);
    }
    // Like a real query, read the samples only after collecting all series and warnings.
    let (warnings, mut content) = (set.warnings(), Content::new());
    for one in series {
        let mut read = SampleBuffer::default();
        one.samples.read(TimeRange::ALL, &mut read)?;
        let bits = read.values.iter().map(|value| value.to_bits());
        let samples = read.timestamps.iter().copied().zip(bits).collect();
        content.insert(one.labels.to_string(), samples);
    }
    Ok((content, warnings.into_iter().map(|warning| warning.text).collect()))
}

/// Asserts that only the first chunk of the first series is missing, with a warning that names the block.
async fn expect_gap(ingester: &Ingester, block: &Path) {
    let samples = samples();
    let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples)]);
    for sorted in [true, false] {
        let (found, warnings) = query(ingester, sorted).await.unwrap();
        assert_eq!(found, left);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("a chunk is missing"), "{warnings:?}");
        assert!(warnings[0].contains(name(block)), "{warnings:?}");
    }
}

fn name(block: &Path) -> &str {
    block.file_name().unwrap().to_str().unwrap()
}

fn is_quarantined(dir: &Path, block: &Path) -> bool {
    dir.join("blocks/quarantine").join(name(block)).exists()
}

/// Creates a local block of two series that is also in the bucket.
async fn with_uploaded_block(dir: &Path) -> (World, Arc<Ingester>, PathBuf) {
    let world = World::on_disk(dir);
    let ingester = world.open().await;
    let samples = samples();
    push(&ingester, &batch(&[(series(1), &samples), (series(2), &samples)])).await;
    ingester.cut_now().await.unwrap();
    let block = folders(dir).remove(0);
    (world, ingester, block)
}

#[tokio::test]
async fn corrupt_local_chunk_is_skipped_until_queries_use_the_uploaded_block_instead() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = with_uploaded_block(dir.path()).await;
    corrupt_first_chunk(&block);
    // The block counts as verified, so the first query does not check for damage and fails.
    let found = query(&ingester, false).await.unwrap_err();
    assert!(found.to_string().contains(name(&block)), "{found}");
    expect_gap(&ingester, &block).await;
    world.clock.set(NOW + 6 * MINUTE);
    ingester.cut_now().await.unwrap();
    assert_eq!(query(&ingester, false).await.unwrap(), (Content::new(), vec![]));
}

#[tokio::test]
async fn chunk_corrupted_before_startup_is_skipped_and_its_block_is_quarantined() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = with_uploaded_block(dir.path()).await;
    ingester.shutdown().await;
    drop(ingester);
    corrupt_first_chunk(&block);
    let ingester = world.open().await;
    expect_gap(&ingester, &block).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(query(&ingester, false).await.unwrap(), (Content::new(), vec![]));
    assert!(is_quarantined(dir.path(), &block), "the bucket has it");
}

#[tokio::test]
async fn damaged_block_is_kept_and_uploaded_if_the_bucket_was_replaced() {
    let dir = tempfile::tempdir().unwrap();
    let (mut world, ingester, block) = with_uploaded_block(dir.path()).await;
    ingester.shutdown().await;
    drop(ingester);
    corrupt_first_chunk(&block);
    world.bucket = Arc::new(object_store::memory::InMemory::new());
    let ingester = world.open().await;
    for _ in 0..3 {
        let _ = ingester.cut_now().await;
    }
    assert!(!is_quarantined(dir.path(), &block));
    // The damaged block is uploaded unchanged, and readers of the bucket skip the corrupt chunk.
    let listed = storage::bucket::list_blocks(&*world.bucket).await.unwrap();
    assert!(listed.keys().any(|ulid| ulid.to_string() == name(&block)));
}

#[tokio::test]
async fn block_with_a_missing_chunk_file_is_quarantined() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = with_uploaded_block(dir.path()).await;
    ingester.shutdown().await;
    drop(ingester);
    Disk.remove_file(&block.join("chunks/000001")).unwrap();
    let ingester = world.open().await;
    ingester.cut_now().await.unwrap();
    assert!(is_quarantined(dir.path(), &block));
    assert_eq!(query(&ingester, false).await.unwrap(), (Content::new(), vec![]));
}

/// Creates a local block of two series whose upload fails. If `absorbed` is set, the block is the only copy of its
/// samples; otherwise the WAL has them too.
async fn with_unshipped_block(dir: &Path, absorbed: bool) -> (World, Arc<Ingester>, PathBuf) {
    let mut world = World::on_disk(dir);
    world.bucket = refusing(dir);
    world.settings.unshipped_blocks_in_memory_max = 0;
    world.settings.image_bytes = 1 << 30;
    let mut ingester = world.open().await;
    let samples = samples();
    push(&ingester, &batch(&[(series(1), &samples), (series(2), &samples)])).await;
    ingester.cut_now().await.unwrap_err();
    if absorbed {
        // Allow a checkpoint only now. One before the cut would keep the samples, and no second one would be due.
        ingester.shutdown().await;
        drop(ingester);
        world.settings.image_bytes = 1;
        ingester = world.open().await;
        ingester.cut_now().await.unwrap_err();
    }
    let block = folders(dir).remove(0);
    (world, ingester, block)
}

/// Makes the bucket of [`with_unshipped_block`] accept uploads.
fn allow_uploads(dir: &Path) {
    Disk.remove_file(&dir.join("refusing")).unwrap();
    Disk.create_dir(&dir.join("refusing")).unwrap();
}

async fn delete(ingester: &Ingester, number: usize, range: TimeRange) {
    let selector = vec![Matcher::equal("series", &number.to_string())];
    let deleted = ingester.delete_series(&Tenant::default(), vec![selector], range).await;
    assert!(deleted.unwrap().series > 0);
}

#[tokio::test]
async fn damaged_unshipped_block_is_recovered_from_the_wal_on_restart() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = with_unshipped_block(dir.path(), false).await;
    corrupt_first_chunk(&block);
    query(&ingester, false).await.unwrap_err();
    allow_uploads(dir.path());
    let error = ingester.cut_now().await.unwrap_err().to_string();
    assert!(error.contains(name(&block)), "{error}");
    expect_gap(&ingester, &block).await;
    ingester.shutdown().await;
    drop(ingester);
    let ingester = world.open().await;
    let samples = samples();
    let whole = expected(&[(series(1), &samples), (series(2), &samples)]);
    assert_eq!(query(&ingester, false).await.unwrap(), (whole.clone(), vec![]));
    ingester.cut_now().await.unwrap();
    assert_eq!(bucket_content(&world).await, whole);
}

#[tokio::test]
async fn reads_warn_about_a_quarantined_block_with_no_other_copy_until_it_is_removed() {
    for (is_only_copy, file) in [(true, "index"), (true, "meta.json"), (false, "index")] {
        let dir = tempfile::tempdir().unwrap();
        let (world, mut ingester, block) = with_unshipped_block(dir.path(), is_only_copy).await;
        for start in 0..2 {
            ingester.shutdown().await;
            drop(ingester);
            if start == 0 {
                let damaged = fs::File::options().write(true).open(block.join(file));
                damaged.unwrap().write_all_at(&[0; 8], 0).unwrap();
            }
            ingester = world.open().await;
            assert!(is_quarantined(dir.path(), &block));
            for sorted in [true, false] {
                let (found, warnings) = query(&ingester, sorted).await.unwrap();
                assert_eq!(found.is_empty(), is_only_copy);
                assert_eq!(warnings.len(), usize::from(is_only_copy), "{warnings:?}");
                assert!(warnings.iter().all(|warning| warning.contains(name(&block))));
            }
            let warns = async |tenant: Tenant, range| {
                let names = ingester.tenant(&tenant).label_names(Vec::new(), range, 0).await;
                !names.unwrap().warnings.is_empty()
            };
            assert_eq!(warns(Tenant::default(), TimeRange::ALL).await, is_only_copy);
            assert!(!warns(Tenant::default(), TimeRange::new(NOW + 180 * MINUTE, i64::MAX)).await);
            assert!(!warns(Tenant::default(), TimeRange::new(i64::MIN, W0 - 1)).await);
            assert!(!warns(Tenant::new("other").unwrap(), TimeRange::ALL).await);
            // Trigger a checkpoint, so that the next start finds one that lists the quarantined block.
            let _ = ingester.cut_now().await;
        }
        let (from, to) = (dir.path().join("blocks/quarantine"), dir.path().join("removed"));
        Disk.rename(&from, &to).unwrap();
        let _ = ingester.cut_now().await;
        assert_eq!(query(&ingester, false).await.unwrap().1, [""; 0]);
    }
}

#[tokio::test]
async fn damage_to_the_only_copy_of_a_block_can_be_accepted_while_the_bucket_is_down() {
    for is_readable in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let (world, ingester, block) = with_unshipped_block(dir.path(), true).await;
        ingester.shutdown().await;
        match is_readable {
            true => corrupt_first_chunk(&block),
            false => Disk.remove_file(&block.join("index")).unwrap(),
        }
        let mut ingester = world.open().await;
        let (left, warnings) = query(&ingester, false).await.unwrap();
        assert_eq!(warnings.len(), 1);
        // The command may fail, because it also looks for the loss in the bucket.
        let _ = ingester.accept_losses().await;
        for _ in 0..2 {
            assert_eq!(query(&ingester, false).await.unwrap(), (left.clone(), vec![]));
            ingester.shutdown().await;
            ingester = world.open().await;
        }
    }
}

#[tokio::test]
async fn replica_with_a_damaged_block_fails_the_reads_of_that_block_so_that_the_others_replace_it() {
    let dir = tempfile::tempdir().unwrap();
    let (_world, ingester, block) = with_unshipped_block(dir.path(), true).await;
    ingester.set_replicated(Some(TimeRange::ALL));
    corrupt_first_chunk(&block);
    let _ = query(&ingester, false).await;
    let error = query(&ingester, false).await.unwrap_err();
    assert!(matches!(error, SelectError::Unavailable(_)), "{error}");
    content_in(&ingester, "default-tenant", TimeRange::new(NOW + MINUTE, i64::MAX)).await;
    content(&ingester, "other").await;
}

#[tokio::test]
async fn corrupt_byte_in_a_rewritten_block_loses_only_one_chunk() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, _) = with_unshipped_block(dir.path(), true).await;
    // Rewrite twice, so that the checkpoint lists the block under the id that it had two rewrites ago.
    for step in [0, 1] {
        delete(&ingester, 2, TimeRange::new(W0 + step * STEP, W0 + step * STEP)).await;
        ingester.clean_tombstones(&Tenant::default()).await.unwrap();
    }
    ingester.shutdown().await;
    drop(ingester);
    let block = folders(dir.path()).remove(0);
    corrupt_first_chunk(&block);
    let samples = samples();
    let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples[2..])]);
    let ingester = world.open().await;
    assert_eq!(query(&ingester, false).await.unwrap().0, left);
    allow_uploads(dir.path());
    ingester.cut_now().await.unwrap();
    assert_eq!(query(&ingester, false).await.unwrap().0, left);
}

#[tokio::test]
async fn damaged_block_with_no_other_copy_is_uploaded_without_its_corrupt_or_deleted_samples() {
    for restart in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (world, mut ingester, block) = with_unshipped_block(dir.path(), true).await;
        let samples = samples();
        delete(&ingester, 2, TimeRange::new(i64::MIN, samples[9].0)).await;
        corrupt_first_chunk(&block);
        if restart {
            ingester.shutdown().await;
            drop(ingester);
            ingester = world.open().await;
        }
        allow_uploads(dir.path());
        assert_eq!(ingester.cut_now().await.unwrap().len(), 1);
        let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples[10..])]);
        assert_eq!(bucket_content(&world).await, left);
        for start in 0..3 {
            assert!(is_quarantined(dir.path(), &block), "it is kept for repair");
            let (found, warnings) = query(&ingester, false).await.unwrap();
            assert_eq!(found, left);
            assert!(
                warnings.len() == 1 && warnings[0].contains(name(&block)),
                "{warnings:?}"
            );
            let warns = async |tenant: Tenant, from: usize| {
                let range = TimeRange::new(samples[from].0, i64::MAX);
                let names = ingester.tenant(&tenant).label_names(Vec::new(), range, 0).await;
                !names.unwrap().warnings.is_empty()
            };
            assert!(warns(Tenant::default(), CHUNK - 1).await);
            assert!(!warns(Tenant::default(), CHUNK).await);
            assert!(!warns(Tenant::new("other").unwrap(), 0).await);
            ingester.cut_now().await.unwrap();
            ingester.shutdown().await;
            drop(ingester);
            if start == 1 {
                // Simulate a crash between the rewrite and the move to quarantine.
                let quarantined = dir.path().join("blocks/quarantine").join(name(&block));
                Disk.rename(&quarantined, &block).unwrap();
            }
            ingester = world.open().await;
        }
    }
}

#[tokio::test]
async fn damage_to_deleted_samples_causes_no_warning() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = with_unshipped_block(dir.path(), true).await;
    let samples = samples();
    delete(&ingester, 1, TimeRange::new(i64::MIN, samples[CHUNK - 1].0)).await;
    corrupt_first_chunk(&block);
    allow_uploads(dir.path());
    ingester.cut_now().await.unwrap();
    let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples)]);
    assert_eq!(bucket_content(&world).await, left);
    assert_eq!(query(&ingester, false).await.unwrap(), (left, vec![]));
}

#[tokio::test]
async fn damaged_block_is_recut_while_the_head_has_its_samples() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    world.bucket = refusing(dir.path());
    let ingester = world.open().await;
    let samples = samples();
    push(&ingester, &batch(&[(series(1), &samples), (series(2), &samples)])).await;
    ingester.cut_now().await.unwrap_err();
    let block = folders(dir.path()).remove(0);
    delete(&ingester, 2, TimeRange::new(i64::MIN, samples[9].0)).await;
    corrupt_first_chunk(&block);
    allow_uploads(dir.path());
    let error = ingester.cut_now().await.unwrap_err().to_string();
    assert!(error.contains(name(&block)), "{error}");
    let whole = expected(&[(series(1), &samples), (series(2), &samples[10..])]);
    assert_eq!(query(&ingester, false).await.unwrap(), (whole.clone(), vec![]));
    ingester.cut_now().await.unwrap();
    assert_eq!(bucket_content(&world).await, whole);
}
