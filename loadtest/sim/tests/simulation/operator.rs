//! Changes of the ring, one at a time, by the procedures of `docs/reference/consistency.md`.

use crate::{
    cluster::{Cluster, TENANTS},
    machine::{Crash, Machine, grpc_address},
    world,
};
use axum::{extract::Request, http::StatusCode};
use serde_json::{Value, json};
use std::{cell::RefCell, rc::Rc, time::Duration};

pub(crate) struct Operator<'a> {
    pub(crate) cluster: &'a Cluster,
    /// Whether to replace a second disk without waiting for the repair of the first, which may lose samples.
    pub(crate) is_reckless: bool,
    /// The last response, to show what a stuck run was waiting for.
    pub(crate) last_response: RefCell<String>,
}

impl Operator<'_> {
    /// Makes random ring changes, one after another. None is started after `end`.
    pub(crate) async fn run(&self, end: Duration) {
        self.wait_for_redundancy().await;
        loop {
            world::sleep_ms(1000..30_000).await;
            if world::elapsed() > end {
                return;
            }
            let members = self.cluster.members.borrow().clone();
            let member = world::pick(&members);
            match world::between(0..5) {
                0 => self.cut(&member).await,
                1 | 2 if members.len() < self.cluster.receivers.len() => self.add().await,
                1 | 2 => self.drain(&member).await,
                _ => {
                    self.wait_for_redundancy().await;
                    self.replace_disk(&member).await;
                    if self.is_reckless {
                        self.wait_for_voters().await;
                        self.replace_disk(&world::pick(&members)).await;
                    }
                }
            }
        }
    }

    /// Gives the first tenant a shard, and then switches it off and on. Never returns.
    pub(crate) async fn change_shards(&self) {
        for size in [3, 0, 5, 0].into_iter().cycle() {
            let limits = json!({"tenant": TENANTS[0], "limits": {"shard_size": size}});
            self.until("limits", limits, |_| true).await;
            world::trace("shard_changed", size);
            world::sleep_ms(if size == 0 { 2000..10_000 } else { 20_000..60_000 }).await;
        }
    }

    /// Posts `change` to random members until one responds with a ring for which `is_done` holds. An empty `change`
    /// only reads the ring. Returns that ring.
    pub(crate) async fn until(&self, change: &str, body: Value, is_done: impl Fn(&Value) -> bool) -> Value {
        loop {
            let member = world::pick(&self.cluster.members.borrow());
            let request = match change {
                "" => Request::get("/api/v1/cluster/ring"),
                _ => Request::post(format!("/api/v1/cluster/ring/{change}")).header("content-type", "application/json"),
            };
            let response = member.call(request.body(body.to_string().into()).unwrap()).await;
            tracing::info!(target: "sim", "ring {change} {body} at {}: {response:?}", member.ip);
            self.last_response
                .replace(format!("ring {change} at {}: {response:?}", member.ip));
            if let Some((StatusCode::OK, text)) = response {
                let ring: Value = serde_json::from_str(&text).unwrap();
                let ring = ring.get("data").unwrap_or(&ring);
                if is_done(ring) {
                    return ring.clone();
                }
            }
            world::sleep_ms(300..1500).await;
        }
    }

    /// The equivalent of `narthex tools ring wait`.
    pub(crate) async fn wait_for_redundancy(&self) {
        let is_whole = |ring: &Value| {
            // After a data loss, one warning stays in `under_replicated` permanently, so tolerate it.
            let lasting = usize::from(self.is_reckless && ring["incomplete"] == true);
            ring["under_replicated"].as_array().unwrap().len() <= lasting
        };
        self.until("repair", json!({}), is_whole).await;
        world::trace("redundancy_whole", "");
    }

    /// Waits until all members are active. The ring already reports full redundancy once three have joined.
    pub(crate) async fn wait_for_members(&self) {
        while self.last_response.borrow().matches("ACTIVE").count() < self.cluster.members.borrow().len() {
            self.wait_for_redundancy().await;
        }
    }

    /// Waits until the ring has three active voters. Losing a majority of them would require `narthex tools ring
    /// recover`.
    async fn wait_for_voters(&self) {
        let has_three = |ring: &Value| {
            let members = ring["members"].as_array().into_iter().flatten();
            members.filter(|m| m["voter"] == true && m["state"] == "ACTIVE").count() >= 3
        };
        if !self.cluster.has_ring_file {
            self.until("replication-factor", json!({"replication_factor": 3}), has_three)
                .await;
        }
    }

    pub(crate) async fn cut(&self, member: &Machine) {
        world::trace("early_cut", member.ip);
        let request = Request::post("/api/v1/admin/cut").body(axum::body::Body::empty());
        member.call(request.unwrap()).await;
    }

    /// Writes the current ring file to each receiver at a different time, and waits until they have read it.
    async fn distribute_ring_file(&self) {
        for machine in &self.cluster.receivers {
            world::sleep_ms(0..8000 / self.cluster.receivers.len() as u64).await;
            self.cluster.configure(machine);
        }
        // Wait until every machine has read the new ring file; they check it every 2 s.
        world::sleep_ms(3000..3001).await;
    }

    async fn add(&self) {
        let members = self.cluster.members.borrow().clone();
        let is_spare = |machine: &&Rc<Machine>| members.iter().all(|member| member.ip != machine.ip);
        let spare = self.cluster.receivers.iter().find(is_spare).unwrap();
        world::trace("member_added", spare.ip);
        if self.cluster.has_ring_file {
            self.cluster.members.borrow_mut().push(spare.clone());
            return self.distribute_ring_file().await;
        }
        self.join(spare).await;
    }

    /// Starts a machine with an empty disk, and waits until it is a member.
    pub(crate) async fn join(&self, machine: &Rc<Machine>) {
        machine.is_parked.set(false);
        self.cluster.start(machine);
        self.until("", json!({}), |ring| is_listed(ring, machine, &["ACTIVE"]))
            .await;
        self.cluster.members.borrow_mut().push(machine.clone());
    }

    pub(crate) async fn drain(&self, member: &Rc<Machine>) {
        world::trace("member_drained", member.ip);
        self.cluster.members.borrow_mut().retain(|other| other.ip != member.ip);
        if self.cluster.has_ring_file {
            return self.distribute_ring_file().await;
        }
        self.take_out(member, "drain", false).await;
        member.is_parked.set(true);
        self.cluster.crash(member, Crash::DiskLoss);
    }

    /// Repeats the ring `change` until the member is gone. The ring is checked separately, because the response to a
    /// successful change may be lost.
    async fn take_out(&self, member: &Machine, change: &str, force: bool) {
        let body = json!({"member": grpc_address(member.ip), "force": force});
        let is_gone = |ring: &Value| !is_listed(ring, member, &["JOINING", "ACTIVE", "LEAVING"]);
        // A lagging node may not know the member yet and so report it as gone. To rule that out, first commit a ring
        // change that has no effect.
        let barrier = json!({"replication_factor": 3});
        self.until("replication-factor", barrier.clone(), |_| true).await;
        tokio::select! {
            _ = self.until(change, body, |_| false) => {}
            _ = self.until("replication-factor", barrier, is_gone) => {}
        }
    }

    async fn replace_disk(&self, member: &Rc<Machine>) {
        member.is_parked.set(true);
        self.cluster.crash(member, Crash::DiskLoss);
        world::sleep_ms(100..8000).await;
        if self.cluster.has_ring_file {
            member.is_parked.set(false);
            return self.cluster.start(member);
        }
        self.cluster.members.borrow_mut().retain(|other| other.ip != member.ip);
        self.take_out(member, "remove", true).await;
        self.join(member).await;
    }
}

/// Whether the ring has a member at a machine's address in one of the states.
fn is_listed(ring: &Value, machine: &Machine, states: &[&str]) -> bool {
    let address = grpc_address(machine.ip).to_string();
    let fits = |member: &Value| member["address"] == address && states.iter().any(|state| member["state"] == *state);
    ring["members"].as_array().into_iter().flatten().any(fits)
}
