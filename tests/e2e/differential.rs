//! Differential test against Prometheus: both get the same data and generated queries. Values, labels, errors and
//! annotations must match, unless the table in `known.rs` explains the difference.
//!
//! The short variant uses a fixed seed. `make differential` runs thousands of queries; `NARTHEX_DIFFERENTIAL_QUERIES`
//! and `NARTHEX_DIFFERENTIAL_SEED` set their number and seed. For each line of `NARTHEX_DIFFERENTIAL_ASK`, both results
//! of that query are printed.

mod client;
mod blame;
pub(crate) mod chance;
mod compare;
mod data;
mod dialect;
mod generate;
mod known;
mod shape;

use anyhow::{Context, ensure};
use blame::{Sides, same_bits};
use client::{Outcome, QueryClient};
use compare::{Aspect, differences};
use dialect::{AGGREGATIONS, Dialect, FUNCTIONS};
use generate::Generator;
use loadtest::harness::process::{Launch, PROMETHEUS, Server};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Queries per peer in the short variant.
const SHORT: usize = 700;
/// Queries per peer in the long variant.
const LONG: usize = 4_000;
const SEED: u64 = 20_26;
/// The reason recorded when the peer (the Prometheus being compared) does not reproduce its own result.
const NONDETERMINISTIC: &str = "the peer gives another answer when it is asked again";
/// Maximum number of unexplained differences printed in full.
const UNKNOWN_PRINTED_MAX: usize = 100;

#[test]
#[ignore = "needs prometheus"]
fn generated_queries_match_debians_prometheus() -> anyhow::Result<()> {
    run(known::OLD, Path::new(PROMETHEUS), &[], SHORT, SEED)
}

#[test]
#[ignore = "needs Prometheus 3.17: make differential"]
fn generated_queries_match_prometheus_3() -> anyhow::Result<()> {
    run(known::NEW, &prometheus_3()?, NEW_FEATURES, SHORT, SEED)
}

#[test]
#[ignore = "takes minutes; `make differential` runs it"]
fn thousands_of_generated_queries_match_debians_prometheus() -> anyhow::Result<()> {
    ensure!(Path::new(PROMETHEUS).exists(), "{PROMETHEUS} is not installed");
    run(
        known::OLD,
        Path::new(PROMETHEUS),
        &[],
        number("QUERIES", LONG as u64) as usize,
        number("SEED", SEED),
    )
}

#[test]
#[ignore = "takes minutes; `make differential` runs it"]
fn thousands_of_generated_queries_match_prometheus_3() -> anyhow::Result<()> {
    run(
        known::NEW,
        &prometheus_3()?,
        NEW_FEATURES,
        number("QUERIES", LONG as u64) as usize,
        number("SEED", SEED),
    )
}

/// Features that the peer disables by default and that Narthex also supports.
const NEW_FEATURES: &[&str] = &["--enable-feature=promql-experimental-functions,use-start-timestamps"];

fn number(name: &str, default: u64) -> u64 {
    let value = std::env::var(format!("NARTHEX_DIFFERENTIAL_{name}")).ok();
    value.and_then(|value| value.parse().ok()).unwrap_or(default)
}

/// Returns the path of `prometheus-3.17` in the directory `NARTHEX_PEERS`. Other 3.x versions differ in
/// results and annotations.
fn prometheus_3() -> anyhow::Result<PathBuf> {
    let peers = std::env::var("NARTHEX_PEERS").map_err(|error| anyhow::anyhow!("NARTHEX_PEERS: {error}"))?;
    Ok(Path::new(&peers).join(format!("prometheus-{}", known::NEW)))
}

/// The results of the comparison with one peer.
#[derive(Default)]
struct Findings {
    total: usize,
    /// Queries that both sides rejected.
    refused: usize,
    /// Queries with a non-empty result on both sides.
    non_empty: usize,
    /// Known differences by reason.
    known: BTreeMap<&'static str, usize>,
    unknown: Vec<String>,
    /// The functions and aggregations used by queries with non-empty results.
    covered: BTreeSet<&'static str>,
}

fn run(peer_name: &str, binary: &Path, features: &[&str], query_count: usize, seed: u64) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (ours, theirs) = (
        start_narthex(&dir.path().join("narthex"))?,
        start_peer(&dir.path().join("peer"), binary, features)?,
    );
    let mut sides = Sides {
        us: QueryClient::new(&ours.launch().url),
        peer: QueryClient::new(&theirs.launch().url),
        peer_process: None,
        compare_messages: peer_name == known::NEW,
    };
    let probe = sides.peer.query("{\"up\"}", client::Times::Instant(data::start()))?;
    let series = data::series(matches!(probe, Outcome::Success { .. }));
    for server in [&ours, &theirs] {
        data::load(&mut server.probe(), &series).with_context(|| format!("load {}", server.launch().name))?;
    }
    sides.peer_process = Some(theirs);
    let dialect = Dialect::of(&mut sides.peer)?;
    let own = Dialect::of(&mut sides.us)?;
    println!(
        "not known to Prometheus {peer_name}: {:?}; to Narthex: {:?}",
        dialect.unknown, own.unknown
    );
    let missing: Vec<_> = own
        .unknown
        .iter()
        .filter(|name| !dialect.unknown.contains(name))
        .collect();
    ensure!(missing.is_empty(), "Narthex does not know {missing:?}");

    for query in std::env::var("NARTHEX_DIFFERENTIAL_ASK").unwrap_or_default().lines() {
        print_results(query, &mut sides)?;
    }
    let mut findings = Findings::default();
    let mut generator = Generator::new(seed, &dialect);
    for _ in 0..query_count {
        let query = generator.query();
        findings.add(peer_name, &query, &mut sides)?;
    }
    findings.report(peer_name, &dialect, query_count)
}

fn print_results(query: &str, sides: &mut Sides) -> anyhow::Result<()> {
    let (start, end, step) = (data::start() + 1_800_000, data::start() + 5_400_000, 60_000);
    for times in [client::Times::Instant(end), client::Times::Range { start, end, step }] {
        println!("{times:?} {query}");
        let (ours, theirs) = sides.query(query, times)?;
        for (name, outcome) in [("ours", ours), ("theirs", theirs)] {
            let text: String = format!("{outcome:?}").chars().take(1_000).collect();
            println!("  {name:<6} {text}");
        }
    }
    Ok(())
}

impl Findings {
    fn add(&mut self, peer: &str, query: &generate::Query, sides: &mut Sides) -> anyhow::Result<()> {
        self.total += 1;
        let (ours, theirs) = sides.query(&query.text, query.times)?;
        match &ours {
            Outcome::Failure { .. } => self.refused += 1,
            Outcome::Success { series, .. } if !series.is_empty() => {
                self.non_empty += 1;
                let names = FUNCTIONS
                    .iter()
                    .map(|(name, _)| *name)
                    .chain(AGGREGATIONS.iter().map(|(name, _)| *name));
                self.covered
                    .extend(names.filter(|name| known::calls(&query.text, name)));
            }
            Outcome::Success { .. } => {}
        }
        for difference in differences(&query.text, &ours, &theirs, sides.compare_messages) {
            let Some(case) = sides.narrow(query, &difference)? else {
                // Where PromQL leaves the result unspecified, a peer may be nondeterministic. Narthex must not be.
                let again = sides.us.query(&query.text, query.times)?;
                ensure!(
                    same_bits(&ours, &again),
                    "{}: {ours:?}, and later {again:?}",
                    query.text
                );
                *self.known.entry(NONDETERMINISTIC).or_default() += 1;
                continue;
            };
            let mut reason = known::reason(peer, &case);
            if reason.is_none() && !matches!(case.difference.aspect, Aspect::Warnings | Aspect::Infos) {
                reason = if sides.is_sensitive_to_rounding(&case)? {
                    Some("the answer hangs on last bits")
                } else {
                    sides.peer_is_nondeterministic(&case)?.then_some(NONDETERMINISTIC)
                };
            }
            match reason {
                Some(reason) => *self.known.entry(reason).or_default() += 1,
                None => self.unknown.push(format!(
                    "{:?} {:?} {}\n    {}\n    in {}",
                    case.difference.aspect, case.times, case.part, case.difference.detail, query.text
                )),
            }
        }
        Ok(())
    }

    fn report(self, peer: &str, dialect: &Dialect, query_count: usize) -> anyhow::Result<()> {
        println!(
            "Prometheus {peer}: {} questions, {} refused by both, {} answered with something; known differences:",
            self.total, self.refused, self.non_empty
        );
        for (reason, count) in &self.known {
            println!("{count:>6}  {reason}");
        }
        println!("{:>6}  differences without a reason", self.unknown.len());
        for unknown in self.unknown.iter().take(UNKNOWN_PRINTED_MAX) {
            println!("  {unknown}");
        }
        ensure!(
            self.unknown.is_empty(),
            "{} differences without a reason",
            self.unknown.len()
        );
        ensure!(
            self.non_empty * 10 > self.total * 4,
            "most answers are empty: this shows little"
        );
        let expected = dialect
            .functions
            .iter()
            .map(|(name, _)| *name)
            .chain(dialect.aggregations.iter().map(|(name, _)| *name));
        // Exempt functions that may never return a result: `absent` of an existing series is empty, and older peers
        // have no native histograms.
        let may_be_silent = |name: &str| name == "absent" || !dialect.modern && name.starts_with("histogram_");
        let silent: Vec<&str> = expected
            .filter(|name| !self.covered.contains(name) && !may_be_silent(name))
            .collect();
        ensure!(
            silent.is_empty() || query_count < LONG / 2,
            "never answered with something: {silent:?}"
        );
        Ok(())
    }
}

fn start_narthex(dir: &Path) -> anyhow::Result<Server> {
    std::fs::create_dir(dir)?;
    Launch::narthex(dir)?
        .with("--query.experimental-functions")
        .with("--enable-feature=use-start-timestamps")
        .start()
}

fn start_peer(dir: &Path, binary: &Path, features: &[&str]) -> anyhow::Result<Server> {
    std::fs::create_dir(dir)?;
    let mut launch = Launch {
        binary: binary.to_owned(),
        ..Launch::prometheus(dir, "global: {}\n")?
    };
    for feature in features {
        launch = launch.with(feature);
    }
    launch.start()
}
