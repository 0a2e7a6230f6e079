//! The suite of `make bench`: a fixed set of loads, run one after the other.
//!
//! `loadtest compare --suite` runs it and [`crate::benchmark::markdown`] makes the file of it. Sizes are chosen so that all of it takes a quarter of
//! an hour on two cores, and that 10 ms, the unit in which the kernel counts CPU time, are below one per cent of what Narthex uses.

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

/// One shape of load, and who gets it.
pub struct Part {
    /// What it is called in tables.
    pub name: &'static str,
    /// Series.
    pub series: usize,
    /// Scrapes of them.
    pub scrapes: u64,
    /// Scrapes that Prometheus gets, whose CPU time would take most of the suite's otherwise.
    pub scrapes_of_prometheus: u64,
    /// Share of the series that is replaced in each scrape.
    pub churn: f64,
    /// What is unusual about the requests.
    pub requests: fn(Plan) -> Plan,
    /// In this order.
    pub servers: &'static [Contestant],
    /// How often each question is asked after the load.
    pub questions: u32,
    /// How long each part of reading while writing takes, if that is measured.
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

/// All shapes, the most important first.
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
        // As long as the steady load, which it is to be compared with.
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
        // Half an hour.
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

/// What one server did with one shape.
pub struct Measured {
    /// The shape.
    pub part: &'static Part,
    /// Series in a scrape.
    pub series: usize,
    /// Scrapes that it got.
    pub scrapes: u64,
    /// New series in all of them.
    pub series_ever: u64,
    /// What it did in the round in which its samples took least CPU time.
    pub row: Row,
    /// What it did in the other rounds.
    pub others: Vec<Row>,
}

impl Part {
    fn scrapes_of(&self, server: Contestant) -> u64 {
        match server {
            Prometheus => self.scrapes_of_prometheus,
            Narthex | VictoriaMetrics | Floor => self.scrapes,
        }
    }

    /// Runs the shape on one server, below `dir`, with a fraction of its series.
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

/// Runs all shapes on the servers that are installed, telling on standard error what it does. Each server gets each shape in so many
/// rounds, and the best one counts: what else goes on in a machine makes a run dearer, never cheaper. A peer that fails is told there and
/// left out of that round; Narthex must not fail. A `fraction` above 1 divides the sizes, to try the suite itself.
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
                        eprintln!("    {}", one.in_short());
                        *best = Some(one.better(best.take()));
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

    /// CPU microseconds for each new series, its samples included.
    pub fn cpu_per_series(&self) -> f64 {
        self.cpu_per_million() * self.row.outcome.samples as f64 / self.series_ever as f64
    }

    /// The cheaper one of two rounds of the same server, which knows of the other.
    fn better(self, other: Option<Self>) -> Self {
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

    fn in_short(&self) -> String {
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
    fn every_shape_has_a_name_and_narthex() {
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
