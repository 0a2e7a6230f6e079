//! A month of request counters, with the graphs and SLO rules that read them.

use model::label::Labels;

pub(crate) const HOUR_MS: i64 = 3_600_000;
pub(crate) const INTERVAL_MS: i64 = 30_000;

/// The label in which the replicas of the HA pair differ.
pub(crate) const REPLICA_LABEL: &str = "prometheus_replica";

/// The series of one metric.
#[derive(Clone, Copy)]
pub(crate) struct Metric {
    pub(crate) name: &'static str,
    /// The number of series of each replica.
    series: usize,
    pub(crate) replicas: usize,
}

/// The first metric has one scraper. The second has an HA pair, whose replicas each miss five minutes a day.
pub(crate) const METRICS: [Metric; 2] = [
    Metric {
        name: "requests_total",
        series: 600,
        replicas: 1,
    },
    Metric {
        name: "paired_requests_total",
        series: 300,
        replicas: 2,
    },
];

/// The name, range in hours and rate window of each graph.
pub(crate) const GRAPHS: [(&str, i64, &str); 4] = [
    ("12 hours", 12, "5m"),
    ("7 days", 7 * 24, "15m"),
    ("7 days by day", 7 * 24, "1d"),
    ("30 days", 30 * 24, "1h"),
];

/// The windows of the error ratios that multi-window burn rate alerts and the error budget need.
pub(crate) const SLO_WINDOWS: [&str; 8] = ["5m", "30m", "1h", "2h", "6h", "1d", "3d", "30d"];

impl Metric {
    pub(crate) fn graph(self, window: &str) -> String {
        format!("sum by (service) (rate({}[{window}]))", self.name)
    }

    pub(crate) fn error_ratio(self, window: &str) -> String {
        let rate = |matchers| format!("sum by (service) (rate({}{matchers}[{window}]))", self.name);
        format!("{} / {}", rate(r#"{code=~"5.."}"#), rate(""))
    }

    /// Returns the labels of all series, each with its number.
    pub(crate) fn labels(self) -> anyhow::Result<Vec<(Labels, usize)>> {
        let labels = |number: usize| {
            let (series, replica) = (number / self.replicas, number % self.replicas);
            let mut pairs = vec![
                ("__name__", self.name.to_owned()),
                ("code", ["200", "404", "500"][series % 3].to_owned()),
                ("instance", format!("10.0.0.{}:8080", series / 3)),
                ("service", format!("service-{}", series / 3 % 5)),
            ];
            pairs.extend((self.replicas > 1).then(|| (REPLICA_LABEL, format!("prometheus-{replica}"))));
            Ok((Labels::new(pairs)?, number))
        };
        (0..self.series * self.replicas).map(labels).collect()
    }

    /// Returns the samples of a series in the scrapes that are due from `start` until before `end`. One scrape in
    /// sixteen is a few milliseconds late, and each target restarts every ten days.
    pub(crate) fn samples(self, number: usize, start: i64, end: i64) -> impl Iterator<Item = (i64, f64)> {
        let (series, replica) = ((number / self.replicas) as i64, (number % self.replicas) as i64);
        let day = 24 * HOUR_MS / INTERVAL_MS;
        let is_scraped = move |scrape: &i64| self.replicas == 1 || (scrape + replica * day / 3) % day >= 10;
        (start / INTERVAL_MS..end / INTERVAL_MS)
            .filter(is_scraped)
            .map(move |scrape| {
                let random = |salt: i64| {
                    (((scrape << 12) + salt) as u64)
                        .wrapping_mul(0x9e37_79b9_7f4a_7c15)
                        .rotate_left(21)
                        .wrapping_mul(0xbf58_476d_1ce4_e5b9)
                        >> 56
                };
                let late = Some(random(series / 3 * 2 + replica))
                    .filter(|random| *random < 16)
                    .map_or(0, |random| 3 + random % 6);
                let age = (scrape + series / 3 * 131) % (10 * day) * 2 + replica;
                let value = age * 64 + random(2048 + series) as i64 / 4;
                (
                    scrape * INTERVAL_MS + replica * INTERVAL_MS / 2 + late as i64,
                    value as f64,
                )
            })
    }
}
