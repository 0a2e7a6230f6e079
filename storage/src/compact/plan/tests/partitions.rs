use super::*;

fn partition(bits: u32, index: u32) -> Partition {
    Partition::all("t", Vec::new()).with_prefix(bits, index)
}

/// Three copies of each partition in each window, with as many bits as `bits` gives for the window.
fn uploads(windows: std::ops::Range<i64>, bits: impl Fn(i64) -> u32) -> Vec<Candidate> {
    let mut blocks = Vec::new();
    for window in windows {
        for index in (0..1 << bits(window)).flat_map(|index| [index; 3]) {
            blocks.push(Candidate {
                partition: partition(bits(window), index),
                bytes: 1024 >> bits(window),
                ..block(blocks.len() as u128, window)
            });
        }
    }
    blocks
}

/// Compacts `blocks`, and counts the raw blocks that remain by their start and length in hours.
fn outcome(blocks: Vec<Candidate>, policy: &Policy) -> (Vec<(i64, i64, usize)>, Vec<Obstacle>) {
    let (all, blocks) = forecast(blocks, policy);
    let raw = spans(&blocks, 0);
    if all.obstacles.is_empty() {
        assert_eq!(spans(&blocks, RESOLUTION_1H), raw);
    }
    let counted = raw
        .chunk_by(|a, b| a == b)
        .map(|same| (same[0].0, same[0].1, same.len()));
    (counted.collect(), all.obstacles)
}

#[test]
fn each_partition_is_merged_by_itself_on_a_disk_that_holds_only_one() {
    let policy = Policy {
        bytes_max: 168 * 3 * 128,
        ..policy(20 * DAY, [0; 3])
    };
    assert_eq!(outcome(uploads(0..168, |_| 3), &policy), (vec![(0, 336, 8)], vec![]));
}

#[test]
fn partitions_are_united_only_where_that_is_cheap() {
    type Case = (&'static str, fn(i64) -> u32, &'static [(i64, i64, usize)]);
    let cases: [Case; 3] = [
        (
            "a small tenant's burst",
            |window| if window == 50 { 3 } else { 0 },
            &[(0, 336, 1)],
        ),
        (
            "at a threshold",
            |window| 3 + u32::from(window % 3 == 0),
            &[(0, 336, 8)],
        ),
        (
            "a new large tenant",
            |window| if window < 4 { 0 } else { 4 },
            &[(0, 8, 1), (8, 328, 16)],
        ),
    ];
    for (name, bits, expected) in cases {
        // Compact after each day, as a running compactor does.
        let (all, mut blocks) = (uploads(0..168, bits), Vec::new());
        for day in 0..14 {
            blocks.extend(all.iter().filter(|block| block.min_time / DAY == day).cloned());
            blocks = renamed(forecast(blocks, &policy((day + 1) * DAY, [0; 3])).1, 2 + day as u64);
        }
        assert_eq!(
            outcome(blocks, &policy(20 * DAY, [0; 3])),
            (expected.to_vec(), vec![]),
            "{name}"
        );
    }
}

#[test]
fn undivided_upload_unites_the_partitions_of_its_own_time_only() {
    let mut blocks = uploads(0..168, |_| 4);
    blocks.push(block(1 << 20, 24));
    let (raw, obstacles) = outcome(blocks, &policy(20 * DAY, [0; 3]));
    let undivided = Vec::from_iter(raw.iter().filter(|(.., count)| *count != 16));
    assert_eq!((undivided, obstacles), (vec![&(48, 2, 1)], vec![]), "{raw:?}");
}

#[test]
fn copies_are_merged_and_downsampled_although_the_union_exceeds_the_index_limit() {
    let mut blocks = uploads(0..1, |_| 7);
    blocks
        .iter_mut()
        .for_each(|block| (block.index_bytes, block.level) = (1 << 30, 2));
    blocks.push(block(1 << 20, 0));
    let mut all = forecast(blocks, &policy(HOUR * 3, [0; 3]));
    assert_eq!(all.0.rounds[0].jobs.len(), 128);
    // A forecast does not know the index sizes of its results.
    let first = all.0.rounds[0].jobs.iter().map(|job| Candidate {
        index_bytes: 1 << 30,
        ..job.result(
            |id| &all.0.blocks[id],
            Ulid::from_parts(2, job.inputs[0].random()),
            false,
        )
    });
    all = forecast(first.chain([block(1 << 20, 0)]).collect(), &policy(20 * DAY, [0; 3]));
    assert_eq!((spans(&all.1, 0).len(), spans(&all.1, RESOLUTION_1H).len()), (129, 129));
    assert!(!all.0.obstacles.iter().any(Obstacle::is_failure));
}

#[test]
fn undivided_backfill_is_merged_with_partitions_that_must_not_be_merged_by_themselves() {
    // The raw data of this time has expired, so only backfill that overlaps may be merged.
    let windows = Candidate {
        resolution: RESOLUTION_1H,
        max_time: 48 * HOUR,
        ..block(1000, 0)
    };
    let import = Candidate {
        max_time: 8 * HOUR,
        ..block(1001, 0)
    };
    let mut blocks = uploads(0..3, |_| 2);
    blocks.retain(|block| block.min_time != 2 * HOUR && block.ulid.random() % 3 == 0);
    blocks.extend([windows, import]);
    let (all, blocks) = forecast(blocks, &policy(90 * DAY, [1, 0, 0]));
    assert_eq!((spans(&blocks, 0), all.obstacles), (vec![], vec![]));
}

#[test]
fn copies_count_once_against_the_index_limit() {
    let jobs = |copies: i64| {
        let mut blocks = history(1, copies);
        blocks.truncate(copies as usize);
        blocks.iter_mut().for_each(|block| block.index_bytes = 20 << 30);
        plan(&blocks, &policy(3 * HOUR, [0; 3])).jobs.len()
    };
    assert_eq!([3, 6, 9].map(jobs), [1, 1, 0]);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn blocks_end_up_with_no_source_and_no_series_in_common(
        uploads in proptest::collection::vec((0i64..60, 0..4u32, 0..8u32, 1..1000u64, 0..30u8), 1..90),
    ) {
        let uploaded = Vec::from_iter((0..).zip(uploads).map(|(number, (window, bits, hash, bytes, kind))| Candidate {
            partition: Partition::all(if kind == 0 { "u" } else { "t" }, Vec::new()).with_prefix(bits, hash >> (3 - bits)),
            max_time: (window + if kind == 1 { 30 } else { 1 }) * 2 * HOUR,
            bytes,
            ..block(number, window)
        }));
        let mut blocks = Vec::new();
        for (batch, late) in uploaded.chunks(uploaded.len().div_ceil(3)).enumerate() {
            blocks.extend_from_slice(late);
            let (all, left) = forecast(blocks, &policy(40 * DAY, [0; 3]));
            prop_assert!(all.rounds.len() < 40 && all.obstacles.is_empty(), "{:?}", all.obstacles);
            blocks = renamed(left, 2 + batch as u64);
        }
        for resolution in [0, RESOLUTION_5M, RESOLUTION_1H] {
            let level = Vec::from_iter(blocks.iter().filter(|block| block.resolution == resolution));
            for upload in &uploaded {
                let holders = Vec::from_iter(level.iter().filter(|block| block.lists(&upload.ulid)));
                prop_assert_eq!(holders.len(), 1);
                prop_assert_eq!(&holders[0].partition.union(&upload.partition), &holders[0].partition);
            }
            prop_assert!(level.iter().all(|one| level.iter().filter(|other| other.meets(one)).count() == 1));
        }
    }
}
