//! What happens to the ring during the run. The operator follows the documented procedures.

use crate::cluster::{
    rehearsal::{
        observe::{TIMEOUT, all, until},
        pair::Pair,
        plan::{ring_size, ring_size_max},
        site::{AGENT_TOKENS, OPERATOR_TOKEN, Site, bearer, put},
    },
    ring::Node,
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::http::Client;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use std::{thread, time::Duration};

const STALL: Duration = Duration::from_millis(2500);

pub(super) fn rolling_restart(site: &mut Site) -> Result<()> {
    (0..ring_size()).rev().try_for_each(|number| {
        site.stop(number)?;
        site.start(number..number + 1)
    })
}

/// Pauses one member of each zone, one after another.
pub(super) fn stalls(site: &Site, pair: &Pair) -> Result<()> {
    for member in site.members().step_by(2).take(3) {
        let pid = Pid::from_raw(member.pid() as i32).context("a process id")?;
        kill_process(pid, Signal::STOP)?;
        thread::sleep(STALL);
        kill_process(pid, Signal::CONT)?;
        pair.wait_delivery()?;
        site.proxy.wait_state(member.launch(), "UP")?;
    }
    Ok(())
}

pub(super) fn scale_up(site: &mut Site) -> Result<()> {
    site.start(ring_size()..ring_size_max())?;
    site.wait_active(ring_size_max())
}

/// Drains the added member of each zone, all at once, and stops them when they are gone.
pub(super) fn scale_down(site: &mut Site) -> Result<()> {
    let drain = |node: &Node| {
        let arguments = format!("ring drain {} --wait --timeout={}s", node.grpc, TIMEOUT.as_secs());
        site.tool(OPERATOR_TOKEN, &arguments).map(drop)
    };
    thread::scope(|scope| {
        let drains = Vec::from_iter(site.nodes[ring_size()..].iter().map(|node| scope.spawn(|| drain(node))));
        all(drains
            .into_iter()
            .map(|drain| drain.join().expect("the thread does not panic")))
    })?;
    for number in ring_size()..ring_size_max() {
        site.stop(number)?;
        site.proxy.wait_state(&site.nodes[number].launch, "DOWN")?;
    }
    site.wait_active(ring_size())
}

/// Adds a token, moves the senders to it, and removes the old one.
pub(super) fn rotate_token(site: &Site, pair: &Pair) -> Result<()> {
    let wait_status = |token: &str, status: u16| {
        site.members().try_for_each(|member| {
            let mut client = Client::new(&member.launch().url, &bearer(token), TIMEOUT);
            until(&format!("{token} gets {status}"), || {
                let response = client.get("/api/v1/status/buildinfo")?;
                ensure!(response.status == status, "it gets {}", response.status);
                Ok(())
            })
        })
    };
    let [old, new] = AGENT_TOKENS;
    site.accept_agents(&[old, new])?;
    wait_status(new, 200)?;
    pair.use_token(new)?;
    pair.wait_delivery()?;
    site.accept_agents(&[new])?;
    wait_status(old, 401)
}

pub(super) fn back_up(site: &Site) -> Result<()> {
    let directory = site.dir.join("backup");
    std::fs::create_dir(&directory)?;
    let target = json!({"type": "FILESYSTEM", "config": {"directory": directory}});
    put(&site.dir.join("backup.yml"), target)?;
    let arguments = "backup --objstore.config-file=bucket.yml --objstore-backup.config-file=backup.yml";
    site.tool(OPERATOR_TOKEN, arguments).map(drop)
}
