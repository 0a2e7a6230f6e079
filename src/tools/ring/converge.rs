//! Brings a ring to a list of members. Both steps can be repeated, so that deployment tools can run them as hooks.

use super::{POLL_INTERVAL, REQUEST_TIMEOUT, request_repair};
use crate::{
    ops::banner::say,
    tools::server::{Credentials, call},
};
use anyhow::{Context, Result, bail, ensure};
use reqwest::Client;
use serde_json::{Value, json};
use std::{cell::Cell, time::Duration};

/// The ring API at `url`, and the addresses that should be its members.
pub(super) struct Goal<'a> {
    pub(super) client: &'a Client,
    pub(super) url: &'a str,
    pub(super) members: &'a [String],
    pub(super) timeout: Duration,
}

impl Goal<'_> {
    /// Drains the members that are not listed, one at a time.
    pub(super) async fn drain_others(&self) -> Result<()> {
        self.repeat(async |ring| {
            let present = ring.iter().filter(|member| member["state"] != "GONE");
            let (kept, others): (Vec<_>, Vec<_>) =
                present.partition(|member| self.members.iter().any(|address| member["address"] == **address));
            let Some(next) = others.into_iter().max_by_key(|member| member["state"] == "LEAVING") else {
                return Ok(());
            };
            // A mistyped address must not drain the member that it meant.
            if let Some(address) = self
                .members
                .iter()
                .find(|address| kept.iter().all(|member| member["address"] != ***address))
            {
                bail!("nothing is drained, because {address} is not a member");
            }
            if next["state"] != "LEAVING" {
                self.change("drain", &next["address"]).await?;
            }
            bail!("{} is leaving", next["address"])
        })
        .await
    }

    /// Waits until every member responds.
    pub(super) async fn all_respond(&self) -> Result<()> {
        self.repeat(async |ring| {
            match ring
                .iter()
                .find(|member| member["state"] != "GONE" && member["reachable"] != true)
            {
                Some(member) => bail!("{} does not respond; restart no other member", member["address"]),
                None => Ok(()),
            }
        })
        .await
    }

    /// Waits until the listed members are active and redundancy is whole, and brings back those that were drained.
    pub(super) async fn activate(&self, credentials: &Credentials) -> Result<()> {
        let until = Cell::default();
        self.repeat(async |ring| {
            for address in self.members {
                let entries = ring.iter().filter(|member| member["address"] == **address);
                let member = entries.max_by_key(|member| member["state"] != "GONE");
                let member = member.with_context(|| format!("{address} has not joined"))?;
                if member["state"] == "GONE" {
                    // Rejoin only the process that is at the address now. A process on a new disk joins by itself, and
                    // reactivating its predecessor would take its address.
                    let own = self
                        .view_of(address, credentials)
                        .await
                        .with_context(|| format!("ask {address} for its ID"))?;
                    let is_same = |entry: &Value| entry["id"] == own["this"] && entry["address"] == **address;
                    ensure!(ring.iter().any(is_same), "{address} has not joined");
                    self.change("join", &own["this"].to_string().trim_matches('"').into())
                        .await?;
                } else if member["state"] == "LEAVING" {
                    self.change("join", &member["address"]).await?;
                }
                ensure!(member["state"] == "ACTIVE", "{address} is {}", member["state"]);
                ensure!(member["reachable"] == true, "{address} does not respond");
            }
            match request_repair(self.client, self.url, &until).await? {
                Some(reason) => bail!("redundancy is not whole: {reason}"),
                None => Ok(()),
            }
        })
        .await
    }

    /// Reads the ring from the host of `address`, which must have the server's HTTP port and certificate.
    async fn view_of(&self, address: &str, credentials: &Credentials) -> Result<Value> {
        let url = reqwest::Url::parse(self.url)?;
        let name = url
            .domain()
            .context("that needs a host name in --server; or use `ring join`")?;
        let hosts = Vec::from_iter(
            tokio::net::lookup_host(address)
                .await?
                .map(|host| std::net::SocketAddr::new(host.ip(), 0)),
        );
        let client = credentials
            .builder(REQUEST_TIMEOUT)?
            .resolve_to_addrs(name, &hosts)
            .build()?;
        call(client.get(self.url), self.url).await
    }

    async fn change(&self, verb: &str, member: &Value) -> Result<()> {
        let url = format!("{}/{verb}", self.url);
        call(self.client.post(&url).json(&json!({"member": member})), &url)
            .await
            .map(drop)
    }

    /// Calls `step` with the ring's members until it succeeds, and prints each new reason why it does not.
    async fn repeat(&self, step: impl AsyncFn(&[Value]) -> Result<()>) -> Result<()> {
        let clock = crate::env::real(tokio::runtime::Handle::current()).clock;
        let (deadline, mut last) = (clock.monotonic().saturating_add(self.timeout), String::new());
        loop {
            let attempt = async {
                let ring = call(self.client.get(self.url), self.url).await?;
                let members = ring["members"].as_array().filter(|members| !members.is_empty());
                step(members.context("the server knows no ring")?).await
            };
            let Err(error) = attempt.await else { return Ok(()) };
            let reason = format!("{error:#}");
            ensure!(
                clock.monotonic() < deadline,
                "not done after {:?}: {reason}",
                self.timeout
            );
            if reason != last {
                say(format_args!("waiting: {reason}"));
                last = reason;
            }
            clock.sleep(POLL_INTERVAL).await;
        }
    }
}
