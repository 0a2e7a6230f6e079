//! Checks every step of a pair's graphs against the one replica that is complete, through each consumer of the merge.

use super::{INTERVAL, histograms};
use crate::{
    common::{
        Memory, NOW,
        api::{Api, encoded},
    },
    remote_read::{URI, decoded, frames, post, query, request},
};
use model::sample::{STALE_NAN, is_stale};
use proptest::{collection::vec, prelude::*, sample::select, test_runner::RngSeed};
use proto::remote_read::Hints;
use querier::QuerierSettings;
use std::collections::BTreeMap;

/// The time that is graphed ends now. Scrapes begin earlier.
const BEGIN: i64 = NOW - 1_200_000;

type History = Vec<(i64, f64)>;

/// A scraper of a counter that grows by 10 a second, and of a gauge that shows the time.
#[derive(Debug, Clone)]
struct Scraper {
    phase: i64,
    skew: i64,
    base: f64,
    /// Whether the counter starts again from zero after an outage, as that of a self-scrape does.
    restarts: bool,
    outages: Vec<(i64, i64)>,
    /// For each scrape, its delay and whether it fails.
    scrapes: Vec<(i64, bool)>,
}

fn scraper() -> impl Strategy<Value = Scraper> {
    let clock = (0..INTERVAL, select(vec![0, 0, 5000, -20_000]));
    let counter = (select(vec![1e6, 1e6, 2e5, 9e6]), any::<bool>());
    let outages = vec((BEGIN - 60_000..NOW, 10_000..400_000_i64), 0..3);
    let scrapes = select(vec![0.0, 0.1]).prop_flat_map(|share| vec((0..50_i64, prop::bool::weighted(share)), 160));
    (clock, counter, outages, scrapes).prop_map(|((phase, skew), (base, restarts), outages, scrapes)| Scraper {
        phase,
        skew,
        base,
        restarts,
        outages,
        scrapes,
    })
}

impl Scraper {
    /// Returns the counter and the gauge. The target restarts at `restart`.
    fn scrape(&self, restart: i64) -> [History; 2] {
        let (mut counter, mut gauge) = (History::new(), History::new());
        for (number, (delay, fails)) in (0..).zip(&self.scrapes) {
            let at = BEGIN - 1_200_000 + self.phase + number * INTERVAL + delay;
            if at > NOW
                || self
                    .outages
                    .iter()
                    .any(|(from, length)| (*from..from + length).contains(&at))
            {
                continue;
            }
            let own = self.outages.iter().map(|(from, length)| from + length + self.skew);
            let starts = own.filter(|_| self.restarts).chain([restart]);
            let value = match starts.filter(|start| *start <= at + self.skew).max() {
                Some(start) => (at + self.skew - start) as f64 / 100.0,
                None => self.base + (at + self.skew - BEGIN) as f64 / 100.0,
            };
            counter.push((at, if *fails { STALE_NAN } else { value }));
            gauge.push((
                at,
                if *fails {
                    STALE_NAN
                } else {
                    (at - BEGIN) as f64 / 1000.0
                },
            ));
        }
        [counter, gauge]
    }
}

fn serve(replicas: &[[History; 2]]) -> Api {
    let mut memory = Memory::new();
    for ([counter, gauge], replica) in replicas.iter().zip(["a", "b", "c"]) {
        let labels = |name| [("__name__", name), ("replica", replica)];
        memory = memory.floats(&labels("c_total"), counter).floats(&labels("g"), gauge);
        memory = memory.histograms(&labels("h"), histograms(counter));
    }
    let settings = QuerierSettings {
        replica_labels: vec!["replica".into()],
        ..QuerierSettings::default()
    };
    Api::with(memory.shared(), settings)
}

/// Returns the points of a graph with a step of one second, by their time in milliseconds.
async fn graph(api: &Api, query: &str) -> BTreeMap<i64, f64> {
    let (query, start, end) = (encoded(query), BEGIN / 1000, NOW / 1000);
    let uri = format!("/api/v1/query_range?query={query}&start={start}&end={end}&step=1");
    let response = api.get(&uri).await.json();
    assert!(
        response["warnings"].is_null() && response["data"]["result"][1].is_null(),
        "{response}"
    );
    let points = response["data"]["result"][0]["values"].as_array().unwrap().iter();
    points
        .map(|point| {
            (
                point[0].as_i64().unwrap() * 1000,
                point[1].as_str().unwrap().parse().unwrap(),
            )
        })
        .collect()
}

/// Returns a server with the counter as a remote read for `rate` returns it.
async fn remote_reader(api: &Api) -> Api {
    let mut read = query("c_total", BEGIN - 300_000, NOW);
    read.hints = Some(Hints {
        function: "increase".into(),
        range_ms: 60_000,
        ..Hints::default()
    });
    let samples = decoded(&frames(&post(api, URI, request(&[1], vec![read])).await.body)[0]);
    let points = History::from_iter(samples.timestamps.into_iter().zip(samples.values));
    Api::new(Memory::new().floats(&[("__name__", "c_total")], &points))
}

async fn check(scrapers: &[Scraper], complete: usize, restart: i64) {
    let replicas = Vec::from_iter(scrapers.iter().map(|scraper| scraper.scrape(restart)));
    let (pair, alone) = (serve(&replicas), serve(&replicas[complete..=complete]));
    let reader = remote_reader(&pair).await;
    // Each query with the width of its window, its server, the last step that is checked and the tolerance.
    let mut checks = Vec::new();
    for (window, width) in [("1m", 60_000), ("5m", 300_000)] {
        let share = 0.02 * width as f64 / 100.0;
        checks.extend([
            (format!("increase(c_total[{window}])"), width, &pair, NOW, share),
            (
                format!("histogram_count(increase(h[{window}]))"),
                width,
                &pair,
                NOW,
                share,
            ),
            (
                format!("increase(c_total[{window}])"),
                width,
                &reader,
                NOW - 3 * INTERVAL,
                share,
            ),
            (format!("resets(c_total[{window}])"), width, &pair, NOW, 0.0),
            // A subquery sees each sample up to an interval late, and a switch adds half of one.
            (
                format!("increase(sum(c_total)[{window}:5s])"),
                width,
                &pair,
                NOW - 3 * INTERVAL,
                3.0 * 150.0,
            ),
        ]);
    }
    checks.extend([
        ("irate(c_total[1m])".to_owned(), 60_000, &pair, NOW, 0.2),
        ("delta(g[1m])".to_owned(), 0, &pair, NOW, 1.2),
        ("g".to_owned(), 0, &pair, NOW, 2.5 * 15.0),
        ("count_over_time(g[1m])".to_owned(), 0, &pair, NOW, 2.0),
    ]);
    for (query, width, api, end, tolerance) in checks {
        let (expected, found) = (graph(&alone, &query).await, graph(api, &query).await);
        let has_restart = |at: i64| width > 0 && (at - width - 4 * INTERVAL..at + 4 * INTERVAL).contains(&restart);
        for (at, expected) in expected.range(..=end).filter(|(at, _)| !has_restart(**at)) {
            let is_close = found.get(at).is_some_and(|found| (found - expected).abs() <= tolerance);
            assert!(
                is_close,
                "{query} at {}: {:?} for {expected}",
                at - BEGIN,
                found.get(at)
            );
        }
    }
    // A restart of the target costs at most what the replicas missed around it.
    let rates = graph(&pair, "rate(c_total[5m])").await;
    assert!(rates.values().all(|rate| (7.0..13.0).contains(rate)), "{rates:?}");

    let federated = pair.get("/federate?match[]=g").await;
    let line = federated.text().lines().find(|line| line.starts_with("g{")).unwrap();
    let newest = graph(&pair, "g").await[&NOW];
    assert!(
        !is_stale(newest) && line.contains(&format!(" {newest} ")),
        "{line} for {newest}"
    );
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: std::env::var("NARTHEX_SEEDS").map_or(60, |cases| cases.parse().unwrap()),
        rng_seed: RngSeed::Fixed(11),
        max_shrink_iters: 0,
        failure_persistence: None,
        ..Default::default()
    })]

    #[test]
    fn every_step_of_a_pair_is_that_of_its_complete_replica(
        mut scrapers in prop_oneof![3 => vec(scraper(), 2), 1 => vec(scraper(), 3)],
        restart in prop_oneof![Just(i64::MAX), BEGIN..NOW],
        first_is_complete in prop::bool::weighted(0.1),
    ) {
        let complete = if first_is_complete { 0 } else { scrapers.len() - 1 };
        scrapers[complete].outages.clear();
        scrapers[complete].scrapes.iter_mut().for_each(|scrape| scrape.1 = false);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(check(&scrapers, complete, restart));
    }
}
