//! `narthex tools migrate`: copies history from a running store through the write API, and compares both sides.
//!
//! Both steps go through time in windows, oldest first. A window is downloaded into a temporary file, so that memory
//! does not grow with the history, and a slow side does not make the other's response time out.

mod endpoint;
mod spool;
mod json_lines;
mod download;
mod reader;
mod windows;
mod compare;
mod checkpoint;
mod requests;
mod copy;
mod verify;

use super::{
    exit_code,
    export::{selectors, time},
    server::{Credentials, SourceCredentials, server},
};
use crate::{ops::banner::say, settings::duration};
use anyhow::{Context as _, Result, ensure};
use checkpoint::Checkpoint;
use clap::Args;
use download::{Api, Selection};
use endpoint::Endpoint;
use model::{
    env::Env,
    tenant::Tenant,
    time::{Moment, TimeRange},
};
use reader::Reader;
use reqwest::Url;
use std::{path::PathBuf, process::ExitCode, time::Duration};
use storage::gateway::TimeBound;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(10 * 60);

/// How long a sample usually takes at most to reach both stores.
const IN_TRANSIT_MS: i64 = 60_000;

/// Flags of `migrate`.
#[derive(Debug, Args)]
pub(crate) struct Migrate {
    /// URL of Prometheus, Mimir, Cortex, VictoriaMetrics or Narthex, as in a Grafana data source, optionally with
    /// user:password@
    #[arg(long, env = "NARTHEX_FROM", hide_env_values = true, value_name = "URL", value_parser = server)]
    from: String,
    /// HTTP address of a process that serves queries: HOST:PORT or a URL, optionally with user:password@
    #[arg(long, value_name = "URL", value_parser = server)]
    server: String,
    /// HTTP address of a process that accepts writes, whose data --server reads. Default: --server
    #[arg(long, value_name = "URL", value_parser = server, conflicts_with = "verify_only")]
    write_server: Option<String>,
    /// Series selector (repeatable)
    #[arg(long = "match", value_name = "SELECTOR", default_value = reader::ALL_SERIES)]
    selectors: Vec<String>,
    /// Earliest time, inclusive: RFC 3339, Unix seconds, or relative such as -30d. Default: the source's oldest sample
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    start: Option<TimeBound>,
    /// Latest time, inclusive. Default: a minute ago, which leaves out samples that are still on their way
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    end: Option<TimeBound>,
    /// Tenant to copy, optionally under another name (repeatable). Default: on each side, that of the credentials or
    /// the default tenant
    #[arg(long, value_name = "ID[=NEW]", value_parser = tenant)]
    tenant: Vec<(String, Tenant)>,
    /// Read the source and count its samples, but write nothing
    #[arg(long, conflicts_with_all = ["verify_only", "no_verify", "ignore_label", "ignore_extra"])]
    dry_run: bool,
    /// Only compare both sides
    #[arg(long, conflicts_with_all = ["no_verify", "concurrency"])]
    verify_only: bool,
    /// Only copy
    #[arg(long, conflicts_with_all = ["ignore_label", "ignore_extra"])]
    no_verify: bool,
    /// Compare Narthex's series without this label, which the source does not store (repeatable)
    #[arg(long, value_name = "NAME")]
    ignore_label: Vec<String>,
    /// Do not count what only Narthex has as a difference, because it has other senders
    #[arg(long)]
    ignore_extra: bool,
    /// Write requests that are sent at the same time
    #[arg(long, value_name = "COUNT", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=8))]
    concurrency: u8,
    /// How long to repeat a request while a server is unavailable or overloaded
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    retry_for: Duration,
    /// Directory for the checkpoint, from which the same command resumes
    #[arg(long, value_name = "DIR", default_value = ".")]
    checkpoint_dir: PathBuf,
    #[command(flatten)]
    credentials: Credentials,
    #[command(flatten)]
    from_credentials: SourceCredentials,
}

fn tenant(text: &str) -> Result<(String, Tenant)> {
    let (old, new) = text.split_once('=').unwrap_or((text, text));
    ensure!(!old.is_empty(), "the tenant has no name");
    Ok((old.to_owned(), Tenant::new(new)?))
}

/// Returns the URL without its password, and the identity of the credentials. Together they decide whose data a request
/// reaches.
fn identity(url: &str, credentials: &Credentials) -> (String, String) {
    let without_password = Url::parse(url)
        .ok()
        .and_then(|mut url| url.set_password(None).ok().map(|()| url.into()));
    (without_password.unwrap_or_default(), credentials.identity())
}

impl Migrate {
    /// Migrates each tenant. The exit code is 1 if samples were rejected, the sides differ or nothing was found.
    pub(crate) async fn run(self, env: &Env) -> Result<ExitCode> {
        let mut tenants = Vec::from_iter((self.tenant.iter()).map(|(old, new)| Some((old.as_str(), new.as_str()))));
        tenants.extend(tenants.is_empty().then_some(None));
        let (mut checkpoints, mut is_success) = (Vec::new(), true);
        for names in tenants {
            if let Some((old, new)) = names {
                say(format_args!("tenant {old} to {new}:"));
            }
            // The credentials are part of the checkpoint's identity, because they may select the tenant.
            let from = identity(&self.from, &self.from_credentials.beside(&self.credentials));
            let to = identity(self.write_server.as_ref().unwrap_or(&self.server), &self.credentials);
            let task = format!("{:?}", (from, to, names, &self.selectors, self.start, self.end));
            let dir = Some(&*self.checkpoint_dir).filter(|_| !self.dry_run && !self.verify_only);
            let mut checkpoint = Checkpoint::open(env, dir, &task);
            is_success &= Box::pin(self.migrate(env, names, &mut checkpoint)).await?;
            checkpoints.push(checkpoint);
        }
        checkpoints.into_iter().for_each(Checkpoint::remove);
        Ok(exit_code(is_success))
    }

    async fn migrate(&self, env: &Env, names: Option<(&str, &str)>, checkpoint: &mut Checkpoint<'_>) -> Result<bool> {
        let (old, new) = names.unzip();
        ensure!(
            old != new || !self.is_one_server(),
            "--from and --server name the same data"
        );
        let endpoint = |url: &str, credentials: &Credentials, tenant| {
            let client = credentials.client(url, REQUEST_TIMEOUT)?;
            anyhow::Ok(Endpoint::new(env, client, url, tenant, self.retry_for))
        };
        let from = self.from.trim_end_matches("/api/v1/read");
        let from = endpoint(from, &self.from_credentials.beside(&self.credentials), old).context("--from")?;
        let mut selection = Selection {
            selectors: selectors(&self.selectors)?,
            texts: self.selectors.clone(),
            ..Selection::default()
        };
        let source = Reader::detect(from, selection.clone()).await?;
        ensure!(
            source.api == Api::RemoteRead || self.tenant.len() <= 1,
            "{} does not take a tenant in a header, so each --tenant would get the same data",
            source.api.name()
        );
        selection.ignored_labels.clone_from(&self.ignore_label);
        let target = Reader::new(endpoint(&self.server, &self.credentials, new)?, selection);
        let writes = endpoint(
            self.write_server.as_ref().unwrap_or(&self.server),
            &self.credentials,
            new,
        )?;
        if !self.verify_only {
            copy::check(&writes).await?;
        }
        if !self.no_verify {
            target.check().await?;
        }
        let Some(range) = self.range(env, &source, checkpoint).await? else {
            say("the source has no samples; check --from, --tenant, --match and --end");
            return Ok(false);
        };
        say(format_args!(
            "reading {} from {} to {}",
            source.api.name(),
            Moment(range.min),
            Moment(range.max)
        ));
        let mut is_success = source.report_omissions(range, self.end.is_none()).await;
        if !self.verify_only {
            let writes = (!self.dry_run).then_some((&writes, self.concurrency.into()));
            is_success &= copy::copy(&source, writes, range, checkpoint).await?;
        }
        if !self.no_verify && !self.dry_run {
            is_success &= verify::verify((&source, &target), range, self.ignore_extra).await?;
        }
        Ok(is_success)
    }

    /// Whether both sides have the same address, path and credentials.
    fn is_one_server(&self) -> bool {
        let (Ok(from), Ok(to)) = (Url::parse(&self.from), Url::parse(&self.server)) else {
            return false;
        };
        // Different names may be virtual hosts of one proxy, except on this machine.
        let is_local = |url: &Url| matches!(url.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
        (from.host() == to.host() || (is_local(&from) && is_local(&to)))
            && (from.port(), from.path(), from.username()) == (to.port(), to.path(), to.username())
            && self.from_credentials.beside(&self.credentials).identity() == self.credentials.identity()
    }

    /// Returns the time range, which a resumed run keeps. `None` if the source has no samples.
    async fn range(
        &self,
        env: &Env,
        source: &Reader<'_>,
        checkpoint: &mut Checkpoint<'_>,
    ) -> Result<Option<TimeRange>> {
        if let Some((start, end)) = checkpoint.state.range {
            return Ok(Some(TimeRange::new(start, end)));
        }
        let now = env.clock.now();
        let end = self.end.map_or(now - IN_TRANSIT_MS, |end| end.at(now));
        ensure!(
            end <= now + download::DAY_MS,
            "the end, {}, is over a day in the future",
            Moment(end)
        );
        let start = match self.start {
            Some(start) => Some(start.at(now)),
            None => {
                (source.oldest(end).await).context("find the source's oldest sample, which --start would replace")?
            }
        };
        let Some(start) = start else { return Ok(None) };
        ensure!(
            start <= end,
            "the start, {}, is after the end, {}",
            Moment(start),
            Moment(end)
        );
        checkpoint.state.range = Some((start, end));
        Ok(Some(TimeRange::new(start, end)))
    }
}
