//! `narthex tools ring`: shows and changes the ring of a running process over its HTTP API.

mod converge;

use super::server::{Credentials, call, server};
use crate::ops::banner::say;
use anyhow::{Context, ensure};
use clap::{Args, Subcommand};
use cluster::group::Group;
use serde_json::{Value, json};
use std::{
    cell::Cell,
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

/// The request timeout; a change has to wait for consensus.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

/// How often `drain --wait` reads the ring.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// `narthex tools ring …`
#[derive(Debug, Args)]
pub struct Ring {
    #[command(subcommand)]
    verb: Verb,

    /// HTTP address of any ring member: HOST:PORT or a URL, optionally with user:password@
    #[arg(long, global = true, value_name = "URL", default_value = "http://127.0.0.1:10902", value_parser = server)]
    server: String,

    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Debug, Subcommand)]
enum Verb {
    /// Show the members
    Show {
        /// Print JSON
        #[arg(long)]
        json: bool,
    },
    /// Make a JOINING, LEAVING or GONE member active
    Join {
        /// Member id or address
        member: String,
    },
    /// Make a member refuse new writes, upload its data and leave the ring
    Drain {
        /// Member id or address
        member: String,
        /// Return only when the member is GONE and can be stopped
        #[arg(long)]
        wait: bool,
        /// Exit with 1 if it has not left by then; the drain continues
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::settings::duration, requires = "wait")]
        timeout: Duration,
    },
    /// Drain every member but these, one at a time, and return once they can be stopped
    DrainOthers(Members),
    /// Return once these members are active and redundancy is whole; drained ones join again
    Activate(Members),
    /// Remove a member that is lost or has left
    Remove {
        /// Member id or address
        member: String,
        /// Remove it even if it responds, or if too few active members remain for the replication factor
        #[arg(long)]
        force: bool,
    },
    /// Restore redundancy now, and return once it is whole, so that the next node may be taken out
    Wait {
        /// Exit with 1 if it is not whole by then
        #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::settings::duration)]
        timeout: Duration,
    },
    /// Exit with 1 if a member does not respond, so that restarting another could stop writes
    Check {
        /// How long to wait for the members
        #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = crate::settings::duration)]
        timeout: Duration,
        /// Exit with 0 if no server listens, as before a first installation
        #[arg(long)]
        if_running: bool,
    },
    /// Give up the samples lost with missing disks, a damaged WAL or a damaged local block, so that queries of their time work again. Also for a single node
    AcceptLoss,
    /// Change a member's relative share of the series; the default is 100
    Weight {
        /// Member id or address
        member: String,
        /// From 1 to 1000
        weight: u32,
    },
    /// Recover from permanent loss of quorum. Stop one surviving node and run this on its data directory, on that node
    /// only. Then start it and remove the lost members with `remove --force`
    Recover {
        /// Data directory of the surviving node
        #[arg(long = "data.dir", value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Change the replication factor
    ReplicationFactor {
        /// From 1 to 9
        copies: u32,
    },
}

#[derive(Debug, Args)]
struct Members {
    /// Addresses of the members
    #[arg(required = true, value_name = "HOST:PORT", value_delimiter = ',')]
    members: Vec<String>,
    /// Exit with 1 if it is not done by then
    #[arg(long, value_name = "DURATION", default_value = "1h", value_parser = crate::settings::duration)]
    timeout: Duration,
}

impl Members {
    fn goal<'a>(&'a self, client: &'a reqwest::Client, url: &'a str) -> converge::Goal<'a> {
        converge::Goal {
            client,
            url,
            members: &self.members,
            timeout: self.timeout,
        }
    }
}

impl Ring {
    /// Runs the command and prints the resulting ring.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        if let Verb::Recover { data_dir } = &self.verb {
            return recover(data_dir).await;
        }
        let base = format!("{}/api/v1/cluster/ring", self.server);
        let client = self.credentials.client(&self.server, REQUEST_TIMEOUT);
        if let Verb::Check { timeout, if_running } = self.verb {
            return check(client, &base, timeout, if_running).await;
        }
        let client = client?;
        let (change, body) = match &self.verb {
            Verb::Show { json } => {
                let shown = call(client.get(&base), &base).await?;
                if *json {
                    say(serde_json::to_string_pretty(&shown)?);
                } else {
                    say(membership::member::http::text(&shown).trim_end());
                }
                return Ok(ExitCode::SUCCESS);
            }
            Verb::Recover { .. } | Verb::Check { .. } => unreachable!("it was handled above"),
            Verb::Wait { timeout } => return wait_until_whole(&client, &base, *timeout).await,
            Verb::DrainOthers(kept) => {
                kept.goal(&client, &base).drain_others().await?;
                say("the ring has no other members");
                return Ok(ExitCode::SUCCESS);
            }
            Verb::Activate(wanted) => {
                wanted.goal(&client, &base).activate(&self.credentials).await?;
                say("redundancy is whole");
                return Ok(ExitCode::SUCCESS);
            }
            Verb::Join { member } => ("join", json!({"member": member})),
            Verb::Drain { member, .. } => ("drain", json!({"member": member})),
            Verb::Remove { member, force } => ("remove", json!({"member": member, "force": force})),
            Verb::AcceptLoss => ("accept-loss", json!({})),
            Verb::Weight { member, weight } => ("weight", json!({"member": member, "weight": weight})),
            Verb::ReplicationFactor { copies } => ("replication-factor", json!({"replication_factor": copies})),
        };
        let url = format!("{base}/{change}");
        let mut shown = call(client.post(&url).json(&body), &url).await?["data"].take();
        if let Verb::Drain {
            member,
            wait: true,
            timeout,
        } = &self.verb
        {
            shown = wait_until_gone(&client, &base, shown, member, *timeout).await?;
        }
        print!("{}", membership::member::http::text(&shown));
        Ok(ExitCode::SUCCESS)
    }
}

/// Fails unless all members respond within `timeout`. With `if_running`, it is no failure if nothing listens at
/// `url`, or the credentials do not exist yet.
async fn check(
    client: anyhow::Result<reqwest::Client>,
    url: &str,
    timeout: Duration,
    if_running: bool,
) -> anyhow::Result<ExitCode> {
    let all = Members {
        members: Vec::new(),
        timeout,
    };
    let (checked, is_running) = match client {
        Ok(client) => (all.goal(&client, url).all_respond().await, is_listening(url).await),
        Err(error) => (Err(error), false),
    };
    match checked {
        Ok(()) => say("all members respond"),
        Err(error) if if_running && !is_running => say(format_args!(
            "nothing is checked, because the server cannot be asked: {error:#}"
        )),
        Err(error) => return Err(error),
    }
    Ok(ExitCode::SUCCESS)
}

/// Returns whether the host of `url` accepts a connection, even if the TLS handshake would fail.
async fn is_listening(url: &str) -> bool {
    let Ok(url) = reqwest::Url::parse(url) else {
        return false;
    };
    let (host, port) = (
        url.host_str().unwrap_or_default(),
        url.port_or_known_default().unwrap_or_default(),
    );
    let connect = tokio::net::TcpStream::connect(format!("{host}:{port}"));
    matches!(tokio::time::timeout(REQUEST_TIMEOUT, connect).await, Ok(Ok(_)))
}

/// Requests a repair, and returns why redundancy is not whole yet. `until` keeps the time of the first request, so that
/// copies which are missed later do not count.
async fn request_repair(client: &reqwest::Client, base: &str, until: &Cell<Value>) -> anyhow::Result<Option<String>> {
    let (url, sent) = (format!("{base}/repair"), until.take());
    let body = if sent.is_null() {
        json!({})
    } else {
        json!({"until": sent})
    };
    until.set(sent);
    let mut response = call(client.post(&url).json(&body), &url).await?;
    until.set(response.pointer_mut("/data/until").map(Value::take).unwrap_or_default());
    let reasons = response["data"]["under_replicated"].as_array();
    let reasons = reasons.context("the response does not report redundancy")?;
    Ok((!reasons.is_empty()).then(|| Vec::from_iter(reasons.iter().filter_map(Value::as_str)).join("; ")))
}

/// Requests repairs until the ring reports full redundancy. A failed connection is retried, since the member may be
/// starting.
async fn wait_until_whole(client: &reqwest::Client, base: &str, timeout: Duration) -> anyhow::Result<ExitCode> {
    let clock = crate::env::real(tokio::runtime::Handle::current()).clock;
    let (deadline, until) = (clock.monotonic().saturating_add(timeout), Cell::default());
    loop {
        let reason = match request_repair(client, base, &until).await {
            Ok(None) => {
                say("redundancy is whole");
                return Ok(ExitCode::SUCCESS);
            }
            Ok(Some(reason)) => reason,
            Err(error) if error.is::<reqwest::Error>() => format!("{error:#}"),
            Err(error) => return Err(error),
        };
        ensure!(
            clock.monotonic() < deadline,
            "redundancy is not whole after {timeout:?}: {reason}"
        );
        clock.sleep(Duration::from_millis(200)).await;
    }
}

/// Polls the ring until `member` has left it; `shown` is the last response. A failed request is repeated.
async fn wait_until_gone(
    client: &reqwest::Client,
    url: &str,
    mut shown: Value,
    member: &str,
    timeout: Duration,
) -> anyhow::Result<Value> {
    let clock = crate::env::real(tokio::runtime::Handle::current()).clock;
    let (deadline, mut failure) = (clock.monotonic().saturating_add(timeout), String::new());
    // Earlier members with the same address are listed too, as GONE.
    let is_named = |entry: &&Value| entry["address"] == member || entry["id"].to_string().trim_matches('"') == member;
    loop {
        let mut entries = shown["members"]
            .as_array()
            .into_iter()
            .flatten()
            .filter(is_named)
            .peekable();
        ensure!(entries.peek().is_some(), "the ring does not list the member {member}");
        if entries.all(|entry| entry["state"] == "GONE") {
            return Ok(shown);
        }
        let ring = membership::member::http::text(&shown);
        ensure!(
            clock.monotonic() < deadline,
            "{member} has not left after {timeout:?}{failure}\n{ring}"
        );
        clock.sleep(POLL_INTERVAL).await;
        match call(client.get(url), url).await {
            Ok(ring) => (shown, failure) = (ring, String::new()),
            Err(error) => failure = format!("; {error:#}"),
        }
    }
}

/// Makes a stopped member the only voter by editing its ring state on disk.
async fn recover(data_dir: &Path) -> anyhow::Result<ExitCode> {
    let env = crate::env::real(tokio::runtime::Handle::current());
    crate::data_format::check(&*env.fs, data_dir)?;
    let dir = data_dir.join("ring");
    // Fail if there is no ring state: opening it would create an empty one.
    env.fs
        .list(&dir)
        .with_context(|| format!("{} contains no ring state", data_dir.display()))?;
    let lock = env.fs.lock(&data_dir.join("lock"));
    let _lock = lock.with_context(|| format!("lock {}; is its process still running?", data_dir.display()))?;
    let id = Group::recover(&dir, &*env.spawn).await;
    let id = id.with_context(|| format!("recover the ring in {}", dir.display()))?;
    say(format_args!(
        "member {id} is now the only voter; start it, then remove the lost members with `narthex tools ring remove \
         --force`"
    ));
    Ok(ExitCode::SUCCESS)
}
