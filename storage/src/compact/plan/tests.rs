mod partitions;

use super::*;
use proptest::prelude::*;
use std::time::Duration;

const DAY: i64 = 24 * HOUR;

fn block(number: u128, window: i64) -> Candidate {
    let ulid = Ulid::from_parts(1, number);
    Candidate {
        ulid,
        min_time: window * 2 * HOUR,
        max_time: (window + 1) * 2 * HOUR,
        level: 1,
        sources: vec![ulid],
        bytes: 1,
        ..Candidate::default()
    }
}

fn history(days: i64, copies: i64) -> Vec<Candidate> {
    (0..days * 12 * copies)
        .map(|number| block(number as u128, number / copies))
        .collect()
}

fn policy(now: Timestamp, [raw, five_minutes, one_hour]: [u64; 3]) -> Policy {
    let days = |days: u64| Duration::from_secs(days * 86_400);
    Policy {
        now,
        trusted_now: now,
        expire: true,
        write: true,
        retention: Periods {
            raw: days(raw),
            five_minutes: days(five_minutes),
            one_hour: days(one_hour),
        },
        merge: true,
        range_max: i64::MAX,
        downsample: true,
        format: BlockFormat::Thanos,
        convert: false,
        bytes_max: u64::MAX,
    }
}

/// Replaces the placeholder IDs of a forecast's results with real ULIDs that have the timestamp `time`.
fn renamed(mut blocks: Vec<Candidate>, time: u64) -> Vec<Candidate> {
    for block in blocks.iter_mut().filter(|block| is_placeholder(block.ulid)) {
        block.ulid = Ulid::from_parts(time, block.ulid.random());
    }
    blocks
}

/// Start and length in hours of the blocks of one resolution.
fn spans(blocks: &[Candidate], resolution: i64) -> Vec<(i64, i64)> {
    let blocks = blocks.iter().filter(|block| block.resolution == resolution);
    let mut spans: Vec<_> = blocks
        .map(|block| (block.min_time / HOUR, (block.max_time - block.min_time) / HOUR))
        .collect();
    spans.sort_unstable();
    spans
}

#[test]
fn blocks_are_merged_into_the_largest_aligned_range_that_is_complete() {
    let mut blocks = history(17, 3);
    blocks.truncate(blocks.len() - 6);
    let (_, blocks) = forecast(blocks, &policy(17 * DAY - 3 * HOUR, [0; 3]));
    let complete = [(0, 336), (336, 48)];
    assert_eq!(
        spans(&blocks, 0),
        [&complete[..], &[(384, 8), (392, 8), (400, 2), (402, 2)]].concat()
    );
    assert_eq!(spans(&blocks, RESOLUTION_5M), complete);
    assert_eq!(spans(&blocks, RESOLUTION_1H), complete);
}

#[test]
fn block_within_consistency_delay_defers_only_the_merges_that_include_it() {
    let mut blocks = history(2, 2);
    blocks[0].fresh = true;
    let (_, blocks) = forecast(blocks, &policy(20 * DAY, [0; 3]));
    assert_eq!(spans(&blocks, 0)[..6], [(0, 2), (0, 2), (2, 2), (4, 2), (6, 2), (8, 8)]);
}

#[test]
fn raw_data_expires_only_after_it_was_downsampled() {
    let policy = policy(400 * DAY, [1, 30, 0]);
    let (all, blocks) = forecast(vec![block(0, 0)], &policy);
    assert!(all.rounds[0].expired.is_empty());
    assert_eq!((blocks.len(), spans(&blocks, RESOLUTION_1H)), (1, vec![(0, 2)]));
    let damaged = [Candidate {
        quarantined: true,
        ..block(0, 0)
    }];
    let obstacles = vec![Obstacle {
        block: damaged[0].ulid,
        why: Why::Quarantined,
        delays_expiry: true,
    }];
    assert_eq!(
        plan(&damaged, &policy),
        Plan {
            obstacles,
            ..Plan::default()
        }
    );
    assert_eq!(plan(&damaged, &self::policy(400 * DAY, [1, 30, 90])).expired.len(), 1);
}

#[test]
fn short_retention_and_a_small_disk_keep_blocks_small() {
    let (_, blocks) = forecast(history(14, 1), &policy(14 * DAY, [7, 0, 0]));
    assert_eq!(spans(&blocks, 0), [(144, 48), (192, 48), (240, 48), (288, 48)]);
    assert_eq!(
        spans(&blocks, RESOLUTION_5M).len(),
        7,
        "each can be rebuilt while its raw block exists"
    );
    let (_, blocks) = forecast(renamed(blocks, 2), &policy(21 * DAY, [7, 0, 0]));
    assert_eq!(spans(&blocks, RESOLUTION_5M), [(0, 336)]);
    let small = Policy {
        bytes_max: 10,
        ..policy(2 * DAY, [0; 3])
    };
    let plan = plan(&history(2, 1), &small);
    assert_eq!((plan.jobs.len(), plan.obstacles[0].why), (6, Why::DiskSpace(24)));
    let full = Policy { bytes_max: 1, ..small };
    assert_eq!(
        super::plan(&history(2, 2), &full).jobs,
        [],
        "unmerged copies are not downsampled"
    );
}

#[test]
fn when_a_job_ran_twice_the_older_output_is_kept_unless_quarantined() {
    let mut blocks = history(1, 2)[..2].to_vec();
    let job = plan(&blocks, &policy(HOUR, [0; 3])).jobs.remove(0);
    let results =
        [8, 7].map(|number| job.result(|id| &blocks[id.random() as usize], Ulid::from_parts(2, number), false));
    blocks.extend(results);
    let ids = |blocks: &[Candidate]| blocks.iter().map(|block| block.ulid).collect::<Vec<_>>();
    assert_eq!(
        plan(&blocks, &policy(HOUR, [0; 3])).superseded,
        ids(&blocks[..3]),
        "the older stays, as in Thanos"
    );
    blocks[3].quarantined = true;
    assert_eq!(
        plan(&blocks, &policy(HOUR, [0; 3])).superseded,
        [0, 1, 3].map(|index| blocks[index].ulid)
    );
}

#[test]
fn long_imported_block_is_merged_with_overlapping_blocks_up_to_span_limit() {
    let long = |number, start: i64| Candidate {
        min_time: start * HOUR,
        max_time: (start + 486) * HOUR,
        ..block(number, 0)
    };
    for retention in [[0; 3], [3, 0, 0]] {
        let (all, blocks) = forecast(
            vec![long(0, 486), block(1, 250), block(2, 400)],
            &policy(90 * DAY, retention),
        );
        assert_eq!(
            (spans(&blocks, RESOLUTION_1H), all.obstacles),
            (vec![(486, 486)], vec![])
        );
    }
    // A chain of overlapping blocks is not merged into one block; no result exceeds the span limit of 62 days.
    let chain = (0..20).map(|number| long(number, number as i64 * 400)).collect();
    let (all, blocks) = forecast(chain, &policy(900 * DAY, [0; 3]));
    assert!(spans(&blocks, 0).iter().all(|(_, length)| *length <= 62 * 24));
    assert_eq!(spans(&blocks, RESOLUTION_1H), spans(&blocks, 0));
    assert!(matches!(all.obstacles[0].why, Why::OverlapTooLong(_)));
}

#[test]
fn downsampled_blocks_with_partly_shared_sources_merge_without_dropping_windows() {
    let coarse = |number, sources: &[u128]| Candidate {
        resolution: RESOLUTION_5M,
        sources: sources.iter().map(|number| Ulid::from_parts(1, *number)).collect(),
        ..block(number, 0)
    };
    // Both blocks contain source block 1. Source block 0 covers the same time, but its raw data is gone.
    let jobs = plan(&[coarse(8, &[0, 1]), coarse(9, &[1, 2])], &policy(90 * DAY, [0; 3])).jobs;
    assert_eq!(
        (jobs[0].kind, jobs[0].inputs.len(), jobs[0].cuts.len()),
        (Kind::Merge, 2, 0)
    );
}

#[test]
fn raw_blocks_are_not_merged_across_time_ranges_that_have_only_downsampled_data() {
    let raw = |number, hours: std::ops::Range<i64>| Candidate {
        min_time: hours.start * HOUR,
        max_time: hours.end * HOUR,
        ..block(number, 0)
    };
    // The raw data of source block 0 has expired, and source block 1 begins at hour 48.
    let windows = Candidate {
        resolution: RESOLUTION_5M,
        sources: [0, 1].map(|number| Ulid::from_parts(1, number)).into(),
        ..raw(9, 0..96)
    };
    for (name, backfill, expected) in [
        ("in the expired time", vec![(2, 4)], vec![(2, 2), (48, 48)]),
        ("at two times", vec![(2, 4), (6, 8)], vec![(2, 2), (6, 2), (48, 48)]),
        ("ring copies", vec![(2, 4), (2, 4)], vec![(2, 2), (48, 48)]),
        ("across the edge", vec![(40, 56)], vec![(40, 16), (48, 48)]),
        ("in no aligned range", vec![(-10, 56)], vec![(-10, 66), (48, 48)]),
        ("beside raw data", vec![(50, 52)], vec![(48, 48)]),
        (
            "all of these",
            vec![(2, 4), (40, 56), (60, 62)],
            vec![(2, 2), (40, 16), (48, 48)],
        ),
    ] {
        let mut blocks = vec![windows.clone(), raw(1, 48..96)];
        blocks.extend((2..).zip(backfill).map(|(number, (min, max))| raw(number, min..max)));
        let (all, blocks) = forecast(blocks, &policy(90 * DAY, [0; 3]));
        assert_eq!((spans(&blocks, 0), all.obstacles), (expected, vec![]), "{name}");
    }
}

#[test]
fn raw_block_does_not_expire_while_a_cancellable_deletion_is_pending() {
    let covered = Candidate {
        has_undecided_deletion: true,
        ..block(0, 0)
    };
    let (all, blocks) = forecast(vec![covered], &policy(90 * DAY, [1, 0, 0]));
    assert_eq!(
        (spans(&blocks, 0).len(), all.obstacles[0].why),
        (1, Why::UndecidedDeletion)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn every_source_block_ends_up_in_exactly_one_block_of_each_retained_resolution(
        uploads in proptest::collection::vec((-20i64..400, 0u8..20), 1..80),
        retention in proptest::array::uniform3(prop_oneof![Just(0u64), 1u64..60]),
    ) {
        let policy = policy(40 * DAY, retention);
        let uploaded: Vec<Candidate> = (0..).zip(uploads).map(|(number, (window, mark))| Candidate {
            no_compact: mark == 0,
            needs_rewrite: mark == 1,
            ..block(number, window)
        }).collect();
        // Upload the blocks in two batches, so that the second arrives after the first was compacted.
        let mut blocks = Vec::new();
        for (batch, late) in uploaded.chunks(uploaded.len().div_ceil(2)).enumerate() {
            blocks.extend_from_slice(late);
            let (all, left) = forecast(blocks, &policy);
            prop_assert!(all.rounds.len() < 30);
            blocks = renamed(left, 2 + batch as u64);
        }
        for upload in &uploaded {
            for resolution in [0, RESOLUTION_5M, RESOLUTION_1H] {
                let holds = |block: &&Candidate| block.resolution == resolution && block.sources.contains(&upload.ulid);
                let holders = blocks.iter().filter(holds).count();
                let is_wanted = !has_expired(policy.retention.of(resolution), upload.max_time, policy.now);
                prop_assert!(holders == 1 || (holders == 0 && !is_wanted), "{holders} at {resolution}: {upload:?}");
            }
        }
        prop_assert!(blocks.iter().all(|block| !block.needs_rewrite));
    }
}
