//! Tests of writing history to an empty server: it is accepted, cut and queried as if its time were the present.

use crate::support::*;
use model::{
    push::{Push as _, WriteOutcome},
    time::{BLOCK_RANGE_MS, Timestamp, block_start},
    verdict::{Reason, Verdict},
};
use std::time::Duration;
use storage::bucket::list_blocks;

const TENANT: &str = "default-tenant";
const MINUTE: i64 = 60_000;

/// The start of a two-hour window about a year ago.
const LONG_AGO: Timestamp = block_start(NOW) - 4_380 * BLOCK_RANGE_MS;

fn minutes(begin: Timestamp, end: Timestamp) -> Vec<(Timestamp, f64)> {
    (begin..end)
        .step_by(MINUTE as usize)
        .map(|at| (at, (at / MINUTE) as f64 / 7.0))
        .collect()
}

fn verdicts(outcome: &WriteOutcome) -> Vec<Verdict> {
    outcome.exceptions.iter().map(|exception| exception.verdict).collect()
}

#[tokio::test]
async fn year_old_history_is_accepted_and_cut_as_it_arrives() {
    let dir = tempfile::tempdir().unwrap();
    let mut world = World::on_disk(dir.path());
    world.settings.maintenance_interval = Duration::from_millis(5);
    world.settings.cut_quiet = Duration::ZERO;
    let mut ingester = world.open().await;
    let hour = |number: i64| LONG_AGO + number * 60 * MINUTE;
    for number in 0..8 {
        let part = minutes(hour(number), hour(number + 1));
        // Add a new series every hour, as when machines are added.
        let all: Vec<_> = (0..=number as usize).map(|name| (series(name), &part[..])).collect();
        let outcome = ingester.push(&batch(&all), NOW).await.unwrap();
        assert_eq!(verdicts(&outcome), [], "hour {number}");
        if number == 3 {
            ingester.shutdown().await;
            drop(ingester);
            ingester = world.open().await;
        }
    }
    // Expect three blocks: of the four two-hour windows written, three ended more than the one-hour cut delay before
    // the newest sample.
    for _ in 0..4000 {
        if list_blocks(&*world.bucket).await.unwrap().len() == 3 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    tokio::time::sleep(Duration::from_millis(50)).await;
    assert_eq!(
        list_blocks(&*world.bucket).await.unwrap().len(),
        3,
        "one for each window"
    );
    let parts: Vec<_> = (0..8).map(|name| minutes(hour(name), hour(8))).collect();
    let all: Vec<_> = parts
        .iter()
        .enumerate()
        .map(|(name, part)| (series(name), &part[..]))
        .collect();
    assert_eq!(content(&ingester, TENANT).await, expected(&all));

    // A current sample moves the tenant's time to the present, after which old series are rejected.
    let today = ingester.push(&batch(&[(series(0), &[(NOW, 1.0)])]), NOW).await.unwrap();
    assert_eq!(verdicts(&today), []);
    let old = ingester
        .push(&batch(&[(series(99), &[(hour(9), 1.0)])]), NOW)
        .await
        .unwrap();
    assert_eq!(verdicts(&old), [Verdict::Rejected(Reason::TooOld)]);
    ingester.shutdown().await;
}

#[tokio::test]
async fn history_from_time_zero_is_accepted_but_timestamps_in_seconds_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let ingester = World::on_disk(dir.path()).open().await;
    let seconds = batch(&[(series(1), &[(NOW / 1000, 1.0)])]);
    let refused = ingester.push(&seconds, NOW).await.unwrap();
    assert_eq!(verdicts(&refused), [Verdict::Rejected(Reason::TooOld)]);
    let first_hour = minutes(0, 60 * MINUTE);
    let all = [(series(1), &first_hour[..]), (series(2), &first_hour[30..])];
    let taken = ingester.push(&batch(&all), NOW).await.unwrap();
    assert_eq!(verdicts(&taken), []);
    assert_eq!(content(&ingester, TENANT).await, expected(&all));
    let before_time = batch(&[(series(3), &[(-1, 1.0)])]);
    let taken = ingester.push(&before_time, NOW).await.unwrap();
    assert_eq!(
        verdicts(&taken),
        [],
        "what lies shortly behind the newest sample is taken as ever"
    );
    ingester.shutdown().await;
}

#[tokio::test]
async fn first_request_with_samples_from_a_day_ago_until_now_is_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let world = World::on_disk(dir.path());
    let day = minutes(NOW - 24 * 60 * MINUTE, NOW);
    let in_seconds = [(NOW / 1000, 1.0)];
    let all = [
        (series(1), &day[1430..]),
        (series(2), &day[..]),
        (series(3), &day[..60]),
        (series(4), &in_seconds[..]),
    ];
    // The second round repeats the request after a restart.
    for _ in 0..2 {
        let ingester = world.open().await;
        let mut verdicts = verdicts(&ingester.push(&batch(&all), NOW).await.unwrap());
        verdicts.retain(|verdict| *verdict != Verdict::Duplicate);
        assert_eq!(verdicts, [Verdict::Rejected(Reason::TooOld)]);
        assert_eq!(content(&ingester, TENANT).await, expected(&all[..3]));
        ingester.shutdown().await;
    }
}
