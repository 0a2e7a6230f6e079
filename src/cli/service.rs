//! Repeats a bucket tool, as Thanos does with `replicate` and `downsample`.

use super::{listen::listen_as_go, stop_on_signal, thanos::Service};
use crate::{
    ops::metrics::tool_runs::ToolRuns,
    server::{self, Front, auth::Web},
    tools::bucket_tool::BucketTool,
};
use anyhow::Context as _;
use axum::{Router, routing::get};
use clap::{ArgMatches, FromArgMatches as _};
use model::env::Env;
use std::{process::ExitCode, time::Duration};
use tokio_util::sync::CancellationToken;

/// Runs the tool that `matches` name until SIGTERM or SIGINT. An error of the first run ends the process.
pub(super) async fn run(matches: &ArgMatches, service: &Service, env: &Env) -> anyhow::Result<ExitCode> {
    let (listener, stop) = (
        listen_as_go(service.address, "--http-address")?,
        CancellationToken::new(),
    );
    stop_on_signal(env, (stop.clone(), Duration::ZERO), super::listen_for_hangup()?, None)?;
    super::systemd::ready();
    let bucket = matches
        .subcommand_matches("tools")
        .and_then(|tools| tools.subcommand_matches("bucket"));
    let bucket = bucket.context("only a bucket tool can be repeated")?;
    let runs = ToolRuns::new(bucket.subcommand_name().unwrap_or_default(), env);
    let router = Router::new()
        .route("/metrics", runs.route())
        .route("/-/healthy", get("Narthex is healthy.\n"))
        .route("/-/ready", get("Narthex is ready.\n"));
    let repeat = async {
        let mut is_first = true;
        loop {
            let started = env.clock.monotonic();
            let outcome = BucketTool::from_arg_matches(bucket)?.run(env).await;
            runs.count(&outcome, env.clock.monotonic().saturating_sub(started));
            match outcome {
                Err(error) if is_first => return Err(error),
                Err(error) => tracing::error!("{error:#}; retrying in {:?}", service.interval),
                Ok(_) => is_first = false,
            }
            env.clock.sleep(service.interval).await;
        }
    };
    tokio::select! {
        () = server::serve(listener, Front { router, writes: None }, Web::open(), env.clone(), stop) => Ok(ExitCode::SUCCESS),
        outcome = repeat => outcome,
    }
}
