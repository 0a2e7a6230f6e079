//! `narthex tools usage`: ranks what could be saved, and prints the configuration for it.

mod queries;
mod files;

use super::server::{Credentials, call, server};
use crate::ops::banner::say;
use anyhow::{Context as _, ensure};
use clap::Args;
use indicatif::HumanBytes;
use serde::Deserialize;
use std::{collections::BTreeMap, fmt::Write as _, path::PathBuf, process::ExitCode, time::Duration};

const TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// Flags of `usage`.
#[derive(Debug, Args)]
pub(crate) struct Usage {
    /// HTTP address of a process that serves queries: HOST:PORT or a URL, optionally with user:password@
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:10902", value_parser = server)]
    server: String,

    /// The tenant; default: that of the credential, or the server's default
    #[arg(long, value_name = "ID", value_parser = model::tenant::Tenant::new)]
    tenant: Option<model::tenant::Tenant>,

    /// Report on all tenants, which also finds the drop rules that are safe in --write.relabel-config-file
    #[arg(long, conflicts_with = "tenant")]
    all_tenants: bool,

    /// Rule files or PrometheusRule objects whose metrics must stay: files, directories or globs (repeatable)
    #[arg(long, value_name = "PATH", num_args = 1..)]
    rules: Vec<PathBuf>,

    /// Grafana dashboards in JSON or ConfigMaps whose metrics must stay: files, directories or globs (repeatable)
    #[arg(long, value_name = "PATH", num_args = 1..)]
    dashboards: Vec<PathBuf>,

    /// PromQL expression whose metrics must stay (repeatable)
    #[arg(long, value_name = "EXPRESSION")]
    protect: Vec<String>,

    /// Report only on the metrics that match this regular expression
    #[arg(long, value_name = "REGEX")]
    metric: Option<String>,

    /// Disregard reads, and gaps in their record, that are older than this; default: no read, and gaps after 7d
    #[arg(long, value_name = "DURATION")]
    unused_for: Option<String>,

    /// Give no advice until a metric's reads have been recorded for this long; default: --unused-for, or 7d
    #[arg(long, value_name = "DURATION")]
    min_observed: Option<String>,

    /// Label by which costs are split; default: the server's --usage.cost-label
    #[arg(long, value_name = "LABEL")]
    by: Option<String>,

    /// Show only the largest savings; 0 = all
    #[arg(long, value_name = "N", default_value_t = 0)]
    limit: usize,

    /// Print the server's report as JSON
    #[arg(long)]
    json: bool,

    #[command(flatten)]
    credentials: Credentials,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Report {
    since: i64,
    total: Cost,
    unused: Cost,
    teams: Vec<Team>,
    advice_withheld: Vec<String>,
    advice: Vec<Advice>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Cost {
    series: u64,
    samples_per_second: f64,
    bytes_per_day: u64,
}

#[derive(Deserialize)]
struct Team {
    tenant: String,
    team: String,
    #[serde(flatten)]
    cost: Cost,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Advice {
    tenant: String,
    metric: String,
    action: String,
    reason: String,
    tenant_label: Option<String>,
    saved_series: u64,
    saved_bytes_per_day: u64,
    configuration: Vec<Configuration>,
}

#[derive(Deserialize)]
struct Configuration {
    kind: String,
    target: String,
    yaml: String,
}

impl Usage {
    /// Prints the report. Fails if the server withholds its advice.
    pub(crate) async fn run(self) -> anyhow::Result<ExitCode> {
        let selectors = Vec::from_iter(files::selectors(&self.rules, &self.dashboards)?);
        // A request has a limited number of parameters.
        let protected = Vec::from_iter(selectors.chunks(16).map(|chunk| chunk.join(" or ")));
        let limit = Some(self.limit.to_string());
        let options = [
            ("metric", &self.metric),
            ("unused_for", &self.unused_for),
            ("min_observed", &self.min_observed),
            ("by", &self.by),
            ("limit", &limit),
        ];
        let mut form = Vec::from_iter(
            options
                .into_iter()
                .filter_map(|(name, value)| Some((name, value.as_ref()?))),
        );
        form.extend(protected.iter().chain(&self.protect).map(|text| ("protect[]", text)));
        let route = if self.all_tenants {
            "cluster/usage"
        } else {
            "usage/metrics"
        };
        let url = format!("{}/api/v1/{route}", self.server);
        let mut request = self.credentials.client(&self.server, TIMEOUT)?.post(&url).form(&form);
        if let Some(tenant) = &self.tenant {
            request = request.header("X-Scope-OrgID", tenant.as_str());
        }
        let response = call(request, &url).await?;
        let report = Report::deserialize(&response["data"]).context("the response is not a usage report")?;
        match self.json {
            true => say(format_args!("{:#}", response["data"])),
            false => say(report.text()?.trim_end()),
        }
        ensure!(
            report.advice_withheld.is_empty(),
            "no advice:\n  {}",
            report.advice_withheld.join("\n  ")
        );
        for warning in response["warnings"].as_array().into_iter().flatten() {
            eprintln!("warning: {}", warning.as_str().unwrap_or_default());
        }
        if self.dashboards.is_empty() && !report.advice.is_empty() {
            eprintln!(
                "warning: without --dashboards, the metrics of dashboards that nobody has opened count as unused"
            );
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Report {
    fn text(&self) -> anyhow::Result<String> {
        let since = jiff::Timestamp::from_second(self.since / 1000)?;
        let mut text = format!("Reads are known since {since}.\n\n    SERIES   SAMPLES/S    BYTES/DAY\n");
        let teams = self
            .teams
            .iter()
            .map(|team| (format!("tenant {}, team {:?}", team.tenant, team.team), &team.cost));
        for (name, cost) in [("total".to_owned(), &self.total), ("unused".to_owned(), &self.unused)]
            .into_iter()
            .chain(teams)
        {
            let bytes = HumanBytes(cost.bytes_per_day).to_string();
            writeln!(
                text,
                "{:>10} {:>11.1} {bytes:>12}  {name}",
                cost.series, cost.samples_per_second
            )?;
        }
        if !self.advice.is_empty() {
            text += "\nSavings:\nACTIVE SERIES  STORED BYTES/DAY  ACTION     METRIC (TENANT)\n";
        } else if self.advice_withheld.is_empty() {
            text += "\nThere is no advice.\n";
        }
        let mut files: BTreeMap<&str, String> = BTreeMap::new();
        for advice in &self.advice {
            let (bytes, metric) = (
                HumanBytes(advice.saved_bytes_per_day).to_string(),
                advice.metric.escape_debug(),
            );
            writeln!(
                text,
                "{:>13} {bytes:>17}  {:<9}  {metric} ({})",
                if advice.action == "drop" {
                    advice.saved_series
                } else {
                    0
                },
                advice.action,
                advice.tenant
            )?;
            for part in advice.configuration.iter().filter(|part| part.kind != "relabel") {
                // The first line is the key of a list, which a file has only once.
                let (key, items) = part.yaml.split_once('\n').unwrap_or_default();
                let file = files.entry(&part.target).or_insert_with(|| format!("{key}\n"));
                write!(file, "  # {}\n{items}", advice.reason)?;
            }
        }
        let mut drops: BTreeMap<_, Vec<&str>> = BTreeMap::new();
        for advice in self.advice.iter().filter(|advice| advice.action == "drop") {
            for part in &advice.configuration {
                let scope = advice.tenant_label.as_deref().map(|label| (label, &*advice.tenant));
                drops.entry((&*part.target, scope)).or_default().push(&advice.metric);
            }
        }
        files.extend(
            drops
                .into_iter()
                .map(|((target, scope), metrics)| (target, drop_rules(metrics, scope))),
        );
        for (target, yaml) in files {
            write!(text, "\n# Add to {target}:\n{yaml}")?;
        }
        Ok(text)
    }
}

/// Relabel rules that drop `metrics`. Many metrics share rules, because a list of rules is bounded and each rule is
/// applied to every series.
fn drop_rules(mut metrics: Vec<&str>, scope: Option<(&str, &str)>) -> String {
    const RULES_MAX: usize = 50;
    metrics.sort_unstable();
    metrics.dedup();
    let rule = |metrics| querier::usage::drop_rule(metrics, scope);
    metrics.chunks(metrics.len().div_ceil(RULES_MAX)).map(rule).collect()
}
