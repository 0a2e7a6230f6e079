//! The suite of `make bench`: a fixed set of loads, run sequentially.
//!
//! `loadtest compare --suite` runs it and [`crate::benchmark::markdown`] renders the results. The sizes are chosen so
//! that a round takes about 15 minutes on two cores, and the kernel's 10 ms CPU tick is below 1 % of Narthex's CPU
//! time.

use crate::{
    benchmark::{
        compare::{Extent, Row, contest},
        target::{Binaries, Contestant},
    },
    driver::{
        mixed::with_room,
        report::progress_bar,
        write::{Order, Plan, one_window_start},
    },
    harness::{clock::now_ms, http::Url},
    workload::{
        fleet::{Fleet, Shape},
        wire::Protocol,
    },
};
use anyhow::Context;
use std::{path::Path, time::Duration};

use Contestant::{Floor, Narthex, Prometheus, VictoriaMetrics};

/// One load of the suite, and the servers that receive it.
pub struct Part {
    /// The name shown in tables.
    pub name: &'static str,
    /// Number of series.
    pub series: usize,
    /// Number of scrapes.
    pub scrapes: u64,
    /// The number of scrapes sent to Prometheus. It can be lower than `scrapes`, or Prometheus would take most of the
    /// suite's time.
    pub scrapes_of_prometheus: u64,
    /// Share of the series that is replaced in each scrape.
    pub churn: f64,
    /// Adjusts the default plan for this load.
    pub requests: fn(Plan) -> Plan,
    /// The servers to measure, in order.
    pub servers: &'static [Contestant],
    /// How often to run each query after the load.
    pub questions: u32,
    /// Duration of each phase of the mixed read/write measurement, if any.
    pub mixed: Option<Duration>,
}

const PART: Part = Part {
    name: "",
    series: 100_000,
    scrapes: 60,
    scrapes_of_prometheus: 60,
    churn: 0.0,
    requests: |plan| plan,
    servers: &[Narthex, Floor, VictoriaMetrics],
    questions: 0,
    mixed: None,
};

/// All loads, the most important first.
pub const PARTS: &[Part] = &[
    Part {
        name: "steady",
        scrapes: 200,
        scrapes_of_prometheus: 100,
        servers: &[Narthex, Floor, VictoriaMetrics, Prometheus],
        questions: 20,
        ..PART
    },
    Part {
        name: "a million series",
        series: 1_000_000,
        scrapes: 20,
        scrapes_of_prometheus: 5,
        servers: &[Narthex, Floor, VictoriaMetrics, Prometheus],
        ..PART
    },
    Part {
        name: "other order each scrape",
        requests: |plan| Plan {
            order: Order::Shuffled,
            ..plan
        },
        ..PART
    },
    Part {
        name: "500 samples per request, 8 connections",
        requests: |plan| Plan {
            batch: 500,
            connections: 8,
            ..plan
        },
        ..PART
    },
    Part {
        name: "remote write 2.0",
        // Send as many scrapes as the steady load, so that the two can be compared.
        scrapes: 200,
        scrapes_of_prometheus: 60,
        requests: |plan| Plan {
            protocol: Protocol::V2,
            ..plan
        },
        servers: &[Narthex, Prometheus],
        ..PART
    },
    Part {
        name: "ten samples of a series per request",
        requests: |plan| Plan {
            samples_each: 10,
            ..plan
        },
        ..PART
    },
    Part {
        name: "10 % of the series replaced each scrape",
        // 120 scrapes at 15 s cover half an hour.
        scrapes: 120,
        churn: 0.1,
        ..PART
    },
    Part {
        name: "first sight of a million series",
        series: 1_000_000,
        scrapes: 1,
        scrapes_of_prometheus: 1,
        servers: &[Narthex, Floor, VictoriaMetrics, Prometheus],
        ..PART
    },
    Part {
        name: "reading while writing",
        mixed: Some(Duration::from_secs(25)),
        servers: &[Narthex, VictoriaMetrics],
        ..PART
    },
];

/// The measurements of one server under one load.
pub struct Measured {
    /// The load.
    pub part: &'static Part,
    /// Series per scrape.
    pub series: usize,
    /// Number of scrapes sent.
    pub scrapes: u64,
    /// Distinct series over all scrapes.
    pub series_ever: u64,
    /// The round with the least CPU time per sample.
    pub row: Row,
    /// The other rounds.
    pub others: Vec<Row>,
}

impl Part {
    fn scrapes_of(&self, server: Contestant) -> u64 {
        match server {
            Prometheus => self.scrapes_of_prometheus,
            Narthex | VictoriaMetrics | Floor => self.scrapes,
        }
    }

    /// Runs the load on one server under `dir`, with the series count divided by `fraction`.
    fn measure(
        &'static self,
        server: Contestant,
        binaries: &Binaries,
        dir: &Path,
        fraction: usize,
    ) -> anyhow::Result<Measured> {
        let (series, scrapes) = (self.series / fraction, self.scrapes_of(server));
        let plan = (self.requests)(Plan::new(Url::parse("http://127.0.0.1:1")?, now_ms()));
        let plan = match self.mixed {
            None => Plan {
                scrapes,
                start: one_window_start(now_ms(), scrapes, plan.step),
                ..plan
            },
            Some(_) => with_room(Plan { scrapes, ..plan }),
        };
        let fleet = Fleet::new(Shape {
            churn: self.churn,
            ..Shape::plain(series, plan.step)
        })?;
        let bar = progress_bar(series as u64 * scrapes);
        bar.set_message(format!("{server:?}"));
        let extent = Extent {
            settle: Duration::from_secs(2),
            questions: self.questions,
            mixed: self.mixed.map(|time| time / fraction as u32),
        };
        let row = contest(server, binaries, dir, &plan, &fleet, extent, &|samples| {
            bar.inc(samples)
        });
        bar.finish_and_clear();
        let row = row.with_context(|| format!("measure {server:?}, {}", self.name))?;
        Ok(Measured {
            part: self,
            series,
            scrapes,
            series_ever: fleet.series_ever(scrapes),
            row,
            others: Vec::new(),
        })
    }
}

/// Runs all loads on the given servers and reports progress on standard error.
///
/// Each load runs `rounds` times per server and the cheapest round counts, since other activity on the machine can only
/// add cost. A failed run is reported and omitted. A `fraction` above 1 divides the sizes, for a smoke test.
pub fn run(
    servers: &[Contestant],
    binaries: &Binaries,
    dir: &Path,
    rounds: usize,
    fraction: usize,
) -> anyhow::Result<Vec<Measured>> {
    let mut measured = Vec::new();
    for (number, part) in PARTS.iter().enumerate() {
        let servers: Vec<Contestant> = part
            .servers
            .iter()
            .copied()
            .filter(|one| servers.contains(one))
            .collect();
        let mut best: Vec<Option<Measured>> = servers.iter().map(|_| None).collect();
        for round in 1..=rounds {
            for (&server, best) in servers.iter().zip(&mut best) {
                eprintln!(
                    "{} of {}, round {round}: {}: {server:?}, {} series × {} scrapes",
                    number + 1,
                    PARTS.len(),
                    part.name,
                    part.series / fraction,
                    part.scrapes_of(server),
                );
                match part.measure(server, binaries, dir, fraction) {
                    Ok(one) => {
                        eprintln!("    {}", one.summary());
                        *best = Some(one.keep_cheaper(best.take()));
                    }
                    Err(error) => eprintln!("    left out: {error:#}"),
                }
            }
        }
        measured.extend(best.into_iter().flatten());
    }
    Ok(measured)
}

impl Measured {
    /// CPU seconds per million samples until the last acknowledgement.
    pub fn cpu_per_million(&self) -> f64 {
        self.row.cpu_per_million()
    }

    /// Returns the run's total CPU microseconds divided by its number of distinct series, so the cost of their samples
    /// is included.
    pub fn cpu_per_series(&self) -> f64 {
        self.cpu_per_million() * self.row.outcome.samples as f64 / self.series_ever as f64
    }

    /// Returns the cheaper of two measurements, with all remaining rounds in `others`.
    fn keep_cheaper(self, other: Option<Self>) -> Self {
        let Some(other) = other else { return self };
        let (mut best, mut worse) = if self.cpu_per_million() <= other.cpu_per_million() {
            (self, other)
        } else {
            (other, self)
        };
        best.others.push(worse.row);
        best.others.append(&mut worse.others);
        best
    }

    fn summary(&self) -> String {
        let row = &self.row;
        format!(
            "{:.3} CPU-s per million samples, acks p99 {:.1} ms, {:.0} MiB at most",
            self.cpu_per_million(),
            row.outcome.ack_ms.p99,
            row.resident_peak as f64 / f64::from(1 << 20),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_part_has_a_unique_name_and_includes_narthex() {
        for part in PARTS {
            assert!(
                !part.name.is_empty() && part.servers.contains(&Narthex),
                "{}",
                part.name
            );
            assert!(part.scrapes >= part.scrapes_of_prometheus, "{}", part.name);
            let names = PARTS.iter().filter(|other| other.name == part.name).count();
            assert_eq!(names, 1, "{}", part.name);
        }
    }
}
