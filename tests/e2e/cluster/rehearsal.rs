//! Runs Narthex's main job as users do: a Prometheus HA pair pushes through a proxy to a ring, while targets are
//! replaced and an operator works on the ring. The bucket is aged. No sample may be dropped, no strict query may fail,
//! and graphs and rules over 30 days must have the known values.
//!
//! `loadtest/README.md` describes the run.

mod plan;
mod observe;
mod shapes;
mod targets;
mod proxy;
mod site;
mod history;
mod pair;
mod dashboards;
mod months;
mod memory;
mod operations;
mod compare;

use anyhow::{Context, Result, ensure};
use loadtest::harness::s3::{self, Bucket};
use months::Months;
use observe::{Stop, all, step, until};
use pair::Pair;
use plan::Plan;
use site::Site;
use std::{
    path::Path,
    sync::atomic::{AtomicUsize, Ordering},
    thread,
};
use targets::Targets;

/// Performs the operator's work while targets are replaced and dashboards are refreshed.
fn operate(plan: &Plan, site: &mut Site, pair: &Pair, history: &history::History, months: &Months<'_>) -> Result<()> {
    let (stop, rollouts, front) = (Stop::default(), AtomicUsize::new(0), site.proxy.plain.clone());
    let wait_rollouts = |count: usize| {
        until("targets are replaced", || {
            let done = rollouts.load(Ordering::Relaxed);
            ensure!(done >= count || stop.is_set(), "{done} of {count} rollouts are done");
            Ok(())
        })
    };
    let next_rollout = || wait_rollouts(rollouts.load(Ordering::Relaxed) + 1);
    let mut work = || {
        next_rollout()?;
        let before = memory::measure(site)?;
        step("rolling restart", || operations::rolling_restart(site))?;
        next_rollout()?;
        memory::report(&before, &memory::measure(site)?);
        step("stalls", || operations::stalls(site, pair))?;
        step("scaling up", || operations::scale_up(site))?;
        step("token rotation", || operations::rotate_token(site, pair))?;
        next_rollout()?;
        step("scaling down", || operations::scale_down(site))?;
        step("backup", || operations::back_up(site))?;
        step("rule backfill", || history.backfill(site))?;
        next_rollout()?;
        (1..=plan.rollouts_min).try_for_each(wait_rollouts)
    };
    thread::scope(|scope| {
        let replacing = scope.spawn(|| stop.after(|| pair.replace_targets(plan, &front, &rollouts, &stop)));
        let querying = scope.spawn(|| dashboards::refresh(plan, &front, history, &stop));
        let watching = scope.spawn(|| months.watch(&stop));
        let worked = stop.after(&mut work);
        let others = [replacing, querying, watching].map(|thread| thread.join().expect("the thread does not panic"));
        all([worked].into_iter().chain(others))
    })
}

fn run(plan: &Plan, dir: &Path, bucket: &Bucket) -> Result<()> {
    let past = step("ageing the bucket", || months::age_bucket(plan, bucket))?;
    let mut site = Site::new(plan, dir, bucket)?;
    let history = step("founding the ring", || history::found_ring(&mut site))?;
    let months = step("adding 30-day rules", || Months::start(plan, &site, past))?;
    let pair = Pair::start(plan, &site, Targets::serve(plan)?)?;
    let outcome = step("first scrapes", || pair.begin(plan, &site.proxy.plain)).and_then(|()| {
        all([
            operate(plan, &mut site, &pair, &history, &months),
            site.check_background_work(),
            step("last scrapes", || pair.end()),
            step("30-day rules and the whole history", || months.check_all()),
            pair.check_load(plan),
            pair.check_nothing_failed(),
            step("comparison", || compare::compare(&pair, &site.proxy.plain)),
        ])
    });
    if outcome.is_err() {
        let servers = pair.servers.iter().chain(site.servers());
        servers.for_each(|server| println!("{}", observe::diagnose(server)));
    }
    outcome
}

fn rehearse(plan: &Plan) -> Result<()> {
    ensure!(
        Path::new(&site::faketime_library()).exists(),
        "libfaketime is not installed"
    );
    let dir = tempfile::tempdir()?;
    let home = dir.path().join("s3");
    std::fs::create_dir(&home)?;
    let bucket = s3::seaweedfs(&home)?.context("SeaweedFS is not installed")?;
    run(plan, dir.path(), &bucket).with_context(|| format!("logs and data are in {}", dir.keep().display()))
}

#[test]
#[ignore = "follows a schedule in real time: make test-release"]
fn ordinary_operation_drops_no_sample() -> Result<()> {
    rehearse(&plan::SHORT)
}

#[test]
#[ignore = "takes a quarter of an hour; make rehearsal runs it"]
fn ordinary_operation_at_the_planned_size_drops_no_sample() -> Result<()> {
    rehearse(&plan::LONG)
}
