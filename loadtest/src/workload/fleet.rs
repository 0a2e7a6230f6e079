//! Adds host churn, HA replicas and tenants to a population.
//!
//! Like a [`Population`], a [`Fleet`] is a pure function of series and scrape.

use crate::workload::population::{Population, SERIES_PER_HOST, Workload, mix};
use anyhow::ensure;

/// The parameters of a fleet.
#[derive(Debug, Clone, PartialEq)]
pub struct Shape {
    /// Number of series per replica.
    pub series: usize,
    /// Labels added to every series.
    pub labels: Vec<(String, String)>,
    /// Share of the series that is replaced by new ones in each scrape, 0 to 1.
    pub churn: f64,
    /// Number of HA replicas that scrape the same targets; their series differ in the `replica` label.
    pub replicas: usize,
    /// Tenants that share the series.
    pub tenants: usize,
    /// Milliseconds between scrapes. Replicas scrape at different offsets within this interval.
    pub step: i64,
}

impl Shape {
    /// Returns a shape with no churn, one replica and one tenant.
    pub fn plain(series: usize, step: i64) -> Self {
        Self {
            series,
            labels: Vec::new(),
            churn: 0.0,
            replicas: 1,
            tenants: 1,
            step,
        }
    }
}

/// A population with optional churn, replicas and tenants.
pub struct Fleet {
    population: Population,
    shape: Shape,
    /// A host's lifetime in scrapes; 0 for no churn.
    host_lifetime: u64,
    /// Number of delayed scrapes out of every 1,024.
    late_scrapes: u64,
}

impl Fleet {
    /// Creates a fleet.
    ///
    /// # Errors
    ///
    /// Fails if churn, replicas or tenants are out of range.
    pub fn new(shape: Shape) -> anyhow::Result<Self> {
        ensure!(
            (0.0..=1.0).contains(&shape.churn),
            "churn is a share of the series, from 0 to 100 %"
        );
        ensure!(shape.replicas >= 1, "there is at least one replica");
        ensure!(
            (1..=shape.series.max(1)).contains(&shape.tenants),
            "{} tenants cannot share {} series",
            shape.tenants,
            shape.series
        );
        let host_lifetime = if shape.churn > 0.0 {
            (1.0 / shape.churn).round() as u64
        } else {
            0
        };
        Ok(Self {
            population: Population::new(shape.series, shape.labels.clone()),
            shape,
            host_lifetime,
            late_scrapes: 0,
        })
    }

    /// Delays the given share of each host's scrapes by 3 to 8 ms.
    pub(crate) fn with_jitter(self, share: f64) -> anyhow::Result<Self> {
        ensure!(
            (0.0..=1.0).contains(&share),
            "jitter is a share of the scrapes, from 0 to 100 %"
        );
        ensure!(
            share == 0.0 || self.shape.step > 8,
            "jitter needs a step of more than 8 ms"
        );
        let late_scrapes = (share * 1024.0).round() as u64;
        Ok(Self { late_scrapes, ..self })
    }

    /// Returns the number of distinct series in the first `scrapes` scrapes.
    pub fn series_ever(&self, scrapes: u64) -> u64 {
        let last = scrapes.saturating_sub(1);
        (0..self.series())
            .map(|series| 1 + self.generation(series, last) - self.generation(series, 0))
            .sum()
    }

    /// Tenants that share the series.
    pub fn tenants(&self) -> usize {
        self.shape.tenants
    }

    /// Returns the replica that sends a series, and the series' number within that replica.
    #[inline]
    fn locate(&self, series: usize) -> (usize, usize) {
        // This runs for every sample, so avoid the division in the common case of one replica.
        if series < self.shape.series {
            (0, series)
        } else {
            (series / self.shape.series.max(1), series % self.shape.series.max(1))
        }
    }

    #[inline]
    fn base(&self, series: usize) -> usize {
        self.locate(series).1
    }
}

impl Workload for Fleet {
    fn series(&self) -> usize {
        self.shape.series * self.shape.replicas
    }

    fn labels(&self, series: usize, generation: u64) -> Vec<(String, String)> {
        let mut labels = self.population.labels(self.base(series), generation);
        if generation > 0 {
            // A host that churn has replaced keeps its other labels but gets a new `instance`.
            for (name, value) in &mut labels {
                if name == "instance" {
                    *value = format!("g{generation}-{value}");
                }
            }
        }
        if self.shape.replicas > 1 {
            labels.retain(|(name, _)| name != "replica");
            labels.push(("replica".to_owned(), format!("prometheus-{}", self.locate(series).0)));
            labels.sort();
        }
        labels
    }

    #[inline]
    fn value(&self, series: usize, scrape: u64, timestamp: i64) -> f64 {
        self.population.value(self.base(series), scrape, timestamp)
    }

    /// Churn replaces all series of a host together, and different hosts at different times.
    #[inline]
    fn generation(&self, series: usize, scrape: u64) -> u64 {
        if self.host_lifetime == 0 {
            return 0;
        }
        let host = (self.base(series) / SERIES_PER_HOST) as u64;
        (scrape + mix(host) % self.host_lifetime) / self.host_lifetime
    }

    #[inline]
    fn delay(&self, series: usize) -> i64 {
        match self.locate(series).0 {
            0 => 0,
            replica => replica as i64 * self.shape.step / self.shape.replicas as i64,
        }
    }

    #[inline]
    fn jitter(&self, series: usize, scrape: u64) -> i64 {
        if self.late_scrapes == 0 {
            return 0;
        }
        let random = mix(((series / SERIES_PER_HOST) as u64) << 32 ^ scrape);
        i64::from(random % 1024 < self.late_scrapes) * (3 + (random >> 10) % 6) as i64
    }

    #[inline]
    fn tenant(&self, series: usize) -> Option<usize> {
        let per_tenant = self.shape.series.div_ceil(self.shape.tenants);
        (self.shape.tenants > 1).then(|| self.base(series) / per_tenant)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;

    fn shape() -> Shape {
        Shape::plain(5_000, 15_000)
    }

    #[test]
    fn jitter_delays_a_share_of_each_hosts_scrapes() {
        let fleet = Fleet::new(shape()).unwrap().with_jitter(0.25).unwrap();
        let delays = |series| Vec::from_iter((0..1000).map(|scrape| fleet.jitter(series, scrape)));
        assert!(delays(0) == delays(SERIES_PER_HOST - 1) && delays(0) != delays(SERIES_PER_HOST));
        assert_eq!(HashSet::from_iter(delays(0)), HashSet::from([0, 3, 4, 5, 6, 7, 8]));
        assert!((200..300).contains(&delays(0).iter().filter(|delay| **delay > 0).count()));
    }

    #[test]
    fn churn_replaces_the_configured_share() {
        let fleet = Fleet::new(Shape {
            series: 50_000,
            churn: 0.1,
            ..shape()
        })
        .unwrap();
        for scrape in 1..30 {
            let replaced = (0..50_000)
                .filter(|&series| fleet.generation(series, scrape) != fleet.generation(series, scrape - 1))
                .count();
            assert!((2_000..9_000).contains(&replaced), "{replaced} in scrape {scrape}");
        }
        let ever = fleet.series_ever(31);
        assert_eq!(ever, 50_000 + 3 * 50_000);
    }

    #[test]
    fn generations_and_replicas_have_distinct_sorted_labels() {
        let fleet = Fleet::new(Shape {
            churn: 0.5,
            replicas: 2,
            ..shape()
        })
        .unwrap();
        let mut seen = HashSet::new();
        for series in 0..fleet.series() {
            for generation in 0..3 {
                let labels = fleet.labels(series, generation);
                assert!(labels.windows(2).all(|pair| pair[0].0 < pair[1].0), "{labels:?}");
                assert!(seen.insert(labels), "series {series}, generation {generation}");
            }
        }
        assert_eq!((fleet.delay(0), fleet.delay(5_000)), (0, 7_500));
    }

    #[test]
    fn series_are_divided_evenly_among_tenants() {
        let fleet = Fleet::new(Shape { tenants: 7, ..shape() }).unwrap();
        let mut counts = [0; 7];
        for series in 0..fleet.series() {
            counts[fleet.tenant(series).unwrap()] += 1;
        }
        assert!(counts.iter().all(|count| (700..=715).contains(count)), "{counts:?}");
        assert_eq!(Fleet::new(shape()).unwrap().tenant(3), None);
    }

    #[test]
    fn invalid_shapes_are_rejected() {
        for bad in [
            Shape { churn: 1.5, ..shape() },
            Shape { churn: -0.1, ..shape() },
            Shape {
                churn: f64::NAN,
                ..shape()
            },
            Shape { replicas: 0, ..shape() },
            Shape { tenants: 0, ..shape() },
            Shape {
                tenants: 5_001,
                ..shape()
            },
        ] {
            assert!(Fleet::new(bad.clone()).is_err(), "{bad:?}");
        }
    }
}
