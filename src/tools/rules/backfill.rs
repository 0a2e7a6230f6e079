//! `narthex tools rules backfill`: computes recording rules over history.

use super::Files;
use crate::{
    ops::banner::say,
    settings::{duration, positive_duration, rules::QUERY_OFFSET_DEFAULT},
    tools::{
        export::{stop_signal, time},
        server::{Credentials, server},
    },
};
use anyhow::{Context as _, anyhow, ensure};
use clap::Args;
use model::{
    env::Env,
    tenant::Tenant,
    time::{Moment, TimeRange, Timestamp},
};
use rules::{
    backfill::{Backfill, Progress, Server},
    group::Options,
    spec::{GroupSpec, parse_file},
};
use std::time::Duration;
use storage::gateway::TimeBound;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5 * 60);

/// The shortest time between two lines of progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);

/// Flags of `rules backfill`.
#[derive(Debug, Args)]
pub(crate) struct Flags {
    #[command(flatten)]
    files: Files,
    /// HTTP address of a process that serves queries: HOST:PORT or a URL, optionally with user:password@
    #[arg(long, value_name = "URL", value_parser = server)]
    server: String,
    /// HTTP address of a process that accepts writes, whose data --server reads. Default: --server
    #[arg(long, value_name = "URL", value_parser = server)]
    write_server: Option<String>,
    /// Earliest time, inclusive: RFC 3339, Unix seconds, or relative such as -30d
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    start: TimeBound,
    /// Latest time, inclusive. Default: now
    #[arg(long, value_name = "TIME", value_parser = time, allow_hyphen_values = true)]
    end: Option<TimeBound>,
    /// Tenant of the rules. Default: that of the credentials, or the default tenant
    #[arg(long, value_name = "TENANT", value_parser = Tenant::new)]
    tenant: Option<Tenant>,
    /// Evaluation interval of groups that state none
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = positive_duration)]
    eval_interval: Duration,
    /// Query offset of groups that state none
    #[arg(long, value_name = "DURATION", default_value = QUERY_OFFSET_DEFAULT, value_parser = duration)]
    rule_query_offset: Duration,
    /// Queries that run at the same time
    #[arg(long, value_name = "COUNT", default_value = "4", value_parser = clap::value_parser!(u8).range(1..=60))]
    concurrency: u8,
    /// How long to repeat a request while the server is unavailable or overloaded
    #[arg(long, value_name = "DURATION", default_value = "10m", value_parser = duration)]
    retry_for: Duration,
    #[command(flatten)]
    credentials: Credentials,
}

impl Flags {
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<()> {
        let (range, groups) = (self.range(env.clock.now())?, self.groups(env)?);
        let http = self.credentials.client(&self.server, REQUEST_TIMEOUT)?;
        let urls = (&*self.server, self.write_server.as_deref().unwrap_or(&self.server));
        let server = Server::new(&http, urls, self.tenant, self.retry_for, env)?;
        let options = Options {
            interval: self.eval_interval,
            query_offset: self.rule_query_offset,
            metadata: self.files.metadata(),
            ..Options::default()
        };
        let mut backfill = Backfill::plan(server, &groups, options, range, self.concurrency.into()).await?;
        let recording = backfill.rule_count();
        let alerting = groups.iter().map(GroupSpec::rule_count).sum::<usize>() - recording;
        say(format_args!(
            "backfilling {recording} recording rules from {} to {}; skipping {alerting} alerting rules",
            Moment(range.min),
            Moment(range.max)
        ));
        let outcome = tokio::select! {
            signal = stop_signal() => signal.and(Err(anyhow!("interrupted"))),
            outcome = Box::pin(fill(&mut backfill, range, env)) => outcome,
        };
        let progress = backfill.progress();
        report(progress, range);
        for (rule, (count, first)) in &progress.failures {
            tracing::error!("{rule} failed {count} times, first {first}");
        }
        for (rule, (count, last)) in &progress.skipped {
            tracing::error!(
                "{rule} was skipped {count} times, last {last}; backfill that first, as with an earlier --start"
            );
        }
        outcome.map_err(|error| anyhow!("{error:#}\nto resume, run again with --start {}", Moment(progress.next)))?;
        ensure!(
            progress.failures.is_empty() && progress.skipped.is_empty(),
            "some evaluations failed or were skipped; those that do not depend on them are stored"
        );
        if progress.written + progress.present == 0 {
            tracing::warn!("the rules returned no series; check --tenant and the time range");
        }
        Ok(())
    }

    fn range(&self, now: Timestamp) -> anyhow::Result<TimeRange> {
        let (start, end) = (self.start.at(now), self.end.map_or(now, |end| end.at(now)));
        ensure!(
            start <= end,
            "the start, {}, is after the end, {}",
            Moment(start),
            Moment(end)
        );
        ensure!(end <= now, "the end, {}, is in the future", Moment(end));
        Ok(TimeRange::new(start, end))
    }

    fn groups(&self, env: &Env) -> anyhow::Result<Vec<GroupSpec>> {
        let mut groups = Vec::new();
        for path in &self.files.files {
            let (file, text) = (path.display().to_string(), config::read(&*env.fs, path)?);
            groups.extend(parse_file(&file, &text, self.files.options().parser_options()).context(file)?);
        }
        Ok(groups)
    }
}

async fn fill(backfill: &mut Backfill, range: TimeRange, env: &Env) -> anyhow::Result<()> {
    let mut due = Duration::ZERO;
    while backfill.advance().await? {
        if env.clock.monotonic() >= due {
            report(backfill.progress(), range);
            due = env.clock.monotonic() + PROGRESS_INTERVAL;
        }
    }
    Ok(())
}

fn report(progress: &Progress, range: TimeRange) {
    say(format_args!(
        "{:3}% done, up to {}: {} samples written, {} already stored",
        100 * (progress.next - range.min) / (range.max - range.min + 1),
        Moment(progress.next.min(range.max)),
        progress.written,
        progress.present
    ));
}
