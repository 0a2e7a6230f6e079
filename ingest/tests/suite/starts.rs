//! Start timestamps through the head, the WAL, checkpoints and blocks.

use crate::{histograms::histogram, support::*};
use ingest::{Ingester, IngesterParts, OutOfOrderWindows};
use model::{
    env::memory::MemoryFs,
    matcher::Matcher,
    push::{Push, SeriesId, WriteBatch},
    sample::{FloatSample, HistogramSample, SampleBuffer},
    select::{SelectRequest, SelectTenants},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use std::{io, time::Duration};

/// A sample's timestamp, start timestamp and value.
type Point = (Timestamp, Timestamp, f64);

/// Series 0 gets the points as floats, series 1 as histograms.
fn both(points: &[Point]) -> WriteBatch {
    let mut batch = WriteBatch::default();
    let floats = points
        .iter()
        .map(|&(at, start, value)| FloatSample { at, value, start });
    batch.floats.extend(floats);
    batch.finish_series(SeriesId::New(series(0)));
    batch
        .histograms
        .extend(points.iter().map(|&(at, start, value)| HistogramSample {
            at,
            start,
            histogram: histogram(true, &[value]).into(),
        }));
    batch.finish_series(SeriesId::New(series(1)));
    batch
}

async fn check(ingester: &Ingester, expected: &[Point]) {
    for number in ["0", "1"] {
        let request = SelectRequest::new(vec![Matcher::equal("series", number)], TimeRange::ALL);
        let select = ingester.tenant(&Tenant::default());
        let (mut set, mut read) = (select.select(request).await.unwrap(), SampleBuffer::default());
        while let Some(batch) = set.next().await {
            for series in batch.unwrap() {
                series.samples.read(TimeRange::ALL, &mut read).unwrap();
            }
        }
        read.starts.resize(read.values.len(), 0);
        let floats =
            (0..read.values.len()).map(|index| (read.timestamps[index], read.starts[index], read.values[index]));
        let histograms = read
            .histograms
            .iter()
            .map(|sample| (sample.at, sample.start, sample.histogram.count));
        assert_eq!(Vec::from_iter(floats.chain(histograms)), expected, "series {number}");
    }
}

#[tokio::test(start_paused = true)]
async fn start_timestamps_survive_power_losses_checkpoints_and_cuts() {
    let mut fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    world.settings.out_of_order = OutOfOrderWindows::all(Duration::from_secs(3600));
    world.settings.image_bytes = 1;
    world.settings.maintenance_interval = Duration::from_secs(30);
    let point = |step: i64| {
        let at = NOW + step * 1000;
        (at, [NOW - 5, at - 1000, 0, at - 7][step as usize / 35 % 4], step as f64)
    };
    let points = Vec::from_iter((1..=600).map(point));
    for (round, part) in points.chunks(100).enumerate() {
        let parts = IngesterParts {
            prepare_starts: Some(Box::new(|| Ok(()))),
            ..IngesterParts::default()
        };
        let ingester = world.open_with(parts).await;
        check(&ingester, &points[..round * 100]).await;
        let (late, in_order): (Vec<Point>, Vec<Point>) = part.iter().partition(|point| point.2 % 20.0 == 3.0);
        for points in in_order.chunks(10).chain([&late[..]]) {
            assert_eq!(ingester.push(&both(points), part[99].0).await.unwrap().exceptions, []);
        }
        check(&ingester, &points[..round * 100 + 100]).await;
        if round % 3 == 1 {
            tokio::time::sleep(Duration::from_secs(31)).await;
        }
        if round == 3 {
            assert!(!ingester.cut_now().await.unwrap().is_empty());
        }
        fs = fs.power_loss(round as u64);
        drop(ingester);
        world.next_process(&fs);
    }
    check(&*world.open().await, &points).await;
}

#[tokio::test(start_paused = true)]
async fn start_timestamps_are_refused_until_the_data_directory_is_prepared() {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let ingester = world.open().await;
    ingester.push(&both(&[(NOW, NOW - 5, 1.0)]), NOW).await.unwrap();
    let fs = fs.power_loss(0);
    drop(ingester);
    world.next_process(&fs);
    let parts = IngesterParts {
        prepare_starts: Some(Box::new(|| Err(io::ErrorKind::StorageFull.into()))),
        ..IngesterParts::default()
    };
    let ingester = world.open_with(parts).await;
    ingester.push(&both(&[(NOW + 1, 0, 2.0)]), NOW).await.unwrap();
    ingester.push(&both(&[(NOW + 2, NOW - 5, 3.0)]), NOW).await.unwrap_err();
    check(&ingester, &[(NOW, 0, 1.0), (NOW + 1, 0, 2.0)]).await;
}

#[tokio::test(start_paused = true)]
async fn start_timestamp_adds_one_zero_sample_even_if_the_write_is_retried() {
    let fs = MemoryFs::new();
    let mut world = World::in_memory(&fs);
    let parts = IngesterParts {
        adds_zeros: true,
        ..IngesterParts::default()
    };
    let ingester = world.open_with(parts).await;
    let points = [(10, 5, 3.0), (20, 5, 4.0), (30, 20, 5.0), (40, 35, 6.0), (50, 50, 7.0)];
    let batch = both(&points.map(|(at, start, value)| (NOW + at, NOW + start, value)));
    for _ in 0..2 {
        assert!(ingester.push(&batch, NOW).await.unwrap().first_rejection().is_none());
    }
    let expected = [
        (5, 0.0),
        (10, 3.0),
        (20, 4.0),
        (30, 5.0),
        (35, 0.0),
        (40, 6.0),
        (50, 7.0),
    ];
    let expected = expected.map(|(at, value)| (NOW + at, 0, value));
    check(&ingester, &expected).await;
    world.next_process(&fs.power_loss(1));
    check(&*world.open().await, &expected).await;
}
