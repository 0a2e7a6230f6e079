//! Deletions that can be cancelled, purges, and deletions that arrive late.

use crate::support::*;
use ingest::Ingester;
use model::{
    env::{Fs as _, memory::MemoryFs},
    matcher::{MatchOp, Matcher},
    push::Push as _,
    select::SelectTenants as _,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::bucket::{Corrections, DeletionRequest, DeletionState};
use ulid::Ulid;

const TENANT: &str = "default-tenant";
const DAY: i64 = 86_400_000;

fn samples(seconds: std::ops::Range<i64>) -> Vec<(Timestamp, f64)> {
    seconds.map(|second| (NOW + second * 1000, second as f64)).collect()
}

fn seconds(first: i64, last: i64) -> TimeRange {
    TimeRange::new(NOW + first * 1000, NOW + last * 1000)
}

fn final_request(number: u64, pattern: &str, range: TimeRange) -> DeletionRequest {
    let selector = vec![Matcher::new(MatchOp::Regex, "series", pattern).unwrap()];
    let id = Ulid::from_parts(NOW as u64, number.into());
    DeletionRequest::new(id, &Tenant::default(), &[selector], range)
}

fn request(number: u64, pattern: &str, range: TimeRange) -> DeletionRequest {
    final_request(number, pattern, range).with_cancellation_until(NOW + DAY)
}

async fn cancel(ingester: &Ingester, request: &DeletionRequest) {
    let warnings = ingester.restore_deletion(request, Corrections::default()).await;
    assert_eq!(warnings.unwrap(), [""; 0]);
}

async fn lose_power(world: &mut World, fs: &mut MemoryFs, ingester: Arc<Ingester>, seed: u64) -> Arc<Ingester> {
    *fs = fs.power_loss(seed);
    drop(ingester);
    world.next_process(fs);
    world.open().await
}

/// Returns an ingester with 10 s of samples in each of three places: an uploaded block, a block that awaits upload, and
/// the head. The default tenant has series 1 and 2, and the tenant `other` has series 1.
async fn filled(world: &World) -> Arc<Ingester> {
    let ingester = world.open().await;
    for step in 0..3 {
        let part = samples(step * 10..step * 10 + 10);
        push(&ingester, &batch(&[(series(1), &part), (series(2), &part)])).await;
        push(&ingester, &batch_of("other", &[(series(1), &part)])).await;
        if step < 2 {
            assert_eq!(ingester.cut_now().await.is_ok(), step == 0);
            ingester.set_uploads_paused(true);
        }
    }
    ingester
}

fn whole() -> Content {
    expected(&[(series(1), &samples(0..30)), (series(2), &samples(0..30))])
}

fn files_with(fs: &MemoryFs, dir: &Path, needle: &[u8]) -> Vec<PathBuf> {
    let mut found = Vec::new();
    for entry in fs.list(dir).unwrap() {
        let path = dir.join(&entry.name);
        if entry.is_dir {
            found.extend(files_with(fs, &path, needle));
        } else if fs.read(&path).unwrap().windows(needle.len()).any(|part| part == needle) {
            found.push(path);
        }
    }
    found
}

#[tokio::test(start_paused = true)]
async fn random_deletions_and_cancellations_agree_with_a_model() {
    for seed in 0..30 {
        let mut fs = MemoryFs::new();
        let mut world = World::in_memory(&fs);
        let dice = Arc::clone(&world.env.rng);
        (0..seed * 1000).for_each(|_| _ = dice.next_u64());
        let roll = |sides: i64| (dice.next_u64() % sides as u64) as i64;
        let mut ingester = world.open().await;
        // The model maps each sample, by series number and second, to the deletions that cover it.
        let mut model = BTreeMap::<(usize, i64), BTreeSet<u64>>::new();
        let (mut open, mut next) = (Vec::new(), 0);
        for step in 0..40 {
            match roll(10) {
                0..=2 => {
                    let part = samples(next..next + 5);
                    push(&ingester, &batch(&[0, 1, 2].map(|number| (series(number), &part[..])))).await;
                    for number in 0..3 {
                        model.extend((next..next + 5).map(|second| ((number, second), BTreeSet::new())));
                    }
                    next += 5;
                }
                3..=5 => {
                    let (numbers, first) = ([roll(3) as usize, roll(3) as usize], roll(next + 1));
                    let last = first + roll(30);
                    let made = final_request(step, &format!("{}|{}", numbers[0], numbers[1]), seconds(first, last));
                    let made = match roll(8) {
                        0 => made,
                        1 => made.with_purge(),
                        _ => made.with_cancellation_until(NOW + DAY),
                    };
                    ingester.apply_deletion(&made).await.unwrap();
                    for ((number, second), covering) in &mut model {
                        covering.extend((numbers.contains(number) && (first..=last).contains(second)).then_some(step));
                    }
                    open.extend(made.cancellable_until().map(|_| (step, made)));
                }
                6 | 7 if !open.is_empty() => {
                    let (number, made) = open.swap_remove(roll(open.len() as i64) as usize);
                    if roll(4) == 0 {
                        ingester.finalize_deletion(made.id()).await.unwrap();
                    } else {
                        cancel(&ingester, &made).await;
                        model.values_mut().for_each(|covering| _ = covering.remove(&number));
                    }
                    ingester.prune_deletion_records().await.unwrap();
                }
                8 => {
                    ingester.set_uploads_paused(roll(2) == 0);
                    drop(ingester.cut_now().await);
                }
                _ => ingester = lose_power(&mut world, &mut fs, ingester, seed).await,
            }
            let mut visible = Content::new();
            for ((number, second), _) in model.iter().filter(|(_, covering)| covering.is_empty()) {
                let samples = visible.entry(series(*number).to_string()).or_default();
                samples.insert(NOW + second * 1000, (*second as f64).to_bits());
            }
            let mut found = content(&ingester, TENANT).await;
            found.retain(|_, samples| !samples.is_empty());
            assert_eq!(found, visible, "seed {seed}, step {step}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_power_loss_at_any_step_leaves_a_deletion_that_can_be_cancelled() {
    let deletion = request(1, "1", TimeRange::ALL);
    for stop in 0.. {
        let mut fs = MemoryFs::new();
        let mut world = World::in_memory(&fs);
        let ingester = filled(&world).await;
        fs.stop_at(fs.steps() + stop);
        let is_deleted = ingester.apply_deletion(&deletion).await.is_ok();
        let restored = ingester.restore_deletion(&deletion, Corrections::default()).await;
        let ingester = lose_power(&mut world, &mut fs, ingester, stop).await;
        if restored.is_err() {
            let records = ingester.deletion_records();
            if is_deleted && records[0].state == DeletionState::Undecided {
                let left = expected(&[(series(2), &samples(0..30))]);
                assert_eq!(content(&ingester, TENANT).await, left, "step {stop}");
            }
            cancel(&ingester, &deletion).await;
        }
        assert_eq!(content(&ingester, TENANT).await, whole(), "step {stop}");
        let other = expected(&[(series(1), &samples(0..30))]);
        assert_eq!(content(&ingester, "other").await, other);
        if is_deleted && restored.is_ok() {
            assert!(stop > 20);
            assert_eq!(
                files_with(&fs, Path::new("/data/deletions"), b"metric"),
                Vec::<PathBuf>::new()
            );
            break;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn deletion_on_a_full_disk_removes_nothing_and_a_failed_restore_can_be_retried() {
    let fs = MemoryFs::new();
    let ingester = filled(&World::in_memory(&fs)).await;
    let deletion = request(1, "1", TimeRange::ALL);
    fs.set_capacity(Some(fs.used() + 700));
    let error = ingester.apply_deletion(&deletion).await.unwrap_err().to_string();
    assert!(error.starts_with("nothing was deleted"), "{error}");
    assert_eq!(content(&ingester, TENANT).await, whole());
    fs.set_capacity(None);
    for _ in 0..2 {
        ingester.apply_deletion(&deletion).await.unwrap();
    }
    fs.set_capacity(Some(fs.used() + 1200));
    let restored = ingester.restore_deletion(&deletion, Corrections::default()).await;
    restored.unwrap_err();
    fs.set_capacity(None);
    for _ in 0..2 {
        cancel(&ingester, &deletion).await;
        assert_eq!(content(&ingester, TENANT).await, whole());
    }
    ingester.apply_deletion(&deletion).await.unwrap();
    assert_eq!(
        content(&ingester, TENANT).await,
        whole(),
        "a delayed copy of the request"
    );
}

#[tokio::test(start_paused = true)]
async fn restart_changes_only_the_data_versions_of_ranges_that_the_node_may_hold() {
    let mut fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let (ingester, tenant) = (filled(&world).await, Tenant::default());
    let ranges = [seconds(-200_000, -100_000), seconds(0, 1)];
    let before = ingester.data_versions(&tenant, &ranges).unwrap();
    let ingester = lose_power(&mut world, &mut fs, ingester, 1).await;
    let after = ingester.data_versions(&tenant, &ranges).unwrap();
    assert_eq!([after[0] == before[0], after[1] == before[1]], [true, false]);
}

#[tokio::test(start_paused = true)]
async fn restore_keeps_values_written_after_the_deletion_and_changes_the_data_version() {
    let mut fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let (ingester, tenant) = (filled(&world).await, Tenant::default());
    let deletion = request(1, "1", TimeRange::ALL);
    ingester.apply_deletion(&deletion).await.unwrap();
    let mut corrected = samples(0..30);
    (corrected[5].1, corrected[25].1) = (-1.0, -2.0);
    let written = [corrected[5], corrected[6], corrected[25]];
    assert_eq!(push(&ingester, &batch(&[(series(1), &written)])).await.exceptions, []);
    let (select, before) = (
        ingester.tenant(&tenant),
        ingester.data_versions(&tenant, &[seconds(0, 1)]),
    );
    let read = Corrections::read(&*select, deletion.matchers().unwrap(), TimeRange::ALL).await;
    ingester.restore_deletion(&deletion, read.unwrap().0).await.unwrap();
    assert_ne!(ingester.data_versions(&tenant, &[seconds(0, 1)]), before);
    let all = expected(&[(series(1), &corrected), (series(2), &samples(0..30))]);
    assert_eq!(content(&ingester, TENANT).await, all);
    drop(select);
    let ingester = lose_power(&mut world, &mut fs, ingester, 1).await;
    assert_eq!(content(&ingester, TENANT).await, all);
    ingester.cut_now().await.unwrap();
    assert_eq!(content(&ingester, TENANT).await, all);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn samples_written_during_deletions_are_all_restored_by_cancelling_them() {
    let dir = tempfile::tempdir().unwrap();
    let ingester = World::on_disk(dir.path()).open().await;
    let (writer, all) = (Arc::clone(&ingester), samples(0..150));
    let written = all.clone();
    let writes = async move {
        for sample in written {
            let outcome = writer.push(&batch(&[(series(1), &[sample])]), NOW).await;
            assert_eq!(outcome.unwrap().exceptions, []);
        }
    };
    let deletions = [1, 2, 3, 4].map(|number| request(number, "1", TimeRange::ALL));
    let deletes = async {
        for deletion in &deletions {
            ingester.apply_deletion(deletion).await.unwrap();
        }
    };
    tokio::join!(writes, deletes);
    for deletion in &deletions {
        cancel(&ingester, deletion).await;
    }
    assert_eq!(content(&ingester, TENANT).await, expected(&[(series(1), &all)]));
    ingester.shutdown().await;
}

#[tokio::test(start_paused = true)]
async fn purge_removes_the_labels_and_values_from_every_file() {
    let mut fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let ingester = filled(&world).await;
    let (secret, value) = (
        series(7).with("user", "alice-secret"),
        f64::from_bits(0x4142_4344_4546_4748),
    );
    for step in 0..3 {
        let at = NOW + (40 + step) * 1000;
        push(&ingester, &batch(&[(secret.clone(), &[(at, value)])])).await;
        if step < 2 {
            ingester.set_uploads_paused(step == 1);
            drop(ingester.cut_now().await);
        }
    }
    // Also write the secret value as the newest sample of a series that is only partly purged.
    push(&ingester, &batch(&[(series(2), &[(NOW + 45_000, value)])])).await;
    let earlier = request(1, "1|7", seconds(25, 41));
    ingester.apply_deletion(&earlier).await.unwrap();
    let traces = |fs: &MemoryFs| {
        let needles: [&[u8]; 3] = [b"alice-secret", &value.to_be_bytes(), &value.to_le_bytes()];
        needles
            .map(|needle| files_with(fs, Path::new("/data"), needle))
            .concat()
    };
    for dir in ["/data/wal", "/data/blocks", "/data/deletions"] {
        assert!(traces(&fs).iter().any(|path| path.starts_with(dir)), "{dir}");
    }
    let purge = final_request(2, "2|7", seconds(40, 50)).with_purge();
    assert_eq!(ingester.apply_deletion(&purge).await.unwrap().rest, Default::default());
    assert_eq!(ingester.left_by_purge(purge.id()), [""; 0]);
    assert_eq!(traces(&fs), Vec::<PathBuf>::new());
    let ingester = lose_power(&mut world, &mut fs, ingester, 1).await;
    cancel(&ingester, &earlier).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(traces(&fs), Vec::<PathBuf>::new());
    assert_eq!(content(&ingester, TENANT).await, whole());
}

#[tokio::test(start_paused = true)]
async fn a_purged_block_is_uploaded_again_only_to_a_bucket_that_lacks_it() {
    let mut fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let ingester = world.open().await;
    push(&ingester, &batch(&[(series(1), &samples(0..10))])).await;
    ingester.cut_now().await.unwrap();
    let uploaded = async |world: &World| {
        let listed = storage::bucket::list_blocks(&*world.bucket).await.unwrap();
        Vec::from_iter(listed.into_keys())
    };
    let original = uploaded(&world).await;
    let purge = final_request(1, "1", seconds(0, 4)).with_purge();
    ingester.apply_deletion(&purge).await.unwrap();
    let ingester = lose_power(&mut world, &mut fs, ingester, 1).await;
    ingester.cut_now().await.unwrap();
    assert_eq!(uploaded(&world).await, original);
    assert_eq!(
        content(&ingester, TENANT).await,
        expected(&[(series(1), &samples(5..10))])
    );
    storage::bucket::delete_block(&*world.bucket, original[0])
        .await
        .unwrap();
    ingester.cut_now().await.unwrap();
    assert_eq!(uploaded(&world).await, [ingester.blocks(&Tenant::default())[0].ulid]);
}

#[tokio::test(start_paused = true)]
async fn a_missed_deletion_is_applied_once_and_spares_newer_samples() {
    let ingester = filled(&World::in_memory(&MemoryFs::new())).await;
    let missed = request(1, "1", TimeRange::ALL).with_members(["a".to_owned()].into(), NOW + 24_000);
    ingester.set_catching_up(true);
    assert!(!ingester.is_ready());
    try_push(&ingester, &batch(&[(series(1), &samples(40..41))]))
        .await
        .unwrap_err();
    let apply = async || ingester.apply_missed_deletion(&missed, DeletionState::Undecided).await;
    apply().await.unwrap();
    ingester.set_catching_up(false);
    ingester.set_unapplied_deletions(std::slice::from_ref(&missed));
    let names = async |tenant: &str, range| {
        let select = ingester.tenant(&Tenant::new(tenant).unwrap());
        select.label_names(Vec::new(), range, 0).await.is_ok()
    };
    assert!(!names(TENANT, seconds(24, 99)).await);
    assert!(names(TENANT, seconds(25, 99)).await && names("other", TimeRange::ALL).await);
    ingester.set_unapplied_deletions(&[]);
    push(&ingester, &batch(&[(series(1), &samples(24..25))])).await;
    apply().await.unwrap();
    let left = expected(&[(series(1), &samples(24..30)), (series(2), &samples(0..30))]);
    assert_eq!(content(&ingester, TENANT).await, left);
    assert_eq!(ingester.deletion_records()[0].uncovered.as_ref().unwrap().len(), 2);
    cancel(&ingester, &missed).await;
    assert_eq!(content(&ingester, TENANT).await, whole());
}
