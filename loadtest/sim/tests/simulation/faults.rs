//! Transient faults. They overlap at random, and each ends by itself.

use crate::{
    bucket::{Bucket, Faults},
    cluster::{Cluster, TENANTS},
    machine::{Crash, Machine},
    wire::{Series, write_request},
    world::{self, MINUTE},
};
use node::Role;
use std::{rc::Rc, sync::atomic::Ordering};

/// Maximum clock skew. It is less than `--write.future-max` and the compactor's delays.
const SKEW_MAX: i64 = 4 * MINUTE;

async fn last() {
    world::sleep_ms(200..if world::percent(20) { 25_000 } else { 6000 }).await;
}

pub(crate) async fn inject(cluster: &Cluster) {
    let machine = &world::pick(if world::percent(70) {
        &cluster.receivers
    } else {
        &cluster.machines
    });
    match world::between(0..14) {
        0 => restart(cluster, std::slice::from_ref(machine), Crash::Kill).await,
        1 => restart(cluster, std::slice::from_ref(machine), Crash::PowerLoss).await,
        2 => restart(cluster, &cluster.machines, Crash::PowerLoss).await,
        3 => lose_power_in_a_write(cluster, machine).await,
        4 | 5 => partition(cluster, machine).await,
        6 => fill_disk(machine).await,
        7 => fail_disk_operations(machine),
        8 => skew_clock(machine),
        9 => disturb_bucket(&cluster.machines).await,
        10 => disturb_bucket(std::slice::from_ref(machine)).await,
        11 => restart(cluster, &cluster.zone(machine.zone)[..], Crash::Kill).await,
        12 => reuse_address(cluster, machine).await,
        _ => delay(cluster, machine).await,
    }
}

async fn restart(cluster: &Cluster, machines: &[Rc<Machine>], crash: Crash) {
    let running = Vec::from_iter(machines.iter().filter(|machine| machine.is_on.get()));
    let restarts = running.into_iter().map(async |machine| {
        cluster.crash(machine, crash);
        last().await;
        cluster.start(machine);
    });
    futures::future::join_all(restarts).await;
}

async fn reuse_address(cluster: &Cluster, machine: &Rc<Machine>) {
    if machine.is_on.get() && machine.role == Some(Role::Receive) {
        tokio::join!(intrude(cluster, machine), last());
        cluster.start(machine);
    }
}

/// Kills a member, and starts a node of another ring at its address. That node is empty or has unrelated samples.
pub(crate) async fn intrude(cluster: &Cluster, machine: &Rc<Machine>) {
    cluster.crash(machine, Crash::Kill);
    let role = world::pick(&[Role::Receive, Role::All, Role::All]);
    // Outside drills, use a standalone node as the intruder: those runs have receivers with empty disks, which cannot
    // tell their own ring from another.
    let role = if cluster.is_drilled { role } else { Role::All };
    world::trace("address_reused", format_args!("{} {role:?}", machine.ip));
    let flags = vec!["--objstore.config=other".to_owned()];
    let guest = Rc::new(Machine::new(machine.ip, Some(role), flags, Bucket::default()));
    cluster.set_guest(machine, Some(guest.clone()));
    world::sleep_ms(1000..2000).await;
    for tenant in TENANTS.into_iter().filter(|_| world::percent(70)) {
        let series = Series::float("m", ("series", "999".to_owned()), vec![(world::now(), 1.0)]);
        guest.call(write_request(tenant, &[series])).await;
    }
}

/// Cuts the power in the middle of a disk write. It does so by stopping the simulated disk, because simulated blocking
/// work cannot be interrupted otherwise.
async fn lose_power_in_a_write(cluster: &Cluster, machine: &Rc<Machine>) {
    if !machine.is_on.get() {
        return;
    }
    let fs = machine.fs.borrow().clone();
    let step = fs.steps() + world::between(1..60);
    fs.stop_at(step);
    for _ in 0..1000 {
        if fs.steps() >= step {
            break;
        }
        world::sleep_ms(10..11).await;
    }
    restart(cluster, std::slice::from_ref(machine), Crash::PowerLoss).await;
}

fn some_others(cluster: &Cluster, machine: &Machine) -> Vec<std::net::IpAddr> {
    let share = world::pick(&[40, 100]);
    let others = cluster.machines.iter().map(|other| other.ip);
    others.filter(|&ip| ip != machine.ip && world::percent(share)).collect()
}

/// Drops packets, in one direction or both. turmoil does not retransmit, so connections stay broken.
async fn partition(cluster: &Cluster, machine: &Machine) {
    let (others, is_one_way) = (some_others(cluster, machine), world::percent(25));
    world::trace("partition", format_args!("{} {others:?} {is_one_way}", machine.ip));
    for &other in &others {
        match is_one_way {
            true => turmoil::partition_oneway(machine.ip, other),
            false => turmoil::partition(machine.ip, other),
        }
    }
    last().await;
    others.iter().for_each(|&other| turmoil::repair(machine.ip, other));
}

/// Holds packets and delivers them late.
async fn delay(cluster: &Cluster, machine: &Machine) {
    let others = some_others(cluster, machine);
    world::trace("delay", format_args!("{} {others:?}", machine.ip));
    others.iter().for_each(|&other| turmoil::hold(machine.ip, other));
    last().await;
    others.iter().for_each(|&other| turmoil::release(machine.ip, other));
}

async fn fill_disk(machine: &Machine) {
    world::trace("disk_full", machine.ip);
    let fs = machine.fs.borrow().clone();
    fs.set_capacity(Some(fs.used() + world::between(0..2000)));
    last().await;
    fs.set_capacity(None);
}

fn fail_disk_operations(machine: &Machine) {
    world::trace("disk_error", machine.ip);
    let (fs, count) = (machine.fs.borrow(), world::between(1..4) as u32);
    match world::percent(50) {
        true => fs.fail_syncs(count),
        false => fs.fail_writes(count),
    }
}

fn skew_clock(machine: &Machine) {
    let skew = world::between(0..2 * SKEW_MAX as u64) as i64 - SKEW_MAX;
    world::trace("clock_skew", format_args!("{} {skew}", machine.ip));
    machine.skew.store(skew, Ordering::Relaxed);
}

async fn disturb_bucket(machines: &[Rc<Machine>]) {
    let faults = Faults {
        error_percent: world::pick(&[0, 10, 50, 100]),
        extra_delay_ms: world::pick(&[0, 300]),
        hangs: world::percent(15),
    };
    world::trace(
        "bucket_fault",
        format_args!("{} {} {faults:?}", machines[0].ip, machines.len()),
    );
    set_bucket_faults(machines, faults);
    last().await;
    set_bucket_faults(machines, Faults::default());
}

pub(crate) fn set_bucket_faults(machines: &[Rc<Machine>], faults: Faults) {
    for machine in machines {
        *machine.bucket.faults.lock() = faults;
    }
}
