//! One run: load, faults and ring changes, and then the check that the cluster recovers.

use crate::{
    cluster::{Cluster, Layout, TENANTS},
    drill, env,
    explosion::Explosion,
    faults, groups,
    machine::{Crash, Machine},
    operator::Operator,
    rest,
    rollouts::Rollouts,
    system,
    workload::{Outcome, Query, Tenant, repeat},
    world,
};
use anyhow::{Result, anyhow, ensure};
use futures::future::try_join_all;
use node::Role;
use serde_json::Value;
use std::{fmt, rc::Rc, time::Duration};
use tracing_subscriber::{EnvFilter, fmt::format::Writer};

const TICK: Duration = Duration::from_millis(20);

/// No new fault or ring change starts after this time.
const FAULTS_END: Duration = Duration::from_secs(120);

/// No new drill starts after this time, so that the load outlasts the last one.
const DRILLS_END: Duration = Duration::from_secs(85);

/// The cluster must have recovered by this time.
const DEADLINE: Duration = Duration::from_secs(500);

/// The most nodes that are queried after the faults. Each of those queries reads the whole ring.
const READERS_MAX: usize = 16;

/// How long messages are counted after the clients have stopped.
const IDLE: Duration = Duration::from_secs(10);

const CACHE_HITS: &str = "narthex_frontend_cache_hits_total";
const SAMPLES_FILLED: &str = "narthex_ingest_samples_filled_total";

/// What goes wrong in a run.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Plot {
    Calm,
    /// Random faults or [drills](drill).
    Faults,
    /// The drills of [`groups`].
    Groups,
}

/// Runs the simulation with one seed. Returns its report, or the guarantee that was violated.
pub(crate) fn run(seed: u64) -> Result<String> {
    world::seed(seed);
    system::isolate(!seed);
    let compute = rayon::ThreadPoolBuilder::new().num_threads(1).use_current_thread();
    compute.build_global()?;
    let mut sim = turmoil::Builder::new()
        .rng_seed(seed)
        .tick_duration(TICK)
        .max_message_latency(Duration::from_millis(60))
        .simulation_duration(DEADLINE * 2)
        .tcp_capacity(4096)
        .enable_random_order()
        .build();
    let (is_drilled, members) = (seed % 4 == 3, std::env::var("NARTHEX_MEMBERS"));
    let plot = match seed {
        _ if seed % 20 == 10 => Plot::Calm,
        _ if seed % 8 == 7 && seed % 3 != 2 => Plot::Groups,
        _ => Plot::Faults,
    };
    let usual = match (plot, is_drilled) {
        (Plot::Groups, _) => [6, 12, 7, 8][(seed / 8 % 4) as usize],
        (_, true) => 6,
        (_, false) => 3,
    };
    let cluster = Rc::new(Cluster::new(Layout {
        has_ring_file: seed % 3 == 2,
        has_zones: seed % 2 == 1,
        is_drilled,
        members: members.map_or(Ok(usual + if seed % 7 == 6 { 6 } else { 0 }), |count| count.parse())?,
        is_columnar: seed % 5 < 2,
    }));
    for machine in cluster.machines.iter().chain([&cluster.vacant]).cloned() {
        sim.host(machine.ip, move || {
            let machine = machine.clone();
            async move {
                machine.run().await;
                Ok(())
            }
        });
    }
    let driven = cluster.clone();
    sim.client(std::net::IpAddr::from([192, 0, 2, 250]), async move {
        let operator = Operator {
            cluster: &driven,
            is_reckless: seed % 5 == 4 && !driven.is_drilled,
            last_response: Default::default(),
        };
        let outcome = tokio::select! {
            outcome = drive(&operator, plot) => outcome,
            () = restart_exited(&driven) => Err(anyhow!("no recovery in time; {}", operator.last_response.borrow())),
        };
        outcome.map_err(|error| format!("at {:?}: {error:#}", world::elapsed()).into())
    });
    let outcome = loop {
        match sim.step() {
            Ok(false) => world::set_elapsed(sim.elapsed()),
            end => break end,
        }
        cluster.apply_switches(&mut sim)?;
    };
    // Leak the simulation, because its sockets cannot be dropped outside a simulated host.
    std::mem::forget(sim);
    outcome.map(|_| world::report()).map_err(|error| anyhow!("{error}"))
}

pub(crate) fn set_up_process() -> Result<()> {
    // Exit the process on any panic, because Tokio would swallow the panic of a task.
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        print(panic);
        std::process::exit(1);
    }));
    let elapsed: fn(&mut Writer<'_>) -> fmt::Result = |line| write!(line, "{:7.2}", world::elapsed().as_secs_f64());
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::new(std::env::var("NARTHEX_SIM_LOG").unwrap_or("off".into())))
        .with_timer(elapsed)
        .with_ansi(false)
        .init();
    let _ = rustls::crypto::ring::default_provider().install_default();
    Ok(proto::grpc::network::install(env::dial)?)
}

/// Restarts processes that have exited, like a service manager, until the [`DEADLINE`].
async fn restart_exited(cluster: &Cluster) {
    while world::elapsed() < DEADLINE {
        world::sleep_ms(1000..1001).await;
        for machine in cluster.machines.iter().filter(|machine| machine.has_exited.get()) {
            cluster.crash(machine, Crash::Kill);
            cluster.start(machine);
        }
    }
}

async fn drive(operator: &Operator<'_>, plot: Plot) -> Result<()> {
    let (cluster, is_reckless, is_calm) = (operator.cluster, operator.is_reckless, plot == Plot::Calm);
    if is_calm {
        operator.wait_for_members().await;
        rest::wait(cluster, world::elapsed()).await?;
    }
    let tenants = Vec::from_iter((0..TENANTS.len()).map(|number| Tenant::new(cluster, number)));
    let (rollouts, explosion) = (Rollouts::new(cluster, FAULTS_END), Explosion::new(cluster, FAULTS_END));
    let pause_max = world::pick(&[6000, 15_000, 40_000]);
    let trouble = async {
        if plot == Plot::Groups {
            return groups::run(operator, &tenants[0]).await;
        }
        if cluster.is_drilled {
            return drill::run(operator, &tenants, &explosion, DRILLS_END).await;
        }
        if is_calm {
            let cut = async || {
                let member = world::pick(&cluster.members.borrow());
                operator.cut(&member).await;
                Ok(())
            };
            return tokio::try_join!(repeat(1000..20_000, FAULTS_END, cut), rest::watch(cluster, FAULTS_END)).map(drop);
        }
        let inject = async || {
            faults::inject(cluster).await;
            Ok(())
        };
        let (injected, ()) = tokio::join!(repeat(0..pause_max, FAULTS_END, inject), operator.run(FAULTS_END));
        injected
    };
    let work = async {
        let load = try_join_all(tenants.iter().map(|tenant| tenant.run(FAULTS_END)));
        let trouble = async { trouble.await.map(|()| world::elapsed()) };
        tokio::try_join!(load, rollouts.run(), explosion.run(is_reckless), trouble)
    };
    let last_fault = tokio::select! {
        outcome = work => outcome?.3,
        () = operator.change_shards(), if !cluster.has_ring_file && plot == Plot::Faults => unreachable!("it never returns"),
    };
    rest::wait(cluster, last_fault).await?;
    operator.wait_for_redundancy().await;
    let mut readers = cluster.with_role(&[Role::Receive, Role::Query]);
    while readers.len() > READERS_MAX {
        // The last one is the querier.
        readers.remove(world::between(0..readers.len() as u64 - 1) as usize);
    }
    for machine in readers {
        for kind in [Query::Samples, Query::Counts] {
            try_join_all(
                tenants
                    .iter()
                    .map(|tenant| expect_complete(operator, tenant, &machine, kind)),
            )
            .await?;
        }
    }
    // A reckless operator may have lost samples.
    if !is_reckless {
        rollouts.check_samples().await?;
        explosion.check_samples().await?;
    }
    if is_calm {
        explosion.check_churn().await?;
    }
    rollouts.check_limit().await?;
    for machine in cluster.with_role(&[Role::Receive]) {
        if counter(&machine, SAMPLES_FILLED).await > 0 {
            world::trace("holes_filled", machine.ip);
        }
    }
    // Wait for compaction and downsampling, without which the run would test little.
    operator
        .last_response
        .replace("waiting for compaction and downsampling".to_owned());
    let is_compacted = |block: &Value| block["compaction"]["level"].as_u64() > Some(1);
    let is_downsampled = |block: &Value| block["thanos"]["downsample"]["resolution"] == 3_600_000;
    loop {
        let blocks = cluster.bucket.blocks().await;
        // In a reckless run the operator may lose two disks, which may have held the only copies of the backfill, so do
        // not wait for it to be downsampled.
        let has_history = is_reckless || blocks.values().any(is_downsampled);
        if has_history && blocks.values().any(is_compacted) && world::count("block_deleted") > 0 {
            break;
        }
        world::sleep_ms(2000..2001).await;
        let machine = world::pick(&cluster.with_role(&[Role::Receive, Role::Query]));
        try_join_all(tenants.iter().map(|tenant| tenant.query(&machine, Query::Samples))).await?;
    }
    operator
        .last_response
        .replace("waiting for a hit in the result cache".to_owned());
    let machine = world::pick(&cluster.members.borrow());
    for round in 0.. {
        try_join_all(
            tenants
                .iter()
                .map(|tenant| expect_complete(operator, tenant, &machine, Query::History)),
        )
        .await?;
        let has_hit = counter(&machine, CACHE_HITS).await > 0;
        if round >= 3 && (has_hit || is_reckless) {
            break;
        }
        world::sleep_ms(500..501).await;
    }
    let (before, syncs) = (world::count("messages"), world::count("pushgateway_calls"));
    tokio::time::sleep(IDLE).await;
    let member_seconds = cluster.members.borrow().len() as u64 * IDLE.as_secs();
    ensure!(
        world::count("pushgateway_calls") - syncs < member_seconds,
        "members keep comparing Pushgateway groups although there are none"
    );
    world::add(
        "idle_messages_per_member_second",
        (world::count("messages") - before) / member_seconds,
    );
    Ok(())
}

/// The value of a counter; 0 if the machine does not respond.
async fn counter(machine: &Machine, name: &str) -> u64 {
    machine.metrics([name]).await[0].unwrap_or(0)
}

/// Repeats a query until it has no warning, except about the disks that a reckless operator has lost.
async fn expect_complete(operator: &Operator<'_>, tenant: &Tenant<'_>, machine: &Machine, kind: Query) -> Result<()> {
    let deadline = world::elapsed() + Duration::from_secs(45);
    loop {
        match tenant.query(machine, kind).await? {
            // Faults can fail every evaluation during the load. The rule must then record the next scrapes.
            Outcome::Complete { recorded: 0 } if kind == Query::Samples => {
                ensure!(world::elapsed() < deadline, "no rule was recorded");
                tenant.write().await?;
            }
            Outcome::Complete { .. } => return Ok(()),
            Outcome::Incomplete(reason) if operator.is_reckless && reason.contains("disk") => return Ok(()),
            Outcome::Incomplete(reason) => {
                ensure!(world::elapsed() < deadline, "{} does not recover: {reason}", machine.ip);
            }
        }
        world::sleep_ms(500..501).await;
    }
}
