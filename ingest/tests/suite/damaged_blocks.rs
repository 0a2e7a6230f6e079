//! Local blocks with a wrong byte: it costs the chunk that it is in, no more, and nothing as long as there is another copy.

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
/// Samples of a complete chunk.
const CHUNK: usize = 120;

/// Six chunks' worth. Their files are large enough to be mapped, so that damage shows at once.
fn samples() -> Vec<(Timestamp, f64)> {
    let at = |step| W0 + step * STEP;
    (0..6 * CHUNK as i64)
        .map(|step| (at(step), (step as f64).sqrt()))
        .collect()
}

/// Turns a bit inside the first chunk of a block, under the eyes of whoever has it open.
fn harm(block: &Path) {
    let chunks = fs::File::options()
        .read(true)
        .write(true)
        .open(block.join("chunks/000001"));
    let (chunks, mut byte) = (chunks.unwrap(), [0]);
    chunks.read_exact_at(&mut byte, 40).unwrap();
    chunks.write_all_at(&[byte[0] ^ 1], 40).unwrap();
}

/// Everything that there is, and what the answer says that it lacks.
async fn answer(ingester: &Ingester, sorted: bool) -> Result<(Content, Vec<String>), SelectError> {
    let mut request = SelectRequest::new(vec![Matcher::equal("job", "test")], TimeRange::ALL);
    request.sorted = sorted;
    let mut set = ingester.tenant(&Tenant::default()).select(request).await?;
    let mut series = Vec::new();
    while let Some(batch) = set.next().await {
        series.extend(batch?);
    }
    // As a query does: it reads when it has all series and their warnings.
    let (warnings, mut content) = (set.warnings(), Content::new());
    for one in series {
        let mut read = SampleBuffer::default();
        one.samples.read(TimeRange::ALL, &mut read)?;
        let bits = read.values.iter().map(|value| value.to_bits());
        let samples = read.timestamps.iter().copied().zip(bits).collect();
        content.insert(one.labels.to_string(), samples);
    }
    Ok((content, warnings))
}

/// Expects an answer without the first chunk of the first series that says so and names the block.
async fn expect_gap(ingester: &Ingester, block: &Path) {
    let samples = samples();
    let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples)]);
    for sorted in [true, false] {
        let (found, warnings) = answer(ingester, sorted).await.unwrap();
        assert_eq!(found, left);
        assert_eq!(warnings.len(), 1, "{warnings:?}");
        assert!(warnings[0].starts_with("a chunk is missing"), "{warnings:?}");
        assert!(warnings[0].contains(name(block)), "{warnings:?}");
    }
}

fn name(block: &Path) -> &str {
    block.file_name().unwrap().to_str().unwrap()
}

fn set_aside(dir: &Path, block: &Path) -> bool {
    dir.join("blocks/quarantine").join(name(block)).exists()
}

/// Two series in a local block that is in the bucket as well.
async fn in_both(dir: &Path) -> (World, Arc<Ingester>, PathBuf) {
    let world = World::on_disk(dir);
    let ingester = world.open().await;
    let samples = samples();
    push(&ingester, &batch(&[(series(1), &samples), (series(2), &samples)])).await;
    ingester.cut_now().await.unwrap();
    let block = folders(dir).remove(0);
    (world, ingester, block)
}

#[tokio::test]
async fn a_chunk_that_goes_bad_costs_itself_until_the_bucket_answers_for_the_block() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = in_both(dir.path()).await;
    harm(&block);
    // Every byte had been compared, so nobody looks before he reads.
    let found = answer(&ingester, false).await.unwrap_err();
    assert!(found.to_string().contains(name(&block)), "{found}");
    expect_gap(&ingester, &block).await;
    world.clock.set(NOW + 6 * MINUTE);
    ingester.cut_now().await.unwrap();
    assert_eq!(answer(&ingester, false).await.unwrap(), (Content::new(), vec![]));
}

#[tokio::test]
async fn a_chunk_that_was_damaged_before_the_start_costs_itself() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = in_both(dir.path()).await;
    ingester.shutdown().await;
    drop(ingester);
    harm(&block);
    let ingester = world.open().await;
    expect_gap(&ingester, &block).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(answer(&ingester, false).await.unwrap(), (Content::new(), vec![]));
    assert!(set_aside(dir.path(), &block), "the bucket has it");
}

#[tokio::test]
async fn a_damaged_copy_stays_when_the_bucket_is_another_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut world, ingester, block) = in_both(dir.path()).await;
    ingester.shutdown().await;
    drop(ingester);
    harm(&block);
    world.bucket = Arc::new(object_store::memory::InMemory::new());
    let ingester = world.open().await;
    for _ in 0..3 {
        let _ = ingester.cut_now().await;
    }
    assert!(!set_aside(dir.path(), &block));
    // It goes there as it is, and its readers do without the chunk.
    let there = storage::bucket::list_blocks(&*world.bucket).await.unwrap();
    assert!(there.keys().any(|ulid| ulid.to_string() == name(&block)));
}

#[tokio::test]
async fn a_block_without_its_chunks_is_set_aside() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = in_both(dir.path()).await;
    ingester.shutdown().await;
    drop(ingester);
    Disk.remove_file(&block.join("chunks/000001")).unwrap();
    let ingester = world.open().await;
    ingester.cut_now().await.unwrap();
    assert!(set_aside(dir.path(), &block));
    assert_eq!(answer(&ingester, false).await.unwrap(), (Content::new(), vec![]));
}

/// Two series in a block that no bucket takes for now. With `absorbed` nothing else has them, or else the log.
async fn waiting(dir: &Path, absorbed: bool) -> (World, Arc<Ingester>, PathBuf) {
    let mut world = World::on_disk(dir);
    world.bucket = refusing(dir);
    world.settings.unshipped_blocks_in_memory_max = 0;
    world.settings.image_bytes = if absorbed { 1 } else { 1 << 30 };
    let ingester = world.open().await;
    let samples = samples();
    push(&ingester, &batch(&[(series(1), &samples), (series(2), &samples)])).await;
    ingester.cut_now().await.unwrap_err();
    let block = folders(dir).remove(0);
    (world, ingester, block)
}

/// Lets the bucket of [`waiting`] take blocks.
fn admit(dir: &Path) {
    Disk.remove_file(&dir.join("refusing")).unwrap();
    Disk.create_dir(&dir.join("refusing")).unwrap();
}

async fn delete(ingester: &Ingester, number: usize, range: TimeRange) {
    let selector = vec![Matcher::equal("series", &number.to_string())];
    let deleted = ingester.delete_series(&Tenant::default(), vec![selector], range).await;
    assert!(deleted.unwrap().series > 0);
}

#[tokio::test]
async fn the_log_keeps_what_a_block_that_waits_has_lost() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = waiting(dir.path(), false).await;
    harm(&block);
    answer(&ingester, false).await.unwrap_err();
    admit(dir.path());
    let error = ingester.cut_now().await.unwrap_err().to_string();
    assert!(error.contains(name(&block)), "{error}");
    expect_gap(&ingester, &block).await;
    ingester.shutdown().await;
    drop(ingester);
    let ingester = world.open().await;
    let samples = samples();
    let whole = expected(&[(series(1), &samples), (series(2), &samples)]);
    assert_eq!(answer(&ingester, false).await.unwrap(), (whole.clone(), vec![]));
    ingester.cut_now().await.unwrap();
    assert_eq!(bucket_content(&world).await, whole);
}

#[tokio::test]
async fn reads_warn_of_a_quarantined_only_copy_until_it_is_removed() {
    for (is_only_copy, file) in [(true, "index"), (true, "meta.json"), (false, "index")] {
        let dir = tempfile::tempdir().unwrap();
        let (world, mut ingester, block) = waiting(dir.path(), is_only_copy).await;
        for start in 0..2 {
            ingester.shutdown().await;
            drop(ingester);
            if start == 0 {
                let damaged = fs::File::options().write(true).open(block.join(file));
                damaged.unwrap().write_all_at(&[0; 8], 0).unwrap();
            }
            ingester = world.open().await;
            assert!(set_aside(dir.path(), &block));
            for sorted in [true, false] {
                let (found, warnings) = answer(&ingester, sorted).await.unwrap();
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
            let of_other = warns(Tenant::new("other").unwrap(), TimeRange::ALL).await;
            assert_eq!(of_other, file == "meta.json");
            // The next start finds a checkpoint that names the block.
            let _ = ingester.cut_now().await;
        }
        let (from, to) = (dir.path().join("blocks/quarantine"), dir.path().join("removed"));
        Disk.rename(&from, &to).unwrap();
        let _ = ingester.cut_now().await;
        assert_eq!(answer(&ingester, false).await.unwrap().1, [""; 0]);
    }
}

#[tokio::test]
async fn a_wrong_byte_costs_a_block_that_was_written_anew_no_more_than_a_chunk() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, _) = waiting(dir.path(), true).await;
    // Twice, so that the image knows the grandparent.
    for step in [0, 1] {
        delete(&ingester, 2, TimeRange::new(W0 + step * STEP, W0 + step * STEP)).await;
        ingester.clean_tombstones(&Tenant::default()).await.unwrap();
    }
    ingester.shutdown().await;
    drop(ingester);
    let block = folders(dir.path()).remove(0);
    harm(&block);
    let samples = samples();
    let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples[2..])]);
    let ingester = world.open().await;
    assert_eq!(answer(&ingester, false).await.unwrap().0, left);
    admit(dir.path());
    ingester.cut_now().await.unwrap();
    assert_eq!(answer(&ingester, false).await.unwrap().0, left);
}

#[tokio::test]
async fn what_is_left_of_an_only_copy_goes_to_the_bucket_without_what_was_deleted() {
    for restart in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let (world, mut ingester, block) = waiting(dir.path(), true).await;
        let samples = samples();
        delete(&ingester, 2, TimeRange::new(i64::MIN, samples[9].0)).await;
        harm(&block);
        if restart {
            ingester.shutdown().await;
            drop(ingester);
            ingester = world.open().await;
        }
        admit(dir.path());
        assert_eq!(ingester.cut_now().await.unwrap().len(), 1);
        let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples[10..])]);
        assert_eq!(bucket_content(&world).await, left);
        for start in 0..3 {
            assert!(set_aside(dir.path(), &block), "it is kept for repair");
            let (found, warnings) = answer(&ingester, false).await.unwrap();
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
                // As after a crash between the rewrite and the move.
                let aside = dir.path().join("blocks/quarantine").join(name(&block));
                Disk.rename(&aside, &block).unwrap();
            }
            ingester = world.open().await;
        }
    }
}

#[tokio::test]
async fn damage_to_deleted_samples_causes_no_warning() {
    let dir = tempfile::tempdir().unwrap();
    let (world, ingester, block) = waiting(dir.path(), true).await;
    let samples = samples();
    delete(&ingester, 1, TimeRange::new(i64::MIN, samples[CHUNK - 1].0)).await;
    harm(&block);
    admit(dir.path());
    ingester.cut_now().await.unwrap();
    let left = expected(&[(series(1), &samples[CHUNK..]), (series(2), &samples)]);
    assert_eq!(bucket_content(&world).await, left);
    assert_eq!(answer(&ingester, false).await.unwrap(), (left, vec![]));
}

#[tokio::test]
async fn a_damaged_block_of_samples_that_the_head_has_is_cut_again() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    world.bucket = refusing(dir.path());
    let ingester = world.open().await;
    let samples = samples();
    push(&ingester, &batch(&[(series(1), &samples), (series(2), &samples)])).await;
    ingester.cut_now().await.unwrap_err();
    let block = folders(dir.path()).remove(0);
    delete(&ingester, 2, TimeRange::new(i64::MIN, samples[9].0)).await;
    harm(&block);
    admit(dir.path());
    let error = ingester.cut_now().await.unwrap_err().to_string();
    assert!(error.contains(name(&block)), "{error}");
    let whole = expected(&[(series(1), &samples), (series(2), &samples[10..])]);
    assert_eq!(answer(&ingester, false).await.unwrap(), (whole.clone(), vec![]));
    ingester.cut_now().await.unwrap();
    assert_eq!(bucket_content(&world).await, whole);
}
