//! Drills: outages that the ring must tolerate, run one at a time. During each, writes, queries without partial
//! responses and alerts must keep working.

use crate::{
    bucket::Faults,
    cluster::Cluster,
    explosion::Explosion,
    faults::{intrude, set_bucket_faults},
    machine::{Crash, Machine, grpc_address},
    operator::Operator,
    wire::{Series, form_request, seconds, write_request},
    workload::{Outcome, Query, Tenant},
    world,
};
use anyhow::{Context as _, Result, bail, ensure};
use axum::http::StatusCode;
use node::Role;
use std::{rc::Rc, time::Duration};

/// Time allowed for the ring to notice an outage. Noticing a hanging bucket takes three sync periods plus 5 s.
pub(crate) const NOTICE: Duration = Duration::from_secs(6);
const NOTICE_OF_HANG: Duration = Duration::from_secs(15);

/// Time to wait after startup, so that queries of recent data read no samples from before all zones had joined the
/// ring.
const FORMATION: Duration = Duration::from_secs(14);

/// Time allowed for another member to take over a rule group and evaluate it.
const ALERT_DELAY: Duration = Duration::from_secs(30);

/// The fault injected into all members of one zone.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ZoneFault {
    None,
    Killed,
    Partitioned,
    Frozen,
    /// The zone's members are killed, and nodes of other rings take their addresses.
    Replaced,
    /// The zone's members restart while the bucket is still faulty, and then another zone is killed.
    Restarted,
}

/// Runs drills until `end`.
pub(crate) async fn run(
    operator: &Operator<'_>,
    tenants: &[Tenant<'_>],
    explosion: &Explosion<'_>,
    end: Duration,
) -> Result<()> {
    let cluster = operator.cluster;
    operator.wait_for_members().await;
    // Upload a block first: while the bucket is empty, a store gateway cannot tell that the ring members use the same
    // bucket as it does.
    while cluster.bucket.blocks().await.is_empty() {
        operator.cut(world::pick(&cluster.receivers).as_ref()).await;
        world::sleep_ms(500..501).await;
    }
    tokio::time::sleep(FORMATION).await;
    while world::elapsed() < end {
        let zone = world::pick(&["a", "b", "c"]);
        match world::between(0..6) {
            0 if !cluster.has_ring_file => start_clone(cluster).await?,
            1 if !cluster.has_ring_file => move_all(operator).await,
            2 => operator.wait_for_redundancy().await,
            3 | 4 => isolate(cluster, zone).await,
            _ => operator.cut(world::pick(&cluster.receivers).as_ref()).await,
        }
        outage(cluster, zone, tenants, explosion).await?;
        world::sleep_ms(4000..6000).await;
    }
    Ok(())
}

fn links(cluster: &Cluster, zone: &str, change: impl Fn(&Machine, &Machine)) {
    for member in cluster.zone(zone) {
        let others = cluster.machines.iter().filter(|other| other.zone != zone);
        others.for_each(|other| change(&member, other));
    }
}

/// Kills the receivers of all zones except `zone` for a while. If `zone` wrongly acknowledged a write on its own, that
/// write would be missing when `zone` fails later.
async fn isolate(cluster: &Cluster, zone: &str) {
    world::trace("zone_alone", zone);
    let others = Vec::from_iter(cluster.receivers.iter().filter(|machine| machine.zone != zone));
    others.iter().for_each(|machine| cluster.crash(machine, Crash::Kill));
    world::sleep_ms(3000..6000).await;
    others.iter().for_each(|machine| cluster.start(machine));
    tokio::time::sleep(NOTICE).await;
}

/// Starts an older copy of a member's data directory beside that member.
async fn start_clone(cluster: &Cluster) -> Result<()> {
    let original = world::pick(&cluster.receivers);
    cluster.crash(&original, Crash::Kill);
    world::sleep_ms(100..200).await;
    let clone = Rc::new(original.clone_to(cluster.vacant.ip)?);
    cluster.configure(&clone);
    cluster.start(&original);
    tokio::time::sleep(NOTICE).await;
    world::trace("directory_cloned", original.ip);
    cluster.set_guest(&cluster.vacant, Some(clone.clone()));
    let address = format!("\"{}\"", grpc_address(original.ip));
    for _ in 0..8 {
        world::sleep_ms(1000..1001).await;
        let (_, ring) = original
            .get("/api/v1/cluster/ring")
            .await
            .context("the original is down")?;
        let ring: serde_json::Value = serde_json::from_str(&ring)?;
        let members = ring.get("data").unwrap_or(&ring)["members"].to_string();
        ensure!(members.contains(&address), "a copy has displaced {address}: {members}");
    }
    cluster.set_guest(&cluster.vacant, None);
    Ok(())
}

/// Restarts all members, six of them at the address of another one in their zone.
async fn move_all(operator: &Operator<'_>) {
    let receivers = &operator.cluster.receivers;
    world::trace("addresses_swapped", "");
    receivers
        .iter()
        .for_each(|machine| operator.cluster.crash(machine, Crash::Kill));
    world::sleep_ms(100..2000).await;
    (0..3).for_each(|index| receivers[index].swap_disks(&receivers[index + 3]));
    receivers.iter().for_each(|machine| operator.cluster.start(machine));
    operator.wait_for_redundancy().await;
}

async fn outage(
    cluster: &Cluster,
    mut zone: &'static str,
    tenants: &[Tenant<'_>],
    explosion: &Explosion<'_>,
) -> Result<()> {
    use ZoneFault::{Frozen, Killed, None, Partitioned, Replaced, Restarted};
    let fault = world::pick(&[None, Killed, Killed, Partitioned, Frozen, Replaced, Restarted]);
    let one = [world::pick(&cluster.machines)];
    let without_bucket = world::pick(&[&[][..], &one, &cluster.machines, &cluster.machines]);
    let hangs = world::percent(40) && !without_bucket.is_empty();
    let what = format!(
        "zone {zone} {fault:?}, {} without the bucket, hanging: {hangs}",
        without_bucket.len()
    );
    world::trace("drill", &what);
    let error_percent = if hangs { 0 } else { 100 };
    set_bucket_faults(
        without_bucket,
        Faults {
            error_percent,
            hangs,
            extra_delay_ms: 0,
        },
    );
    let kill = |zone| {
        cluster
            .zone(zone)
            .iter()
            .for_each(|machine| cluster.crash(machine, Crash::Kill))
    };
    let start = |zone| cluster.zone(zone).iter().for_each(|machine| cluster.start(machine));
    match fault {
        None => zone = "none",
        Killed => kill(zone),
        Partitioned => links(cluster, zone, |a, b| turmoil::partition(a.ip, b.ip)),
        Frozen => links(cluster, zone, |a, b| turmoil::hold(a.ip, b.ip)),
        Replaced => drop(futures::future::join_all(cluster.zone(zone).iter().map(|of| intrude(cluster, of))).await),
        Restarted => {
            kill(zone);
            world::sleep_ms(100..2000).await;
            start(zone);
            tokio::time::sleep(NOTICE).await;
            zone = if zone == "a" { "b" } else { "a" };
            kill(zone);
        }
    }
    tokio::time::sleep(if hangs { NOTICE_OF_HANG } else { NOTICE }).await;
    let mut survivors = cluster.with_role(&[Role::Receive, Role::Query]);
    // With a ring file, skip the querier: it lists the receivers as plain endpoints, so it does not know that they are
    // replicas of each other.
    survivors.retain(|machine| machine.zone != zone && (!cluster.has_ring_file || machine.role == Some(Role::Receive)));
    let tenant = &tenants[world::between(0..tenants.len() as u64) as usize];
    check_availability(tenant, &survivors).await.context(what.clone())?;
    for machine in survivors
        .iter()
        .filter(|machine| machine.role == Some(Role::Receive))
        .take(2)
    {
        explosion.check_no_stall(machine).await.context(what.clone())?;
    }
    match fault {
        Partitioned => links(cluster, zone, |a, b| turmoil::repair(a.ip, b.ip)),
        Frozen => links(cluster, zone, |a, b| turmoil::release(a.ip, b.ip)),
        None | Killed | Replaced | Restarted => start(zone),
    }
    set_bucket_faults(without_bucket, Faults::default());
    Ok(())
}

pub(crate) async fn check_availability(tenant: &Tenant<'_>, survivors: &[Rc<Machine>]) -> Result<()> {
    for machine in survivors {
        if let Outcome::Incomplete(reason) = tenant.query(machine, Query::Recent).await? {
            bail!("a strict query on recent data fails at {}: {reason}", machine.ip);
        }
    }
    let receivers = Vec::from_iter(survivors.iter().filter(|machine| machine.role == Some(Role::Receive)));
    let (drill, deadline) = (world::count("drill").to_string(), world::elapsed() + ALERT_DELAY);
    let firing = format!(r#"count_over_time(ALERTS{{alertstate="firing",drill="{drill}"}}[10m])"#);
    while world::elapsed() < deadline {
        let (machine, now) = (world::pick(&receivers), world::now());
        let hot = Series::float("temperature", ("drill", drill.clone()), vec![(now, 99.0)]);
        let response = machine.call(write_request(tenant.name, &[hot])).await;
        let is_stored = matches!(response, Some((StatusCode::NO_CONTENT, _)));
        ensure!(is_stored, "a write fails at {}: {response:?}", machine.ip);
        world::sleep_ms(1000..2000).await;
        let fields = [("query", firing.clone()), ("time", seconds(world::now()))];
        let response = machine.call(form_request(tenant.name, "/api/v1/query", &fields)).await;
        if response.is_some_and(|(_, text)| text.contains("firing")) {
            world::trace("alert_fired", &drill);
            return Ok(());
        }
    }
    bail!("a true alert does not fire")
}
