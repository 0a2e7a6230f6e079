//! The command line. Without a subcommand all roles run in one process; everything else is a subcommand.

mod help;
mod systemd;
mod arguments;
#[cfg(test)]
mod docs_tests;
mod embedded;
mod lineage;
mod listen;
mod sidecar;
mod thanos;
mod service;
mod stateless;

use crate::{
    assemble, budget, data_format, env, memory,
    ops::{banner, traces},
    server,
    settings::{self, Settings, ring::CAPNPROTO_PORT},
    supervisor,
    tools::{self, Tool, bucket_tool::BucketTool, compact::Compact},
};
use anyhow::{Context, anyhow};
use arguments::Arguments;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, builder::PossibleValuesParser};
use config::Role;
use futures::FutureExt as _;
use listen::listen;
use model::env::Env;
use std::{ffi::OsString, panic, process::ExitCode, time::Duration};
use tokio::{
    net::TcpListener,
    runtime::{Builder, Runtime},
    signal::unix::{Signal, SignalKind, signal},
};
use tokio_util::sync::CancellationToken;

/// Long-term storage for Prometheus: durable remote write, object storage and PromQL.
///
/// Without a subcommand all roles run in one process on loopback, with their data in ./data.
#[derive(Debug, Parser)]
#[command(name = "narthex", version = env!("NARTHEX_LONG_VERSION"), args_conflicts_with_subcommands = true)]
struct CommandLine {
    #[command(flatten)]
    settings: Settings,

    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a ring member: accept, replicate and store writes, and serve queries
    Receive(Box<Settings>),
    /// Run a store gateway: serve the blocks of a bucket over StoreAPI
    Store(Box<Settings>),
    /// Run a querier: serve PromQL over other processes and, optionally, a bucket
    Query(Box<Settings>),
    /// Run a query frontend: split, cache and queue the queries for any Prometheus API
    QueryFrontend(Box<Settings>),
    /// Compact, downsample and expire the blocks of a bucket
    Compact(Box<Compact>),
    /// Run a ruler: evaluate rules on other processes (--query), and store or remote-write the results
    Rule(Box<Settings>),
    /// Run a sidecar: serve a Prometheus server over StoreAPI, upload its blocks and reload its configuration
    Sidecar(Box<Settings>),
    /// Tools for operators and developers
    #[command(subcommand)]
    Tools(Tool),
    /// Exit with 0 if a running process is ready (for container health checks)
    Healthcheck(tools::healthcheck::Healthcheck),
    /// Validate settings or rules without starting
    #[command(subcommand)]
    Check(Check),
}

#[derive(Debug, Subcommand)]
enum Check {
    /// Validate rule files
    Rules(tools::rules::Files),
    /// Validate a settings file and the files it refers to, as start-up would
    Config {
        /// The file
        file: std::path::PathBuf,
        /// Role that will use the file; default: all roles in one process
        #[arg(long, value_parser = PossibleValuesParser::new(Role::SUBCOMMANDS.iter().map(|role| role.component())))]
        role: Option<String>,
    },
}

/// Runs the command given by `arguments`. Invalid arguments exit the process with clap's message and code 2.
pub fn run(arguments: impl Iterator<Item = OsString>) -> anyhow::Result<ExitCode> {
    run_arguments(arguments.collect())
}

/// Not generic, so that the crate of the binary does not compile every role again.
fn run_arguments(arguments: Vec<OsString>) -> anyhow::Result<ExitCode> {
    // Use one TLS provider for the whole process. An error only means that one is already installed.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let typed = arguments.clone();
    let mut arguments = match arguments::parse(CommandLine::command(), arguments) {
        Ok(arguments) => arguments,
        Err(error) => error.downcast::<clap::Error>()?.exit(),
    };
    if matches!(arguments.matches.subcommand_name(), Some("tools" | "compact")) {
        let command = arguments::prepared(CommandLine::command());
        arguments
            .warnings
            .extend(tools::owner::adopt(&command, &arguments.matches));
    }
    let fits_both = arguments.fits_both;
    if fits_both && !matches!(arguments.matches.subcommand_name(), Some("tools" | "compact" | "store")) {
        arguments.warnings.push(lineage::WARNING.to_owned());
    }
    let start_tool = || {
        banner::start_tool_logging();
        warn(&arguments.warnings);
        runtime()
    };
    let parsed = CommandLine::from_arg_matches(&arguments.matches).unwrap_or_else(|error| error.exit());
    let (role, mut settings) = match parsed.command {
        None => (Role::All, parsed.settings),
        Some(Command::Receive(settings)) => (Role::Receive, *settings),
        Some(Command::Store(settings)) => (Role::Store, *settings),
        Some(Command::Query(settings)) => (Role::Query, *settings),
        Some(Command::QueryFrontend(settings)) => {
            banner::start_logging(&settings, None)?;
            warn(&arguments.warnings);
            warn(&settings::unknown_variables(&CommandLine::command()));
            return runtime()?.block_on(run_frontend(*settings));
        }
        Some(Command::Compact(compact)) => {
            banner::start_logging(&compact.pass.settings, None)?;
            warn(&arguments.warnings);
            return runtime()?.block_on(run_compactor(*compact, fits_both));
        }
        Some(Command::Rule(settings)) => (Role::Rule, *settings),
        Some(Command::Sidecar(mut settings)) => {
            banner::start_logging(&settings, None)?;
            warn(&arguments.warnings);
            warn(&settings::unknown_variables(&CommandLine::command()));
            settings.given = arguments.given;
            return runtime()?.block_on(sidecar::run(*settings));
        }
        Some(Command::Tools(tool)) => return run_tool(tool, &arguments, typed, &start_tool()?),
        Some(Command::Check(Check::Rules(files))) => return Ok(start_tool()?.block_on(files.check())),
        Some(Command::Healthcheck(healthcheck)) => return start_tool()?.block_on(healthcheck.run()),
        Some(Command::Check(Check::Config { file, role })) => {
            let role = role.as_deref().and_then(Role::named).unwrap_or(Role::All);
            return start_tool()?.block_on(async { check_config(role, &file) });
        }
    };
    settings.rules.is_separate_role = role == Role::Rule;
    let traces = start_tracing(&mut settings, &mut arguments.warnings)?;
    banner::start_logging(&settings, traces.as_ref())?;
    let settings = effective(role, settings, &arguments);
    drop(arguments);
    serve(role, settings, fits_both)
}

/// Runs a tool. `typed` is the command line without the settings file.
fn run_tool(tool: Tool, arguments: &Arguments, typed: Vec<OsString>, runtime: &Runtime) -> anyhow::Result<ExitCode> {
    let env = &env::real(runtime.handle().clone());
    match tool {
        Tool::Promqltest(tool) => tool.run(),
        Tool::Bucket(mut tool) => {
            if arguments.fits_both
                && let BucketTool::Downsample(pass) | BucketTool::Retention(pass) = &mut *tool
            {
                runtime.block_on(lineage::follow_bucket(&mut pass.settings, env))?;
            }
            match &arguments.service {
                Some(repeated) => runtime.block_on(service::run(&arguments.matches, repeated, env)),
                None => runtime.block_on(tool.run(env)),
            }
        }
        Tool::Block(tool) => tool.run(),
        Tool::Cut(tool) => runtime.block_on(tool.run()),
        Tool::Import(mut tool) => {
            (tool.settings.given, tool.typed) = (arguments.given.clone(), typed);
            runtime.block_on(tool.run())
        }
        Tool::Ring(tool) => runtime.block_on(tool.run()),
        Tool::Rules(tool) => runtime.block_on(tool.run()),
        Tool::RulesCheck(tool) => Ok(runtime.block_on(tool.check())),
        Tool::Backup(tool) => runtime.block_on(tool.run(env)),
        Tool::Restore(tool) => runtime.block_on(tool.run(env)),
        Tool::Export(tool) => runtime.block_on(tool.run(env, &arguments.given)),
        Tool::Migrate(tool) => runtime.block_on(tool.run(env)),
        Tool::Usage(tool) => runtime.block_on(tool.run()),
        Tool::Manual(tool) => tool.print(arguments::prepared(CommandLine::command())),
    }
}

/// Starts exporting traces. On a Thanos command line, an unusable tracing configuration only causes a warning, because
/// Thanos accepts tracers that Narthex lacks.
fn start_tracing(settings: &mut Settings, warnings: &mut Vec<String>) -> anyhow::Result<Option<traces::Export>> {
    let is_optional = settings.is_thanos() && !settings.tracing.is_on();
    let started = settings.tracing.load().and_then(|notes| {
        warnings.extend(notes);
        traces::Export::start(&settings.tracing)
    });
    match started {
        Err(error) if is_optional => {
            warnings.push(format!("no traces are sent: {error:#}"));
            settings.tracing.tracing_endpoint = None;
            Ok(None)
        }
        started => started,
    }
}

fn warn(warnings: &[String]) {
    for warning in warnings {
        tracing::warn!("{warning}");
    }
}

/// The settings that a server runs with. Logs a warning for each one that has no effect.
fn effective(role: Role, mut settings: Settings, arguments: &Arguments) -> Settings {
    warn(&arguments.warnings);
    warn(&settings::unknown_variables(&CommandLine::command()));
    // Only queriers, receivers, rulers and store gateways need this check. For the other roles, the parser has already
    // warned about ignored flags.
    for flag in arguments.given.iter().filter(|_| role.queries() || role == Role::Store) {
        let is_idle = !settings.rules.has_rules() && settings::rules::is_rule_flag(flag);
        let is_untraced = flag == "tracing.sample-ratio" && !settings.tracing.is_on();
        if let Some(reason) = settings
            .why_unused(role, flag)
            .or(is_idle.then_some("no rules are configured"))
            .or(is_untraced.then_some("there is no --tracing.endpoint"))
        {
            tracing::warn!("--{flag} has no effect: {reason}");
        }
    }
    // This is no error, because the other addresses may be enough to find the ring.
    for (number, address) in (1..).zip(&settings.cluster_join) {
        if cluster::member::check_address(address).is_err() {
            tracing::warn!("address {number} of --cluster.join is not of the form HOST:PORT, such as node1:10901");
        }
    }
    settings.override_labels();
    settings.given.clone_from(&arguments.given);
    settings.record_values(role_matches(arguments));
    settings
}

/// The flags of the role's subcommand, or the top-level flags if there is no subcommand.
fn role_matches(Arguments { matches, .. }: &Arguments) -> &clap::ArgMatches {
    matches.subcommand().map_or(matches, |(_, inner)| inner)
}

/// Runs a server. Roles that ingest run queries on a separate runtime, so that writes do not wait behind them.
fn serve(role: Role, mut settings: Settings, fits_both: bool) -> anyhow::Result<ExitCode> {
    let runtime = runtime()?;
    if !role.ingests() {
        let env = env::real(runtime.handle().clone());
        // A store gateway must start even if its bucket is unreachable, so only warn.
        if fits_both
            && role == Role::Store
            && let Err(error) = runtime.block_on(lineage::follow_bucket(&mut settings, &env))
        {
            tracing::warn!(cause = error.root_cause().to_string(), "{}", lineage::WARNING);
        }
        return runtime.block_on(run_server(role, settings, env));
    }
    let queries = started(start_queries)?;
    let env = env::with_query_runtime(runtime.handle().clone(), queries.handle().clone());
    let code = runtime.block_on(run_server(role, settings, env));
    queries.shutdown_background();
    code
}

fn runtime() -> anyhow::Result<Runtime> {
    supervisor::count_panics();
    started(start_threads)
}

/// Calls `start` and exits the process if it panics. A runtime that cannot start its threads panics and then waits
/// forever for those it did start.
fn started(start: impl FnOnce() -> anyhow::Result<Runtime>) -> anyhow::Result<Runtime> {
    let hook = panic::take_hook();
    panic::set_hook(Box::new(|panic| {
        eprintln!(
            "Error: start the runtime: {panic}; does this user or container have enough threads (ulimit -u, pids limit)?"
        );
        std::process::exit(1);
    }));
    let runtime = start();
    panic::set_hook(hook);
    runtime
}

/// A worker thread polls its sockets after this many task polls, however many tasks are waiting. Tokio's default of 61
/// takes about 20 ms under query load, and would delay write requests by as much.
const TASKS_BETWEEN_SOCKETS: u32 = 2;

/// Starts the main runtime and the compute pool used by queries and start-up. Compute threads are named so that tools
/// can tell them apart.
fn start_threads() -> anyhow::Result<Runtime> {
    rayon::ThreadPoolBuilder::new()
        .thread_name(|number| format!("compute-{number}"))
        .build_global()
        .context("start the compute threads")?;
    let runtime = Builder::new_multi_thread()
        .event_interval(TASKS_BETWEEN_SOCKETS)
        .on_thread_park(memory::collect_if_due)
        .thread_keep_alive(memory::BLOCKING_KEEP_ALIVE)
        .enable_all()
        .build()
        .context("start the runtime")?;
    let env = env::real(runtime.handle().clone());
    env.spawn
        .service("compute-memory", Box::pin(memory::collect_compute_threads()));
    Ok(runtime)
}

fn start_queries() -> anyhow::Result<Runtime> {
    Builder::new_multi_thread()
        .thread_name("query")
        .on_thread_park(memory::collect_if_due)
        .thread_keep_alive(memory::BLOCKING_KEEP_ALIVE)
        .enable_all()
        .build()
        .context("start the threads for queries")
}

/// Runs a server until SIGTERM or SIGINT.
async fn run_server(role: Role, mut settings: Settings, env: Env) -> anyhow::Result<ExitCode> {
    let hangup = listen_for_hangup()?;
    let (mut env, stop) = (budget::attach(env, &settings)?, CancellationToken::new());
    settings.open_grpc_for_peers(role, &env);
    let bucket = stateless::adapt(role, &mut settings, &mut env);
    // Too few hashring members is an error, except on a Thanos command line: Thanos's controllers add members
    // gradually.
    if role.ingests() && !settings.is_thanos() {
        membership::member::require_full_hashrings(&settings.ring(), &env)?;
    }
    assemble::check_releases(role, &settings, &env).await?;
    if role.ingests() && bucket.is_none() {
        data_format::check(&*env.fs, &settings.data_dir)?;
        embedded::check(&settings, &env).await?;
    }
    let listener = listen(&settings, settings.http_address, "--http.address")?;
    let rpc_listener = listen(&settings, settings.grpc_address, "--grpc.address")?;
    let address = listener.local_addr().context("read the listening address")?;
    let rpc_address = rpc_listener.local_addr().context("read the gRPC address")?;
    let addresses = assemble::Addresses {
        http: address,
        grpc: rpc_address,
    };
    let write_listener = match settings.listeners.remote_write_address.filter(|_| role.ingests()) {
        Some(address) => Some(listen(&settings, address, "--remote-write.address")?),
        None => None,
    };
    let capnproto_listener = listen_for_capnproto(role, &settings)?;
    let assembly = assemble::assemble(role, &settings, addresses, env.clone(), bucket, stop.clone()).await?;
    if let Some(listener) = capnproto_listener {
        assembly.serve_capnproto(listener, &env, stop.clone())?;
    }
    banner::print(role, &settings, address, &assembly.web, &assembly.bucket_shown, &env);
    stop_on_signal(
        &env,
        (stop.clone(), settings.listeners.shutdown_delay),
        hangup,
        assembly.ruler.clone(),
    )?;
    // Return the main thread's free memory now. It allocates almost nothing once the server runs, so it would not do so
    // later.
    memory::collect(true);
    server::serve_rpc(
        rpc_listener,
        assembly.readiness(),
        assembly.services.clone(),
        assembly.security.clone(),
        &env,
        stop.clone(),
    );
    let writes = write_listener.zip(assembly.write_front.clone());
    let writes = writes.map(|(listener, (front, web))| server::serve(listener, front, web, env.clone(), stop.clone()));
    let front = assembly.front.clone().below_prefix(&settings.listeners, &assembly.web);
    let main = server::serve(listener, front, assembly.web.clone(), env.clone(), stop.clone());
    let notify = stop.run_until_cancelled(async {
        assembly.started(&settings, &env).await;
        systemd::ready();
    });
    tokio::join!(main, futures::future::OptionFuture::from(writes), notify);
    // Thanos's receivers upload when they stop, so their pods may be scaled away or have no persistent volume.
    let uploads = role == Role::Receive && settings.is_thanos() && settings.has_bucket();
    let uploaded = futures::future::OptionFuture::from(uploads.then(|| assembly.upload_head())).await;
    assembly.shutdown().await;
    uploaded
        .transpose()
        .context("upload the head; its samples stay in the data directory for the next start")?;
    tracing::info!("stopped");
    Ok(ExitCode::SUCCESS)
}

/// Opens the listener for Cap'n Proto replication, if one is needed.
///
/// A Thanos receiver always listens on port 19391, since its routers choose the protocol. That port has neither TLS nor
/// authentication, so it is not opened by default if another listener may be protected.
fn listen_for_capnproto(role: Role, settings: &Settings) -> anyhow::Result<Option<TcpListener>> {
    const FLAG: &str = "--cluster.capnproto-address";
    let is_required = settings.capnproto.cluster_capnproto_peers;
    let protections = [
        &settings.tenancy.grpc_config_file,
        &settings.tenancy.web_config_file,
        &settings.listeners.remote_write_web_config_file,
    ];
    let is_default = role == Role::Receive && settings.is_thanos() && protections.iter().all(|file| file.is_none());
    let default = (is_required || is_default).then(|| (settings.grpc_address.ip(), CAPNPROTO_PORT).into());
    let address = settings.capnproto.cluster_capnproto_address.or(default);
    match address
        .filter(|_| role.ingests())
        .map(|address| listen(settings, address, FLAG))
    {
        // Failing to bind is not fatal if the Thanos command line replicates over gRPC, because the port is then
        // optional.
        Some(Err(error)) if settings.is_thanos() && !is_required => {
            tracing::warn!("Cap'n Proto replication is not accepted: {error}");
            Ok(None)
        }
        listener => listener.transpose(),
    }
}

/// Runs one compaction pass, or with `--wait` keeps compacting until SIGTERM or SIGINT.
async fn run_compactor(mut compact: Compact, fits_both: bool) -> anyhow::Result<ExitCode> {
    let env = budget::attach(env::real(tokio::runtime::Handle::current()), &compact.pass.settings)?;
    if fits_both {
        lineage::follow_bucket(&mut compact.pass.settings, &env).await?;
    }
    if !compact.wait {
        return compact.pass.run(storage::compact::Scope::All, &env).await;
    }
    let hangup = listen_for_hangup()?;
    let (settings, stop) = (&compact.pass.settings, CancellationToken::new());
    let bucket = compact.pass.open_bucket(&env)?;
    let listener = listen(settings, settings.http_address, "--http.address")?;
    let address = listener.local_addr().context("read the listening address")?;
    let (front, web, withdraw) = assemble::assemble_compactor(settings, bucket.store, address, &env, &stop)?;
    tracing::info!(bucket = bucket.shown, %address, "compactor started");
    banner::print(Role::Compact, settings, address, &web, &bucket.shown, &env);
    stop_on_signal(&env, (stop.clone(), settings.listeners.shutdown_delay), hangup, None)?;
    systemd::ready();
    server::serve(listener, front.below_prefix(&settings.listeners, &web), web, env, stop).await;
    withdraw.await;
    Ok(ExitCode::SUCCESS)
}

/// Runs a query frontend until SIGTERM or SIGINT.
async fn run_frontend(settings: Settings) -> anyhow::Result<ExitCode> {
    let hangup = listen_for_hangup()?;
    let env = budget::attach(env::real(tokio::runtime::Handle::current()), &settings)?;
    let stop = CancellationToken::new();
    let listener = listen(&settings, settings.http_address, "--http.address")?;
    let address = listener.local_addr().context("read the listening address")?;
    let (front, web) = assemble::assemble_frontend(&settings, address, &env, &stop)?;
    banner::print(Role::QueryFrontend, &settings, address, &web, "", &env);
    stop_on_signal(&env, (stop.clone(), settings.listeners.shutdown_delay), hangup, None)?;
    systemd::ready();
    server::serve(listener, front.below_prefix(&settings.listeners, &web), web, env, stop).await;
    Ok(ExitCode::SUCCESS)
}

/// Installs the SIGHUP handler. Call it before a slow start-up, so that a config reloader's SIGHUP is queued instead of
/// killing the process.
fn listen_for_hangup() -> anyhow::Result<Signal> {
    signal(SignalKind::hangup()).context("listen for SIGHUP")
}

/// Cancels `stop` when `delay` has passed after the first SIGTERM or SIGINT. A second signal ends the process at once,
/// which is equally safe. SIGHUP reloads the rule files.
fn stop_on_signal(
    env: &Env,
    (stop, delay): (CancellationToken, Duration),
    mut hangup: Signal,
    ruler: Option<std::sync::Arc<rules::ruler::Ruler>>,
) -> anyhow::Result<()> {
    let mut terminate = signal(SignalKind::terminate()).context("listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("listen for SIGINT")?;
    let waiting = env.clone();
    let follow = async move {
        for again in [false, true] {
            loop {
                tokio::select! { _ = terminate.recv() => break, _ = interrupt.recv() => break, _ = hangup.recv() => {} }
                tracing::info!(
                    "SIGHUP reloads the rule files; limits, credentials and relabel rules reload automatically"
                );
                if let Some(ruler) = &ruler {
                    // `reload` logs its own errors.
                    let _ = ruler.reload().await;
                }
            }
            if again {
                std::process::exit(130);
            }
            tracing::info!("shutting down; a second signal exits immediately");
            systemd::stopping();
            server::connections::announce_stop();
            let (pause, stop) = (waiting.clock.sleep(delay), stop.clone());
            waiting
                .spawn
                .task("shutdown-delay", Box::pin(pause.map(move |()| stop.cancel())));
        }
    };
    env.spawn.service("signals", Box::pin(follow));
    Ok(())
}

fn check_config(role: Role, file: &std::path::Path) -> anyhow::Result<ExitCode> {
    let mut arguments = vec!["narthex".into()];
    arguments.extend((role != Role::All).then(|| role.component().into()));
    arguments.extend(["--config.file".into(), file.into()]);
    let arguments =
        arguments::parse(CommandLine::command(), arguments).map_err(|error| match error.downcast::<clap::Error>() {
            Ok(usage) => anyhow!("{}: {}", file.display(), usage.to_string().trim_end()),
            Err(error) => error,
        })?;
    let mut settings = Settings::from_arg_matches(role_matches(&arguments))?;
    settings.rules.is_separate_role = role == Role::Rule;
    if role.queries() || role == Role::Store {
        let mut warnings = Vec::new();
        start_tracing(&mut settings, &mut warnings).with_context(|| file.display().to_string())?;
        warn(&warnings);
    }
    let mut settings = effective(role, settings, &arguments);
    let env = env::real(tokio::runtime::Handle::current());
    settings.open_grpc_for_peers(role, &env);
    assemble::check(role, &settings, &env).with_context(|| file.display().to_string())?;
    banner::say(format_args!("{}: ok", file.display()));
    Ok(ExitCode::SUCCESS)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_passes_debug_assertions() {
        CommandLine::command().debug_assert();
    }

    #[test]
    fn misspelt_config_key_fails_with_a_suggestion() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("narthex.yml");
        #[expect(clippy::disallowed_methods, reason = "test input")]
        std::fs::write(&file, "data: {dri: /x}\n").unwrap();
        let error = format!("{:#}", check_config(Role::All, &file).unwrap_err());
        assert!(error.contains("data.dri") && error.contains("data.dir"), "{error}");
    }

    #[tokio::test]
    async fn check_config_applies_the_requirements_of_each_role() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("narthex.yml");
        let check = |role: Role, text: &str| {
            #[expect(clippy::disallowed_methods, reason = "test input")]
            std::fs::write(&file, text).unwrap();
            check_config(role, &file)
                .map(drop)
                .map_err(|error| format!("{error:#}"))
        };
        let _ = rustls::crypto::ring::default_provider().install_default();
        let bucket = format!(
            "objstore.config: {{type: FILESYSTEM, config: {{directory: {:?}}}}}",
            dir.path()
        );
        for (role, invalid, named, valid) in [
            (Role::Rule, "", "--query", "query: [localhost:9090]"),
            (
                Role::QueryFrontend,
                "",
                "downstream-url",
                "query-frontend.downstream-url: http://localhost:9090",
            ),
            (Role::Sidecar, "prometheus.url: ftp://localhost", "--prometheus.url", ""),
            (
                Role::Sidecar,
                &format!("{bucket}\ntsdb.path: missing"),
                "--tsdb.path",
                &format!("{bucket}\ntsdb.path: ."),
            ),
            (Role::Compact, "objstore.config: {type: tape}", "type", &bucket),
            (Role::Compact, "data.dir: missing", "no bucket", &bucket),
            (Role::Query, "selector.relabel-config: [{action: guess}]", "action", ""),
            (Role::All, "tracing.file: missing.yml", "tracing", ""),
        ] {
            let error = check(role, invalid).unwrap_err();
            assert!(error.contains(named), "{role}: {error}");
            assert_eq!(check(role, valid), Ok(()), "{role}");
        }
        assert_eq!(check(Role::All, "prometheus.url: ftp://localhost"), Ok(()));
    }

    #[test]
    fn flags_override_the_config_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("narthex.yml");
        #[expect(clippy::disallowed_methods, reason = "test input")]
        std::fs::write(
            &file,
            "query: {concurrency: 3, timeout: 5s}\nlabel: [a=b, c=d]\nweb.enable-admin-api: true\n",
        )
        .unwrap();
        let arguments = [
            "narthex",
            "--config.file",
            file.to_str().unwrap(),
            "--query.concurrency=7",
        ];
        let arguments = arguments.iter().map(OsString::from).collect();
        let arguments = settings::merge(&CommandLine::command(), arguments, &mut Vec::new()).unwrap();
        let matches = CommandLine::command()
            .args_override_self(true)
            .get_matches_from(arguments);
        let settings = CommandLine::from_arg_matches(&matches).unwrap().settings;
        assert_eq!(settings.query_concurrency, 7);
        assert_eq!(settings.query_timeout.as_secs(), 5);
        assert_eq!(settings.labels.len(), 2);
        assert!(settings.web_enable_admin_api);
    }
}
