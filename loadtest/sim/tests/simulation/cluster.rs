//! The machines of a run, their configuration, and their power switches.

use crate::{
    bucket::Bucket,
    machine::{Crash, Machine, grpc_address},
    world,
};
use node::Role;
use serde_json::json;
use std::{
    cell::{Cell, RefCell},
    net::IpAddr,
    rc::Rc,
    time::Duration,
};

pub(crate) const TENANTS: [&str; 2] = ["acme", "globex"];

/// A further tenant, and its `active_series_max`.
pub(crate) const LIMITED_TENANT: &str = "initech";
pub(crate) const SERIES_MAX: u64 = 60;

/// A tenant that exceeds its limit, and that limit.
pub(crate) const EXPLODING_TENANT: &str = "hooli";
pub(crate) const EXPLODING_SERIES_MAX: u64 = 120;

const RING_FILE: &str = "/etc/ring.json";
const LIMITS_FILE: &str = "/etc/limits.yml";

/// Intervals are in wall time, and the ruler looks at the clock at least every 10 s of its timers. A group whose
/// interval is shorter than an evaluation, about 20 s of wall time, would be evaluated without a pause.
const RULES: &str = "groups: [{name: all, interval: 1m, rules: [{record: recorded, expr: max(m)}]}]";

const ALERTS: &str =
    "groups: [{name: hot, interval: 1m, rules: [{alert: Hot, expr: 'max_over_time(temperature[10m]) > 50'}]}]";

/// The flags common to all processes. The simulated wall clock runs [`world::WALL_SPEED`] times faster than timers, so
/// delays based on it (such as `--delete-delay`) are shorter than they look.
const COMMON_FLAGS: &str = "--objstore.config=simulated --store.sync-interval=2s --store.ignore-deletion-marks-delay=20m \
    --consistency-delay=10m --delete-delay=45m --wait-interval=5s --query.timeout=15s";

const RECEIVER_FLAGS: &str = "--cluster.replication-factor=3 --web.enable-admin-api --rule.tenant-dir=/etc/rules --rule.catch-up=0s \
    --rule-query-offset=0s";

/// A change to a machine, queued because only the loop that steps the simulation can apply it.
enum Switch {
    Off(Crash),
    On,
    /// Sets or removes the guest: another process that runs at the machine's address while the machine is off.
    Guest(Option<Rc<Machine>>),
}

/// The cluster parameters that depend on the seed.
#[derive(Clone, Copy)]
pub(crate) struct Layout {
    pub(crate) has_ring_file: bool,
    pub(crate) has_zones: bool,
    /// Whether the run performs [drills](crate::drill). Otherwise the last receiver is a spare.
    pub(crate) is_drilled: bool,
    pub(crate) members: u8,
    /// Whether the compactor writes old data as columnar blocks, beside recent data in the Thanos format.
    pub(crate) is_columnar: bool,
}

pub(crate) struct Cluster {
    /// The receivers, then a querier, a store gateway and a compactor.
    pub(crate) machines: Vec<Rc<Machine>>,
    pub(crate) receivers: Vec<Rc<Machine>>,
    /// The receivers that the operator wants in the ring.
    pub(crate) members: RefCell<Vec<Rc<Machine>>>,
    pub(crate) has_ring_file: bool,
    pub(crate) is_drilled: bool,
    /// A machine that never runs. It provides an unused address for a guest process.
    pub(crate) vacant: Rc<Machine>,
    /// The last time at which a guest process was running at a receiver's address.
    pub(crate) last_intrusion: Cell<Option<Duration>>,
    pub(crate) bucket: Bucket,
    switches: RefCell<Vec<(Rc<Machine>, Switch)>>,
}

impl Cluster {
    pub(crate) fn new(layout: Layout) -> Self {
        let Layout {
            has_ring_file,
            has_zones,
            is_drilled,
            members,
            is_columnar,
        } = layout;
        let (numbers, members) = (1..=members + u8::from(!is_drilled), usize::from(members));
        // 192.0.2.0/24 is reserved for documentation. The simulated runtimes cannot open real sockets anyway.
        let ip = |number| IpAddr::from([192, 0, 2, number]);
        let list = |numbers: &[u8]| Vec::from_iter(numbers.iter().map(|&n| grpc_address(ip(n)).to_string())).join(",");
        let (ring, querier) = match has_ring_file {
            true => (
                format!("--ring.file={RING_FILE}"),
                Vec::from_iter(
                    numbers
                        .clone()
                        .chain([211])
                        .map(|n| format!("--endpoint={}", list(&[n]))),
                )
                .join(" "),
            ),
            false => {
                let join = format!("--cluster.join={}", list(&[1, 2, 3]));
                (join.clone(), format!("{join} --endpoint={}", list(&[211])))
            }
        };
        let bucket = Bucket::default();
        let machine = |number, role, flags: &str| {
            let flags = format!("{COMMON_FLAGS} {flags}");
            let is_used = |flag: &&str| role != Some(Role::Query) || !flag.starts_with("--objstore");
            let flags = flags.split_whitespace().filter(is_used).map(str::to_owned).collect();
            Machine::new(ip(number), role, flags, bucket.connect())
        };
        let receiver = |number: u8| {
            let zone = if has_zones {
                ["c", "a", "b"][usize::from(number % 3)]
            } else {
                ""
            };
            let flags = format!("{RECEIVER_FLAGS} --limits.file={LIMITS_FILE} {ring}");
            Rc::new(machine(number, Some(Role::Receive), &flags).in_zone(zone))
        };
        let receivers = Vec::from_iter(numbers.map(receiver));
        let others = [
            machine(210, Some(Role::Query), &querier),
            machine(211, Some(Role::Store), ""),
            machine(
                212,
                None,
                if is_columnar {
                    "--compact.block-format=columnar"
                } else {
                    ""
                },
            ),
        ]
        .map(Rc::new);
        let vacant = Rc::new(machine(220, None, ""));
        let cluster = Self {
            machines: receivers.iter().cloned().chain(others).collect(),
            members: RefCell::new(receivers[..members].to_vec()),
            receivers,
            has_ring_file,
            is_drilled,
            vacant,
            last_intrusion: Cell::default(),
            bucket,
            switches: RefCell::default(),
        };
        // The spare starts out of service. With a ring file it routes writes until it is listed.
        for spare in &cluster.receivers[members..] {
            spare.is_parked.set(!has_ring_file);
        }
        for machine in &cluster.machines {
            machine.is_on.set(!machine.is_parked.get());
            cluster.configure(machine);
        }
        cluster
    }

    /// The factor on the exploding tenant's limit and growth. A member recognises an explosion only by a lead of 16
    /// series, so its part of the limit must stay well above that in a large ring.
    pub(crate) fn explosion_scale(&self) -> u64 {
        (self.receivers.len() as u64).div_ceil(20)
    }

    /// Writes the current configuration to a machine.
    pub(crate) fn configure(&self, machine: &Machine) {
        let endpoint = |member: &Rc<Machine>| json!({"address": grpc_address(member.ip), "az": member.zone});
        let members = Vec::from_iter(self.members.borrow().iter().map(endpoint));
        let ring = json!([{"hashring": "default", "algorithm": "ketama", "endpoints": members}]);
        machine.configure(RING_FILE, &ring.to_string());
        let limits = json!({"tenants": {
            LIMITED_TENANT: {"active_series_max": SERIES_MAX},
            EXPLODING_TENANT: {"active_series_max": EXPLODING_SERIES_MAX * self.explosion_scale()},
        }});
        machine.configure(LIMITS_FILE, &limits.to_string());
        for tenant in TENANTS {
            machine.configure(&format!("/etc/rules/{tenant}/rules.yml"), RULES);
            if self.is_drilled {
                machine.configure(&format!("/etc/rules/{tenant}/alerts.yml"), ALERTS);
            }
        }
    }

    /// The machines in service that have one of the roles.
    pub(crate) fn with_role(&self, roles: &[Role]) -> Vec<Rc<Machine>> {
        let fits = |machine: &&Rc<Machine>| !machine.is_parked.get() && roles.iter().any(|&r| machine.role == Some(r));
        self.machines.iter().filter(fits).cloned().collect()
    }

    pub(crate) fn crash(&self, machine: &Rc<Machine>, crash: Crash) {
        let kind = match crash {
            Crash::Kill => "kill",
            Crash::PowerLoss => "power_loss",
            Crash::DiskLoss => "disk_loss",
        };
        world::trace(kind, machine.ip);
        machine.is_on.set(false);
        self.switches.borrow_mut().push((machine.clone(), Switch::Off(crash)));
    }

    pub(crate) fn start(&self, machine: &Rc<Machine>) {
        if !machine.is_parked.get() && !machine.is_on.replace(true) {
            world::trace("start", machine.ip);
            self.switches.borrow_mut().push((machine.clone(), Switch::On));
        }
    }

    /// Lets `guest` run at the address of `host`, which is off, until the host starts or gets another guest.
    pub(crate) fn set_guest(&self, host: &Rc<Machine>, guest: Option<Rc<Machine>>) {
        guest.iter().for_each(|guest| guest.is_on.set(true));
        self.switches.borrow_mut().push((host.clone(), Switch::Guest(guest)));
    }

    /// The receivers of one zone.
    pub(crate) fn zone(&self, zone: &str) -> Vec<Rc<Machine>> {
        Vec::from_iter(self.receivers.iter().filter(|machine| machine.zone == zone).cloned())
    }

    pub(crate) fn apply_switches(&self, sim: &mut turmoil::Sim<'_>) -> std::io::Result<()> {
        if self.receivers.iter().any(|machine| machine.guest.borrow().is_some()) {
            self.last_intrusion.set(Some(world::elapsed()));
        }
        for (machine, switch) in self.switches.take() {
            if let Some(guest) = machine.guest.take() {
                guest.crash(Crash::DiskLoss, || sim.crash(machine.ip))?;
            }
            match switch {
                Switch::On => sim.bounce(machine.ip),
                Switch::Off(crash) => {
                    machine.crash(crash, || sim.crash(machine.ip))?;
                    self.configure(&machine);
                }
                Switch::Guest(guest) => {
                    machine.guest.replace(guest);
                    sim.bounce(machine.ip);
                }
            }
        }
        Ok(())
    }
}
