//! The same data in Narthex and in a Prometheus, the same generated questions to both: values, labels, errors and notes must be
//! the same, or the difference stands with its reason in a table.
//!
//! The short form asks what a fixed seed makes. `make differential` asks thousands of questions; `NARTHEX_DIFFERENTIAL_QUERIES` and
//! `NARTHEX_DIFFERENTIAL_SEED` change how many and which. `NARTHEX_DIFFERENTIAL_ASK` holds queries, one per line, to which both answers
//! are printed.

mod ask;
mod blame;
pub(crate) mod chance;
mod compare;
mod data;
mod dialect;
mod generate;
mod known;
mod shape;

use anyhow::{Context, ensure};
use ask::{Asker, Outcome};
use blame::{Sides, same_bits};
use compare::{Aspect, differences};
use dialect::{AGGREGATIONS, Dialect, FUNCTIONS};
use generate::Generator;
use loadtest::process::{Launch, PROMETHEUS, Server, installed};
use std::{
    collections::{BTreeMap, BTreeSet},
    path::{Path, PathBuf},
};

/// Questions of the short form, to each peer.
const SHORT: usize = 700;
/// Questions of the long form, to each peer.
const LONG: usize = 4_000;
const SEED: u64 = 20_26;
/// Why a difference does not count on which the peer does not insist.
const GIVES_IN: &str = "the peer gives another answer when it is asked again";
/// Differences without a reason that are told in full.
const UNKNOWN_TOLD_MAX: usize = 100;

#[test]
fn debian_s_prometheus_agrees() -> anyhow::Result<()> {
    match installed("generated queries beside Debian's Prometheus", &[PROMETHEUS]) {
        true => run(known::OLD, Path::new(PROMETHEUS), &[], SHORT, SEED),
        false => Ok(()),
    }
}

#[test]
fn prometheus_3_agrees() -> anyhow::Result<()> {
    match prometheus_3() {
        Some(binary) => run(known::NEW, &binary, NEW_FEATURES, SHORT, SEED),
        None => Ok(()),
    }
}

#[test]
#[ignore = "takes minutes; `make differential` runs it"]
fn debian_s_prometheus_agrees_at_length() -> anyhow::Result<()> {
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
fn prometheus_3_agrees_at_length() -> anyhow::Result<()> {
    match prometheus_3() {
        Some(binary) => run(
            known::NEW,
            &binary,
            NEW_FEATURES,
            number("QUERIES", LONG as u64) as usize,
            number("SEED", SEED),
        ),
        None => Ok(()),
    }
}

/// What is off by default in the peer and has a counterpart here.
const NEW_FEATURES: &[&str] = &["--enable-feature=promql-experimental-functions,use-start-timestamps"];

fn number(name: &str, default: u64) -> u64 {
    let value = std::env::var(format!("NARTHEX_DIFFERENTIAL_{name}")).ok();
    value.and_then(|value| value.parse().ok()).unwrap_or(default)
}

/// `prometheus-3.14` in the directory that `NARTHEX_PEERS` names. Other 3.x versions differ in results and annotations.
fn prometheus_3() -> Option<PathBuf> {
    let name = format!("prometheus-{}", known::NEW);
    let found = std::env::var_os("NARTHEX_PEERS").map(|peers| Path::new(&peers).join(&name));
    let found = found.filter(|binary| binary.is_file());
    if found.is_none() {
        eprintln!("\n*** SKIPPED: generated queries beside Prometheus 3: no {name} in NARTHEX_PEERS ***\n");
    }
    found
}

/// Everything that was found out about one peer.
#[derive(Default)]
struct Findings {
    asked: usize,
    /// Both refuse.
    refused: usize,
    /// Both answer with something.
    something: usize,
    /// Known differences by reason.
    known: BTreeMap<&'static str, usize>,
    unknown: Vec<String>,
    /// Functions and aggregations in questions that had an answer with something in it.
    answered: BTreeSet<&'static str>,
}

fn run(peer_name: &str, binary: &Path, features: &[&str], questions: usize, seed: u64) -> anyhow::Result<()> {
    let dir = tempfile::tempdir()?;
    let (ours, theirs) = (
        start_narthex(&dir.path().join("narthex"))?,
        start_peer(&dir.path().join("peer"), binary, features)?,
    );
    let mut sides = Sides {
        us: Asker::new(&ours.launch().url),
        peer: Asker::new(&theirs.launch().url),
        peer_process: None,
        speaks: peer_name == known::NEW,
    };
    let probe = sides.peer.ask("{\"up\"}", ask::Times::Instant(data::start()))?;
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
        print_answers(query, &mut sides)?;
    }
    let mut findings = Findings::default();
    let mut generator = Generator::new(seed, &dialect);
    for _ in 0..questions {
        let query = generator.query();
        findings.add(peer_name, &query, &mut sides)?;
    }
    findings.tell(peer_name, &dialect, questions)
}

fn print_answers(query: &str, sides: &mut Sides) -> anyhow::Result<()> {
    let (start, end, step) = (data::start() + 1_800_000, data::start() + 5_400_000, 60_000);
    for times in [ask::Times::Instant(end), ask::Times::Range { start, end, step }] {
        println!("{times:?} {query}");
        let (ours, theirs) = sides.ask(query, times)?;
        for (name, answer) in [("ours", ours), ("theirs", theirs)] {
            let text: String = format!("{answer:?}").chars().take(1_000).collect();
            println!("  {name:<6} {text}");
        }
    }
    Ok(())
}

impl Findings {
    fn add(&mut self, peer: &str, query: &generate::Query, sides: &mut Sides) -> anyhow::Result<()> {
        self.asked += 1;
        let (ours, theirs) = sides.ask(&query.text, query.times)?;
        match &ours {
            Outcome::Failure { .. } => self.refused += 1,
            Outcome::Success { series, .. } if !series.is_empty() => {
                self.something += 1;
                let names = FUNCTIONS
                    .iter()
                    .map(|(name, _)| *name)
                    .chain(AGGREGATIONS.iter().map(|(name, _)| *name));
                self.answered
                    .extend(names.filter(|name| known::calls(&query.text, name)));
            }
            Outcome::Success { .. } => {}
        }
        for difference in differences(&query.text, &ours, &theirs, sides.speaks) {
            let Some(case) = sides.narrow(query, &difference)? else {
                // Where the language leaves it open, a peer may answer otherwise each time. We may not.
                let again = sides.us.ask(&query.text, query.times)?;
                ensure!(
                    same_bits(&ours, &again),
                    "{}: {ours:?}, and later {again:?}",
                    query.text
                );
                *self.known.entry(GIVES_IN).or_default() += 1;
                continue;
            };
            let mut reason = known::reason(peer, &case);
            if reason.is_none() && !matches!(case.difference.aspect, Aspect::Warnings | Aspect::Infos) {
                reason = if sides.hangs_on_last_bits(&case)? {
                    Some("the answer hangs on last bits")
                } else {
                    sides.peer_gives_in(&case)?.then_some(GIVES_IN)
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

    fn tell(self, peer: &str, dialect: &Dialect, questions: usize) -> anyhow::Result<()> {
        println!(
            "Prometheus {peer}: {} questions, {} refused by both, {} answered with something; known differences:",
            self.asked, self.refused, self.something
        );
        for (reason, count) in &self.known {
            println!("{count:>6}  {reason}");
        }
        println!("{:>6}  differences without a reason", self.unknown.len());
        for unknown in self.unknown.iter().take(UNKNOWN_TOLD_MAX) {
            println!("  {unknown}");
        }
        ensure!(
            self.unknown.is_empty(),
            "{} differences without a reason",
            self.unknown.len()
        );
        ensure!(
            self.something * 10 > self.asked * 4,
            "most answers are empty: this shows little"
        );
        let expected = dialect
            .functions
            .iter()
            .map(|(name, _)| *name)
            .chain(dialect.aggregations.iter().map(|(name, _)| *name));
        // Native histograms are for modern peers; `absent` of what is there is nothing.
        let may_be_silent = |name: &str| name == "absent" || !dialect.modern && name.starts_with("histogram_");
        let silent: Vec<&str> = expected
            .filter(|name| !self.answered.contains(name) && !may_be_silent(name))
            .collect();
        ensure!(
            silent.is_empty() || questions < LONG / 2,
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
