//! Tests of damaged, missing and unexpected files in the WAL directory. Replay loses only the affected data and reports
//! it.

use crate::support::*;
use ingest::Ingester;
use model::env::{Fs as _, memory::MemoryFs};
use prometheus_client::{encoding::text::encode, registry::Registry};
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

const WAL: &str = "/data/wal";
const SERIES: usize = 60;

/// Pushes one scrape of all series.
async fn scrape(ingester: &Ingester, round: i64) {
    let at = NOW + round * 15_000;
    let samples: Vec<_> = (0..SERIES)
        .map(|number| [(at, (number as i64 * round) as f64)])
        .collect();
    let all: Vec<_> = samples
        .iter()
        .enumerate()
        .map(|(number, samples)| (series(number), samples.as_slice()))
        .collect();
    push(ingester, &batch(&all)).await;
}

fn path(name: &str) -> PathBuf {
    Path::new(WAL).join(name)
}

fn names(fs: &MemoryFs, extension: &str) -> Vec<String> {
    let entries = fs.list(Path::new(WAL)).unwrap().into_iter();
    let names = entries.map(|entry| entry.name);
    names.filter(|name| name.ends_with(extension)).collect()
}

/// Writes ten scrapes across many segments. With `with_checkpoint`, a checkpoint covers the first five.
async fn log_of_ten_scrapes(with_checkpoint: bool) -> (World, MemoryFs) {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    world.settings.segment_bytes_max = 300;
    world.settings.log_ahead_bytes_max = 0;
    if with_checkpoint {
        world.settings.image_bytes = 1;
        world.settings.maintenance_interval = Duration::from_secs(30);
    }
    let ingester = world.open().await;
    for round in 0..10 {
        scrape(&ingester, round).await;
        if with_checkpoint && round == 4 {
            tokio::time::sleep(Duration::from_secs(31)).await;
            assert_eq!(names(&fs, ".image").len(), 1);
            assert_eq!(names(&fs, ".parity").len(), 1);
        }
    }
    let fs = fs.kill();
    drop(ingester);
    (world, fs)
}

/// Restarts the ingester. Returns the number of samples it has and the number of gaps it reports.
async fn start(world: &mut World, fs: &mut MemoryFs) -> (usize, u64) {
    *fs = fs.kill();
    world.next_process(fs);
    let (bucket, mut registry) = (Arc::clone(&world.bucket), Registry::default());
    let ingester = Ingester::open(world.env.clone(), world.settings.clone(), bucket, &mut registry).unwrap();
    wait_until("the ingester is ready", || ingester.is_ready()).await;
    let found = content(&ingester, "default-tenant").await;
    let mut text = String::new();
    encode(&mut text, &registry).unwrap();
    let gaps = text.lines().find(|line| line.contains("replay_gaps_total "));
    let gaps = gaps.unwrap().rsplit(' ').next().unwrap().parse().unwrap();
    (found.values().map(|samples| samples.len()).sum(), gaps)
}

#[tokio::test(start_paused = true)]
async fn damaged_checkpoint_is_repaired_from_parity() {
    let (mut world, mut fs) = log_of_ten_scrapes(true).await;
    let checkpoint = path(&names(&fs, ".image")[0]);
    let whole = fs.read(&checkpoint).unwrap();
    // Zeroed ranges are repaired.
    for begin in [0, 40, 100, whole.len() / 2, whole.len() - 20] {
        fs.tamper(&checkpoint, |bytes| {
            bytes[begin..].iter_mut().take(700).for_each(|byte| *byte = 0)
        })
        .unwrap();
        assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0), "from byte {begin}");
        assert!(fs.read(&checkpoint).unwrap() == whole, "the file was not repaired");
    }
    // Ranges that the disk cannot read are repaired too.
    fs.lose(&checkpoint, 300..900).unwrap();
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0));
    assert!(fs.read(&checkpoint).unwrap() == whole);
    // On a full disk, the checkpoint is repaired in memory only.
    fs.set_capacity(Some(1));
    fs.tamper(&checkpoint, |bytes| bytes[300..900].fill(0)).unwrap();
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0));
    assert!(names(&fs, ".image.tmp").is_empty());
    fs.set_capacity(None);
    fs.tamper(&checkpoint, Vec::clear).unwrap();
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0), "cut to nothing");
    // Without parity, replay still recovers the readable part.
    fs.remove_file(&path(&names(&fs, ".parity")[0])).unwrap();
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0));
    fs.tamper(&checkpoint, |bytes| bytes.truncate(whole.len() / 2)).unwrap();
    let (found, gaps) = start(&mut world, &mut fs).await;
    assert!(
        (1..10 * SERIES).contains(&found) && gaps > 0,
        "{found} samples, {gaps} gaps"
    );
}

#[tokio::test(start_paused = true)]
async fn empty_checkpoint_file_does_not_replace_older_checkpoints_or_segments() {
    let (mut world, mut fs) = log_of_ten_scrapes(true).await;
    drop(fs.create(&path("00000090.image")).unwrap());
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0));
    assert_eq!(names(&fs, ".image").len(), 2);
    let (mut world, mut fs) = log_of_ten_scrapes(false).await;
    drop(fs.create(&path("00000090.image")).unwrap());
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0));
    // Unexpected directories in the WAL directory lose no samples either.
    fs.create_dir(&path("00000091.wal")).unwrap();
    fs.create_dir(&path("x.tmp")).unwrap();
    // New segments are numbered after the directory `00000091.wal`. The skipped numbers are reported as a gap, so only
    // the sample count is checked.
    for _ in 0..3 {
        assert_eq!(start(&mut world, &mut fs).await.0, 10 * SERIES);
    }
}

#[tokio::test(start_paused = true)]
async fn missing_segments_are_reported_as_gaps() {
    for with_checkpoint in [false, true] {
        // Remove each segment in turn, except the last, whose loss cannot be detected.
        let mut index = 0;
        loop {
            let (mut world, mut fs) = log_of_ten_scrapes(with_checkpoint).await;
            let segments = names(&fs, ".wal");
            if index + 1 == segments.len() {
                assert!(index > 0, "there is more than one");
                break;
            }
            fs.remove_file(&path(&segments[index])).unwrap();
            let (found, gaps) = start(&mut world, &mut fs).await;
            assert!(
                found < 10 * SERIES && gaps == 1,
                "{index}: {found} samples, {gaps} gaps"
            );
            index += 1;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_tail_of_an_older_segment_is_a_gap_not_a_torn_write() {
    let (mut world, mut fs) = log_of_ten_scrapes(false).await;
    let segment = path(&names(&fs, ".wal")[1]);
    for damage in [
        |bytes: &mut Vec<u8>| bytes.iter_mut().rev().take(30).for_each(|byte| *byte ^= 0x5a),
        |bytes: &mut Vec<u8>| bytes.iter_mut().rev().take(30).for_each(|byte| *byte = 0),
        |bytes: &mut Vec<u8>| bytes.truncate(bytes.len() - 30),
    ] {
        let whole = fs.read(&segment).unwrap();
        fs.tamper(&segment, damage).unwrap();
        let (found, gaps) = start(&mut world, &mut fs).await;
        assert!(found < 10 * SERIES && gaps == 1, "{found} samples, {gaps} gaps");
        fs.tamper(&segment, |bytes| *bytes = whole).unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn damaged_segment_header_loses_no_samples() {
    let (mut world, mut fs) = log_of_ten_scrapes(true).await;
    let first = path(&names(&fs, ".wal")[0]);
    for byte in 0..40 {
        fs.tamper(&first, |bytes| bytes[byte] ^= 0x21).unwrap();
        assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 0), "byte {byte}");
        fs.tamper(&first, |bytes| bytes[byte] ^= 0x21).unwrap();
    }
    fs.tamper(&first, |bytes| bytes[..40].fill(0)).unwrap();
    assert_eq!(start(&mut world, &mut fs).await, (10 * SERIES, 1));
}
