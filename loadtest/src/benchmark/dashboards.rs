//! Measures dashboard queries on one node, on a ring, on a ring whose members have each missed some scrapes, and on
//! one that has cut its heads.
//!
//! All deployments run side by side and take turns, so that a changing machine affects them alike.

use crate::{
    benchmark::{
        compare::aligned,
        deployment::{Deployment, ROUNDS, median},
        target::{Binaries, Contestant},
    },
    driver::write::Plan,
    workload::{fleet::Fleet, panels::PANELS, population::Workload},
};
use anyhow::{Context, ensure};
use std::{
    ops::Range,
    path::Path,
    time::{Duration, Instant},
};

const NAMES: [&str; 5] = ["VictoriaMetrics", "one node", "ring", "restarted", "cut"];

/// Pairs of indexes into `NAMES`. The report gives the ratio of the first deployment's cost to the second's.
const RATIOS: [(usize, usize); 4] = [(1, 0), (2, 0), (3, 2), (4, 2)];

/// Scrapes that a member misses while it restarts.
const MISSED_SCRAPES: u64 = 2;

/// The time that a restarted ring gets to fill its holes.
const RECOVERY: Duration = Duration::from_secs(60);

/// A query that costs VictoriaMetrics more CPU time than this counts as large.
const LARGE_MS: f64 = 5.0;

/// A request is repeated for about this much CPU time in each round.
const ROUND_MS: f64 = 200.0;

/// A fleet whose scrape numbers are offset by the second field, so that it continues an earlier write.
struct Later<'a>(&'a Fleet, u64);

impl Workload for Later<'_> {
    fn series(&self) -> usize {
        self.0.series()
    }

    fn labels(&self, series: usize, generation: u64) -> Vec<(String, String)> {
        self.0.labels(series, generation)
    }

    fn value(&self, series: usize, scrape: u64, timestamp: i64) -> f64 {
        self.0.value(series, self.1 + scrape, timestamp)
    }

    fn generation(&self, series: usize, scrape: u64) -> u64 {
        self.0.generation(series, self.1 + scrape)
    }

    fn jitter(&self, series: usize, scrape: u64) -> i64 {
        self.0.jitter(series, self.1 + scrape)
    }
}

fn write_with_rolling_restart(ring: &mut Deployment<'_>, plan: &Plan, fleet: &Fleet) -> anyhow::Result<()> {
    let write = |ring: &Deployment<'_>, scrapes: Range<u64>| {
        let plan = Plan {
            start: plan.start + scrapes.start as i64 * plan.step,
            scrapes: scrapes.end - scrapes.start,
            ..plan.clone()
        };
        ring.write(0, &plan, &Later(fleet, scrapes.start))
    };
    let mut next = plan.scrapes / 2;
    write(ring, 0..next)?;
    for member in 0..3 {
        ring.restart(member, |ring| write(ring, next..next + MISSED_SCRAPES))?;
        write(ring, next + MISSED_SCRAPES..next + 2 * MISSED_SCRAPES)?;
        next += 2 * MISSED_SCRAPES;
    }
    write(ring, next..plan.scrapes)
}

/// Returns the CPU milliseconds that `request` takes on each deployment, as the median over the rounds.
fn measure(deployments: &[Deployment<'_>], request: &str) -> anyhow::Result<Vec<f64>> {
    let expected = deployments[1].query(request)?;
    let mut repeats = Vec::new();
    for (index, deployment) in deployments.iter().enumerate() {
        let found = deployment.query(request)?;
        let is_same = found.items == expected.items && (found.sum - expected.sum).abs() <= expected.sum.abs() * 1e-9;
        // VictoriaMetrics's result is not compared, because it defines `rate` and the lookback differently.
        let name = NAMES[index];
        ensure!(
            index == 0 || is_same,
            "{name}: {found:?}, but one node has {expected:?}"
        );
        ensure!(found.items > 0, "{name}: the result is empty");
        repeats.push((ROUND_MS / deployment.cpu_ms(request, 1)?).clamp(1.0, 50.0) as u32);
    }
    let mut rounds = vec![Vec::new(); deployments.len()];
    for _ in 0..ROUNDS {
        for ((deployment, repeats), rounds) in deployments.iter().zip(&repeats).zip(&mut rounds) {
            rounds.push(deployment.cpu_ms(request, *repeats)?);
        }
    }
    Ok(rounds.into_iter().map(median).collect())
}

/// Returns the bytes of the pushes that the members of `ring` have sent to each other.
fn forwarded_bytes(ring: &Deployment<'_>) -> anyhow::Result<f64> {
    let mut bytes = 0.0;
    for server in &ring.servers {
        let page = server.api().get("/metrics")?.text();
        for line in page
            .lines()
            .filter(|line| line.starts_with("narthex_receiver_peer_sent_bytes"))
        {
            bytes += line.rsplit(' ').next().unwrap_or_default().parse::<f64>()?;
        }
    }
    Ok(bytes)
}

/// Runs the benchmark in temporary directories below `dir`, and returns the report.
pub(crate) fn run(dir: &Path, plan: &Plan, fleet: &Fleet, binaries: &Binaries) -> anyhow::Result<String> {
    let needed = 14 * MISSED_SCRAPES;
    ensure!(
        plan.scrapes >= needed,
        "a rolling restart needs at least {needed} scrapes"
    );
    let dirs = NAMES.map(|_| tempfile::tempdir_in(dir));
    let dirs = dirs.into_iter().collect::<Result<Vec<_>, _>>()?;
    let peer = Contestant::VictoriaMetrics.launch(dirs[0].path(), binaries)?;
    let peer = peer.with("-search.disableCache").with("-search.latencyOffset=0s");
    let mut deployments = vec![Deployment::peer(dirs[0].path(), &peer)?];
    for (dir, nodes) in dirs[1..].iter().zip([1, 3, 3, 3]) {
        deployments.push(Deployment::narthex(dir.path(), nodes, &[])?);
    }
    write_with_rolling_restart(&mut deployments[3], plan, fleet)?;
    let restarted = Instant::now();
    deployments[4].write(0, plan, fleet)?;
    deployments[3..].iter().try_for_each(Deployment::settle)?;
    deployments[4].cut()?;
    let millions = (plan.scrapes * fleet.series() as u64) as f64 / 1e6;
    let mut ingestion = Vec::new();
    for (deployment, name) in deployments[..3].iter().zip(NAMES) {
        let before = deployment.cpu()?;
        deployment.write(0, plan, fleet)?;
        deployment.settle()?;
        ingestion.push(format!(
            "{name} {:.2}",
            (deployment.cpu()? - before).as_secs_f64() / millions
        ));
    }
    std::thread::sleep(RECOVERY.saturating_sub(restarted.elapsed()));
    deployments[0].servers[0].api().get("/internal/force_flush")?;
    deployments.iter().try_for_each(Deployment::settle)?;

    let ratios = RATIOS.map(|(of, to)| format!("{} / {}", NAMES[of], NAMES[to]));
    let header = ["CPU ms"].into_iter().chain(NAMES).map(str::to_owned);
    let mut table = vec![Vec::from_iter(header.chain(ratios))];
    let mut row = |name: &str, costs: &[f64]| {
        let times = costs.iter().map(|cost| format!("{cost:.1}"));
        let ratios = RATIOS.map(|(of, to)| format!("{:.2}", costs[of] / costs[to]));
        table.push([name.to_owned()].into_iter().chain(times).chain(ratios).collect());
    };
    let mut all = Vec::new();
    for (name, form, expression) in PANELS {
        let costs = measure(&deployments, &form.request(expression, plan)).context(name)?;
        row(name, &costs);
        all.push(costs);
    }
    let means = |rows: &[Vec<f64>]| {
        let mean = |index: usize| rows.iter().map(|costs| costs[index].ln()).sum::<f64>() / rows.len() as f64;
        Vec::from_iter((0..NAMES.len()).map(|index| mean(index).exp()))
    };
    row("geometric mean", &means(&all));
    all.retain(|costs| costs[0] > LARGE_MS);
    if !all.is_empty() {
        row(&format!("of the {} large ones", all.len()), &means(&all));
    }
    let (table, ingestion) = (aligned(&table), ingestion.join(", "));
    let forwarded = forwarded_bytes(&deployments[2])? / millions / 1e6;
    Ok(format!(
        "{table}\n\nIngestion, CPU seconds per million samples: {ingestion}\n\
         Bytes between members per sample, for both other copies: {forwarded:.1}"
    ))
}
