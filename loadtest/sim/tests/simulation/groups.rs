//! Drills for replica groups. One member of every group may fail. If a quorum outside the current groups acknowledged a
//! write and exactly those members fail, no query may silently miss that write. Writes continue while a middle member,
//! which relays them to its group, fails.

use crate::{
    cluster::{Cluster, TENANTS},
    drill::{NOTICE, check_availability},
    machine::{Crash, Machine, grpc_address},
    operator::Operator,
    workload::{Query, Tenant},
    world,
};
use anyhow::{Context as _, Result, ensure};
use node::Role;
use serde_json::json;
use std::{rc::Rc, time::Duration};

/// Time after which a query of recent data reads no sample from before the members promised to form quorums only within
/// their groups.
const SETTLED: Duration = Duration::from_secs(18);

/// Time within which a write must succeed although the member that relays it has failed. It covers bypassing that
/// member, and the round trips.
const BYPASSED: Duration = Duration::from_secs(2);

/// The ring's groups.
type Groups = Vec<Vec<Rc<Machine>>>;

pub(crate) async fn run(operator: &Operator<'_>, tenant: &Tenant<'_>) -> Result<()> {
    let cluster = operator.cluster;
    operator.wait_for_members().await;
    if world::percent(50) {
        // The other tenant's clients check its queries throughout.
        let limits = json!({"tenant": TENANTS[1], "limits": {"shard_size": cluster.receivers.len() - 2}});
        operator.until("limits", limits, |_| true).await;
    }
    tokio::time::sleep(SETTLED).await;
    let even = groups(operator).await;
    fail_middle(cluster, tenant, &even).await?;
    let mut choices = cluster.receivers.iter().map(|first| one_of_each(&even, first));
    let failed = choices.find(|failed| failed.iter().any(|one| one.zone != failed[0].zone));
    let failed = failed.context("all members of different zones share a group")?;
    world::trace("one_of_each_group_failed", failed.len());
    let survivors = fail(cluster, &failed).await;
    (check_availability(tenant, &survivors).await).context("one member of each group is down")?;
    recover(cluster, &failed).await;

    let variant = world::between(0..3);
    let acknowledging = if variant == 0 {
        // The running members are a quorum of no group, or of only one. They fail before the others return, so no other
        // member learns of the write.
        let up = world::pick(&[failed, even[0][..2].to_vec()]);
        let others = all_except(cluster, &up);
        fail(cluster, &others).await;
        tenant.write().await?;
        up.iter().for_each(|machine| cluster.crash(machine, Crash::Kill));
        recover(cluster, &others).await;
        up
    } else if variant == 1 {
        // The third member of the group leaves and joins again, which may put the other two into different groups.
        let pair = even[0][..2].to_vec();
        write_to(cluster, tenant, &pair).await?;
        operator.drain(&even[0][2]).await;
        operator.join(&even[0][2]).await;
        pair
    } else {
        let (member, weigh) = (&failed[0], async |member: &Machine, weight: u32| {
            let body = json!({"member": grpc_address(member.ip), "weight": weight});
            operator.until("weight", body, |_| true).await;
            world::sleep_ms(3000..3001).await;
        });
        // The heavier member joins the groups of the others in its zone, for a while.
        weigh(member, 1000).await;
        let heavy = groups(operator).await;
        let mut partners = heavy.iter().filter(|group| has(group, member)).flatten();
        let foreign = partners.find(|other| !even.iter().any(|group| has(group, member) && has(group, other)));
        let pair = vec![member.clone(), foreign.context("it has joined no other group")?.clone()];
        write_to(cluster, tenant, &pair).await?;
        weigh(member, 100).await;
        pair
    };
    world::trace("acknowledging_members_failed", acknowledging.len());
    for machine in fail(cluster, &acknowledging).await {
        tenant.query(&machine, Query::Samples).await?;
    }
    recover(cluster, &acknowledging).await;
    Ok(())
}

/// Writes through a member while another one of its zone, to which it relays, fails in different ways.
async fn fail_middle(cluster: &Cluster, tenant: &Tenant<'_>, groups: &Groups) -> Result<()> {
    let zone = cluster.zone("a");
    let (entry, middle) = (&zone[0], &zone[1]);
    let others = all_except(cluster, std::slice::from_ref(middle));
    let is_partner = |other: &&Rc<Machine>| groups.iter().any(|group| has(group, middle) && has(group, other));
    // The middle member hangs, cannot reach its group, or loses power during the write.
    let (fault, held) = match world::between(0..3) {
        0 => ("frozen", others),
        1 => ("isolated", Vec::from_iter(others.iter().filter(is_partner).cloned())),
        _ => ("crashed", Vec::new()),
    };
    world::trace("middle_failed", fault);
    held.iter().for_each(|other| turmoil::hold(middle.ip, other.ip));
    let crash = async {
        world::sleep_ms(0..200).await;
        if held.is_empty() {
            cluster.crash(middle, Crash::PowerLoss);
        }
    };
    let (latency, ()) = tokio::join!(tenant.write_through(|| entry.clone()), crash);
    let latency = latency?;
    ensure!(
        latency.is_some_and(|latency| latency < BYPASSED),
        "a write takes {latency:?} while its middle member is {fault}"
    );
    cluster.crash(middle, Crash::PowerLoss);
    held.iter().for_each(|other| turmoil::release(middle.ip, other.ip));
    tenant.query(entry, Query::Samples).await?;
    recover(cluster, std::slice::from_ref(middle)).await;
    Ok(())
}

fn has(machines: &[Rc<Machine>], machine: &Machine) -> bool {
    machines.iter().any(|other| other.ip == machine.ip)
}

fn all_except(cluster: &Cluster, machines: &[Rc<Machine>]) -> Vec<Rc<Machine>> {
    Vec::from_iter(
        cluster
            .receivers
            .iter()
            .filter(|machine| !has(machines, machine))
            .cloned(),
    )
}

async fn groups(operator: &Operator<'_>) -> Groups {
    let ring = operator.until("", json!({}), |_| true).await;
    let members = ring["members"].as_array().cloned().unwrap_or_default();
    let group = |number: usize| {
        let is_member = |machine: &&Rc<Machine>| {
            let mut own = members
                .iter()
                .filter(|member| member["address"] == json!(grpc_address(machine.ip)));
            own.any(|member| {
                member["groups"]
                    .as_array()
                    .is_some_and(|groups| groups.contains(&json!(number)))
            })
        };
        Vec::from_iter(operator.cluster.receivers.iter().filter(is_member).cloned())
    };
    Vec::from_iter((1..=ring["group_shares"].as_array().map_or(0, Vec::len)).map(group))
}

/// Returns a member of each group, or of nearly each if they overlap, in as many zones as possible. No two share a
/// group.
fn one_of_each(groups: &Groups, first: &Rc<Machine>) -> Vec<Rc<Machine>> {
    let mut chosen = vec![first.clone()];
    for group in groups {
        let is_apart = |machine: &&Rc<Machine>| {
            let mut own = groups.iter().filter(|group| has(group, machine));
            own.all(|group| chosen.iter().all(|other| !has(group, other)))
        };
        let in_zone = |machine: &&Rc<Machine>| chosen.iter().filter(|other| other.zone == machine.zone).count();
        let next = (group.iter().filter(is_apart)).min_by_key(in_zone);
        chosen.extend(next.cloned());
    }
    chosen
}

/// Kills the `machines`, and returns the readers that remain.
async fn fail(cluster: &Cluster, machines: &[Rc<Machine>]) -> Vec<Rc<Machine>> {
    machines.iter().for_each(|machine| cluster.crash(machine, Crash::Kill));
    tokio::time::sleep(NOTICE).await;
    let mut readers = cluster.with_role(&[Role::Receive, Role::Query]);
    readers.retain(|machine| !has(machines, machine));
    // The last one is the querier.
    readers.split_off(readers.len().saturating_sub(6))
}

async fn recover(cluster: &Cluster, machines: &[Rc<Machine>]) {
    machines.iter().for_each(|machine| cluster.start(machine));
    tokio::time::sleep(NOTICE).await;
}

/// Has writes acknowledged while only the members `up` run.
async fn write_to(cluster: &Cluster, tenant: &Tenant<'_>, up: &[Rc<Machine>]) -> Result<()> {
    let others = all_except(cluster, up);
    fail(cluster, &others).await;
    let acknowledged = world::count("write_acknowledged");
    for _ in 0..5 {
        if world::count("write_acknowledged") == acknowledged {
            tenant.write().await?;
        }
    }
    ensure!(
        world::count("write_acknowledged") > acknowledged,
        "two zones accept no write"
    );
    recover(cluster, &others).await;
    Ok(())
}
