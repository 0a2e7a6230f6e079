//! `narthex tools export`: writes raw samples from a server or a bucket to a file.
//!
//! Both sources first find the label names, which become columns, and then yield sorted series. [`copy`] decodes those
//! and passes each sample to the writer of the format.

mod progress;
mod selection;
mod output;
mod spool;
mod from_server;
mod from_bucket;
mod row;
mod table;
mod csv;
mod openmetrics;
mod parquet;
mod copy;

pub(super) use from_server::omitted_spans;

use super::{
    bucket::{Location, TempDir},
    server::{Credentials, server},
};
use crate::settings::time_bound;
use anyhow::{Context, anyhow, ensure};
use clap::{Args, ValueEnum};
use model::{
    env::Env,
    error::{ErrorKind, Fault},
    matcher::Matcher,
    tenant::{DEFAULT_TENANT, Tenant},
    time::{Moment, TimeRange, Timestamp},
};
use output::Output;
use row::RowWriter;
use selection::{Selected, Selection};
use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};
use storage::gateway::TimeBound;
use tokio::signal::unix::{SignalKind, signal};

/// The start of an export without `--start`. It leaves room for arithmetic.
const EARLIEST: Timestamp = i64::MIN / 4;

const BUCKET_LOCATION_FLAGS: [&str; 3] = ["objstore.config", "objstore.config-file", "data.dir"];
const SERVER_FLAGS: [&str; 7] = [
    "token",
    "token-file",
    "tls.ca",
    "tls.cert",
    "tls.key",
    "dedup",
    "no-dedup",
];

/// Flags of `export`.
#[derive(Debug, Args)]
pub(crate) struct Export {
    /// Series selector, such as up{job="node"} (repeatable)
    #[arg(long = "match", value_name = "SELECTOR", required = true)]
    selectors: Vec<String>,
    /// Earliest time, inclusive: RFC 3339, Unix seconds, or relative such as -30d. Default: the oldest sample
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    start: Option<TimeBound>,
    /// Latest time, inclusive. Default: now
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    end: Option<TimeBound>,
    /// File format
    #[arg(long, value_enum, ignore_case = true)]
    format: Format,
    /// File to create or replace, or - for standard output
    #[arg(short, long, value_name = "FILE")]
    output: PathBuf,
    /// Leave out this kind of data, instead of failing if it cannot be exported (repeatable)
    #[arg(long, value_enum, value_name = "KIND", value_delimiter = ',')]
    omit: Vec<Omit>,
    /// Keep stale markers as rows; Parquet only
    #[arg(long)]
    stale_markers: bool,
    /// Tenant to read. Default: that of the credentials, or the default tenant
    #[arg(long, value_name = "TENANT", value_parser = Tenant::new)]
    tenant: Option<Tenant>,
    /// HTTP address of a process that serves queries: HOST:PORT or a URL, optionally with user:password@. Without it, a
    /// bucket is read
    #[arg(long, value_name = "URL", value_parser = server)]
    server: Option<String>,
    /// Have the server merge the replicas of HA pairs, instead of exporting each
    #[arg(long)]
    dedup: bool,
    /// Export each replica of an HA pair, which is the default
    #[arg(long, conflicts_with = "dedup")]
    no_dedup: bool,
    #[command(flatten)]
    bucket: Location,
    /// Tenant of the bucket's blocks that have no tenant_id label
    #[arg(long = "tenant.default", env = "NARTHEX_TENANT_DEFAULT", value_name = "TENANT", default_value = DEFAULT_TENANT)]
    default_tenant: String,
    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Format {
    Csv,
    Parquet,
    Openmetrics,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Omit {
    /// Times whose raw samples have expired
    Downsampled,
    /// Native histograms, which OpenMetrics cannot hold
    Histograms,
    /// Times after the last block of a bucket
    Recent,
}

impl Export {
    /// Runs the export. `given` lists the flags that are set.
    pub(crate) async fn run(self, env: &Env, given: &[String]) -> anyhow::Result<ExitCode> {
        self.check_flags(given)?;
        let selection = self.selection(env.clock.now())?;
        let output = Output::create(env, &self.output)?;
        // A write to a pipe can block, so signals keep their default action unless there is a file to remove.
        let has_file = output.directory().is_some();
        let done = tokio::select! {
            biased;
            signal = stop_signal(), if has_file => signal.and(Err(anyhow!("interrupted"))),
            done = Box::pin(self.export(env, &selection, output)) => done,
        };
        let is_downsampled = |cause: &(dyn std::error::Error + 'static)| {
            let fault = (cause.downcast_ref::<Fault>()).or(cause.downcast_ref().map(model::select::SelectError::fault));
            fault.is_some_and(|fault| fault.kind == ErrorKind::OnlyDownsampled)
        };
        done.map_err(|error| match error.chain().any(is_downsampled) {
            true => {
                anyhow!("{error:#}; give a later --start, or --omit=downsampled to export the remaining raw samples")
            }
            false => error,
        })?;
        Ok(ExitCode::SUCCESS)
    }

    fn check_flags(&self, given: &[String]) -> anyhow::Result<()> {
        ensure!(
            !self.stale_markers || self.format == Format::Parquet,
            "--stale-markers needs --format=parquet: in text, a stale marker would become an ordinary NaN"
        );
        let is_location = |flag: &str| BUCKET_LOCATION_FLAGS.contains(&flag);
        ensure!(
            self.server.is_some() || given.iter().any(|flag| is_location(flag)),
            "name the source with --server, --objstore.config-file or --data.dir"
        );
        // These are not errors, because the environment or a settings file may set them for other commands.
        for flag in given {
            match self.server {
                Some(_) if is_location(flag) || flag == "tenant.default" => {
                    tracing::warn!("--{flag} has no effect with --server")
                }
                None if SERVER_FLAGS.contains(&flag.as_str()) => {
                    tracing::warn!("--{flag} has no effect without --server")
                }
                _ => {}
            }
        }
        Ok(())
    }

    fn selection(&self, now: Timestamp) -> anyhow::Result<Selection> {
        let start = self.start.map_or(EARLIEST, |start| start.at(now));
        let end = self.end.map_or(now, |end| end.at(now));
        ensure!(
            start <= end,
            "the start, {}, is after the end, {}",
            Moment(start),
            Moment(end)
        );
        Ok(Selection {
            selectors: selectors(&self.selectors)?,
            range: TimeRange::new(start, end),
            tenant: self.tenant.clone(),
            required_until: (self.end.or(self.start))
                .filter(|_| !self.omit.contains(&Omit::Recent))
                .map(|bound| bound.at(now)),
            requires_raw: !self.omit.contains(&Omit::Downsampled),
        })
    }

    async fn export(&self, env: &Env, selection: &Selection, mut output: Output) -> anyhow::Result<()> {
        let cache = TempDir::new(env);
        let Selected {
            series,
            names,
            progress,
        } = match &self.server {
            Some(url) => {
                let dir = output.directory().map_or_else(std::env::temp_dir, Path::to_owned);
                let server = from_server::Server::new(url, &self.credentials, self.dedup)?;
                server.select(env, selection, &dir).await?
            }
            None => {
                let default_tenant = Tenant::new(&self.default_tenant).context("--tenant.default")?;
                from_bucket::select(env, self.bucket.open(env)?, default_tenant, selection, &cache.path).await?
            }
        };
        let mut writer: Box<dyn RowWriter> = match self.format {
            Format::Csv => Box::new(csv::Writer::new(&mut output, table::Columns::new(names))?),
            Format::Parquet => Box::new(parquet::Writer::new(&mut output, table::Columns::new(names))?),
            Format::Openmetrics => Box::new(openmetrics::Writer::new(&mut output)),
        };
        let filter = copy::Filter {
            range: selection.range,
            stale_markers: self.stale_markers,
            histograms: !self.omit.contains(&Omit::Histograms),
        };
        let counts = copy::copy(series, &filter, &mut *writer, progress).await?;
        writer.finish()?;
        output.commit()?;
        counts.report(self.format);
        Ok(())
    }
}

/// Parses the values of `--match`.
pub(super) fn selectors(texts: &[String]) -> anyhow::Result<Vec<Vec<Matcher>>> {
    let parse = |text: &String| {
        let matchers = promql::parse::parse_selector(text).map_err(|error| anyhow!("--match {text}: {error}"))?;
        ensure!(
            !matchers.iter().all(Matcher::matches_empty),
            "--match {text} needs a matcher that does not match the empty string; {{__name__!=\"\"}} selects all"
        );
        Ok(matchers)
    };
    texts.iter().map(parse).collect()
}

/// Parses `--start` and `--end`. A plain number is a Unix time, as in the HTTP API.
pub(super) fn time(text: &str) -> Result<TimeBound, String> {
    match text.parse::<f64>() {
        Ok(seconds) if seconds.abs() < 1e11 => Ok(TimeBound::At((seconds * 1000.0).round() as Timestamp)),
        Ok(_) => Err("a Unix time must be in seconds".to_owned()),
        Err(_) => time_bound(text),
    }
}

pub(super) async fn stop_signal() -> anyhow::Result<()> {
    let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
    tokio::select! {
        _ = interrupt.recv() => Ok(()),
        _ = terminate.recv() => Ok(()),
    }
}
