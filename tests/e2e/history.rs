//! Writes days of generated samples as 2h blocks into a directory bucket.

use anyhow::Result;
use model::{
    histogram::{Histogram, Span},
    label::Labels,
    sample::{HistogramSample, SampleBuffer},
    time::BLOCK_RANGE_MS,
};
use std::{collections::BTreeSet, path::Path, sync::Arc};
use storage::{
    block::{BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
};

/// Counters `requests_total` and gauges `temperature` of the default tenant, with the labels `instance` and `job`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct History {
    /// Timestamp at which the history starts; a multiple of two hours.
    pub(crate) start: i64,
    pub(crate) hours: i64,
    pub(crate) interval_ms: i64,
    pub(crate) series: usize,
    /// Number of replicas that write blocks. If there are several, each misses samples that the others have.
    pub(crate) copies: i64,
    /// Adds the native histogram `latency`, which has resets and a schema change.
    pub(crate) histogram: bool,
}

impl History {
    pub(crate) fn end(&self) -> i64 {
        self.start + self.hours * 3_600_000
    }

    pub(crate) fn labels(&self, series: usize) -> Labels {
        let name = ["requests_total", "temperature"][series % 2];
        let (instance, job) = (format!("host-{}", series / 2), format!("job-{}", series / 2 % 10));
        Labels::new([("__name__", name), ("instance", &instance), ("job", &job)]).unwrap()
    }

    /// The timestamp and value of a series at scrape number `scrape`. Counters reset every 5,000 scrapes.
    pub(crate) fn sample(&self, series: usize, scrape: i64) -> (i64, f64) {
        let noise = ((scrape as u64 ^ (series as u64) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 57) as i64;
        let at = self.start + scrape * self.interval_ms + series as i64 % 1000;
        let value = match series % 2 {
            0 => ((scrape + 37 * series as i64) % 5000 * 130 + noise) as f64,
            _ => (scrape / 40 % 100 + noise % 8) as f64 / 4.0,
        };
        (at, value)
    }

    pub(crate) fn write(&self, bucket: &Path) -> Result<()> {
        std::fs::create_dir_all(bucket)?;
        let mut series: Vec<_> = (0..self.series)
            .map(|number| (self.labels(number), Some(number)))
            .collect();
        series.extend(
            self.histogram
                .then(|| (Labels::empty().with("__name__", "latency"), None)),
        );
        series.sort();
        let pairs = series.iter().flat_map(|(labels, _)| labels.iter());
        let symbols: BTreeSet<&str> = pairs.flat_map(|(name, value)| [name, value]).collect();
        let scrapes = BLOCK_RANGE_MS / self.interval_ms;
        for (window, copy) in (0..self.hours / 2).flat_map(|window| (0..self.copies).map(move |copy| (window, copy))) {
            let start = self.start + window * BLOCK_RANGE_MS;
            let ulid = ((start + BLOCK_RANGE_MS) as u128) << 80 | copy as u128;
            let labels = [
                ("replica", &*format!("node{copy}")),
                ("tenant_id", model::tenant::DEFAULT_TENANT),
            ];
            let labels = labels.map(|(name, value)| (name.to_owned(), value.to_owned()));
            let meta = BlockMeta::new(ulid.into(), start, start + BLOCK_RANGE_MS).with_thanos(labels.into(), "receive");
            let mut writer = BlockWriter::create(Arc::new(Disk), bucket, meta, &symbols)?;
            let is_stored = |scrape: &i64| self.copies == 1 || scrape / 7 % 50 != copy;
            for (labels, number) in &series {
                let mut samples = SampleBuffer::default();
                for scrape in (window * scrapes..(window + 1) * scrapes).filter(is_stored) {
                    let (at, value) = self.sample(number.unwrap_or(0), scrape);
                    match number {
                        Some(_) => samples.push_float(at, value),
                        None => samples.histograms.push(latency(at, scrape)),
                    }
                }
                writer.add_series(labels, &encode_samples(&samples))?;
            }
            writer.finish()?;
        }
        Ok(())
    }
}

/// Returns a sample of the `latency` histogram. It gains three observations per scrape, loses resolution after 700
/// scrapes and resets after 1,000.
fn latency(at: i64, scrape: i64) -> HistogramSample {
    let (age, count) = (scrape % 1000, (scrape % 1000 + 1) as f64);
    let buckets = if age < 700 {
        vec![count, 2.0 * count]
    } else {
        vec![3.0 * count]
    };
    let histogram = Histogram {
        integer: true,
        schema: i32::from(age < 700),
        count: 3.0 * count,
        sum: 5.0 * count,
        positive_spans: vec![Span {
            offset: 1,
            length: buckets.len() as u32,
        }],
        positive_buckets: buckets,
        ..Histogram::default()
    };
    HistogramSample {
        at,
        start: 0,
        histogram: histogram.into(),
    }
}
