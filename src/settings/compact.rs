//! Settings of the compactor and of retention.

use super::values::{duration, positive_duration};
use anyhow::Context;
use clap::{Args, ValueEnum};
use config::{Error, Node, reload};
use model::{env::Env, external::is_hidden, tenant::Tenant};
use std::{path::PathBuf, time::Duration};
use storage::{
    block::BlockFormat,
    compact::{Periods, Retention, SeriesRule},
};

/// Flags of the compactor.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Compaction and retention")]
pub struct CompactSettings {
    /// Run the compactor in this process; by default on the embedded bucket, and on one that this installation founded
    #[arg(long = "compact.enable", env = "NARTHEX_COMPACT_ENABLE", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    pub compact_enable: Option<bool>,

    /// A file whose content only this installation has, such as its TLS certificate. Nodes record its hash in a bucket
    /// that they own, and an explicit compactor stands down in a bucket that has another owner
    #[arg(
        long = "compact.identity-file",
        env = "NARTHEX_COMPACT_IDENTITY_FILE",
        value_name = "FILE"
    )]
    pub(crate) compact_identity_file: Option<PathBuf>,

    /// Format of the blocks whose 2-day range is over; with columnar, existing blocks are converted too.
    /// Default: columnar in a bucket that Narthex founded and Thanos does not use, otherwise thanos
    #[arg(
        long = "compact.block-format",
        env = "NARTHEX_COMPACT_BLOCK_FORMAT",
        value_name = "FORMAT",
        value_enum
    )]
    pub(super) compact_block_format: Option<Format>,

    /// With thanos, a new data directory does not make its embedded bucket columnar
    #[arg(
        long = "data.initial-block-format",
        env = "NARTHEX_DATA_INITIAL_BLOCK_FORMAT",
        value_name = "FORMAT",
        value_enum,
        hide = true
    )]
    pub(crate) data_initial_block_format: Option<Format>,

    /// Bytes per day that running compactors read to verify stored blocks; 0 turns that off
    #[arg(long = "compact.scrub-bytes", env = "NARTHEX_COMPACT_SCRUB_BYTES", value_name = "BYTES", default_value = "4GiB", value_parser = config::parse_bytes)]
    pub(super) compact_scrub_bytes: u64,

    /// Verify a block again after this long
    #[arg(long = "compact.scrub-interval", env = "NARTHEX_COMPACT_SCRUB_INTERVAL", value_name = "DURATION", default_value = "7d", value_parser = positive_duration)]
    pub(super) compact_scrub_interval: Duration,

    /// Most series in one shard of a columnar block; default: 131072
    #[arg(long = "compact.shard-series", env = "NARTHEX_COMPACT_SHARD_SERIES", value_name = "N", value_parser = clap::value_parser!(u32).range(1000..))]
    pub(super) compact_shard_series: Option<u32>,

    /// Most jobs that the compactor runs at once, as far as disk space and memory allow; default: one per core
    #[arg(long = "compact.jobs", env = "NARTHEX_COMPACT_JOBS", value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(super) compact_jobs: Option<u16>,

    /// Pause between two passes of the compactor
    #[arg(long = "wait-interval", env = "NARTHEX_WAIT_INTERVAL", value_name = "DURATION", default_value = "5m", value_parser = positive_duration)]
    pub wait_interval: Duration,

    /// Leave a new block alone for this long, so that its other copies can arrive
    #[arg(long = "consistency-delay", env = "NARTHEX_CONSISTENCY_DELAY", value_name = "DURATION", default_value = "30m", value_parser = duration)]
    pub consistency_delay: Duration,

    /// Keep a block this long after marking it for deletion, so that readers can switch to its successor
    #[arg(long = "delete-delay", env = "NARTHEX_DELETE_DELAY", value_name = "DURATION", default_value = "48h", value_parser = duration)]
    pub delete_delay: Duration,

    /// Do not write the 5m and 1h resolutions
    #[arg(long = "downsampling.disable", env = "NARTHEX_DOWNSAMPLING_DISABLE", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub downsampling_disable: bool,

    /// Drop the samples of HA replicas that differ in this label where queries do not read them (repeatable). This cannot be undone
    #[arg(long = "deduplication.replica-label", env = "NARTHEX_DEDUPLICATION_REPLICA_LABEL", value_name = "NAME", value_delimiter = ',', value_parser = replica_label)]
    pub deduplication_replica_labels: Vec<String>,

    /// How the samples of HA replicas are merged; default: gaps
    #[arg(
        long = "deduplication.func",
        env = "NARTHEX_DEDUPLICATION_FUNC",
        value_name = "NAME",
        value_enum
    )]
    pub(super) deduplication_func: Option<ReplicaFunc>,

    /// Look for the replica labels only among external labels, and keep series labels of those names
    #[arg(long = "deduplication.external-only", env = "NARTHEX_DEDUPLICATION_EXTERNAL_ONLY", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(super) deduplication_external_only: bool,

    /// Keep samples this long at every resolution, such as 90d; 0s keeps them forever
    #[arg(long = "retention", env = "NARTHEX_RETENTION", value_name = "DURATION", default_value = "0s", value_parser = period)]
    pub retention: Duration,

    /// Retention of raw samples; default: --retention
    #[arg(long = "retention.resolution-raw", env = "NARTHEX_RETENTION_RESOLUTION_RAW", value_name = "DURATION", value_parser = period)]
    pub retention_raw: Option<Duration>,

    /// Retention of the 5m resolution; default: --retention
    #[arg(long = "retention.resolution-5m", env = "NARTHEX_RETENTION_RESOLUTION_5M", value_name = "DURATION", value_parser = period)]
    pub retention_5m: Option<Duration>,

    /// Retention of the 1h resolution; default: --retention
    #[arg(long = "retention.resolution-1h", env = "NARTHEX_RETENTION_RESOLUTION_1H", value_name = "DURATION", value_parser = period)]
    pub retention_1h: Option<Duration>,

    /// Expire the oldest blocks of the embedded bucket while all together are larger than this, such as 80GiB; 0 for no limit
    #[arg(long = "retention.size", env = "NARTHEX_RETENTION_SIZE", value_name = "BYTES", default_value = "0", value_parser = size)]
    pub(super) retention_size: u64,

    /// Retention of exemplars; 0s keeps them as long as the samples of any resolution
    #[arg(long = "retention.exemplars", env = "NARTHEX_RETENTION_EXEMPLARS", value_name = "DURATION", default_value = "0s", value_parser = period)]
    pub retention_exemplars: Duration,

    /// YAML file with retention per tenant and per series selector
    #[arg(
        long = "retention.config-file",
        env = "NARTHEX_RETENTION_CONFIG_FILE",
        value_name = "FILE",
        conflicts_with = "retention_config"
    )]
    pub retention_config_file: Option<PathBuf>,

    /// The same YAML inline
    #[arg(
        long = "retention.config",
        env = "NARTHEX_RETENTION_CONFIG",
        value_name = "YAML",
        allow_hyphen_values = true
    )]
    pub retention_config: Option<String>,
}

/// The block formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum Format {
    /// An index and chunks, which Thanos and Prometheus read
    Thanos,
    /// Several times smaller, but only Narthex 0.3 and later reads it
    Columnar,
}

/// Warns, once per process, that blocks written in `format` can be missing from Thanos's results.
pub(crate) fn warn_of_thanos_readers(format: BlockFormat) {
    static WARNED: std::sync::Once = std::sync::Once::new();
    if format != BlockFormat::Thanos {
        WARNED.call_once(|| tracing::warn!("writing columnar blocks: stop any Thanos store gateway on this bucket, because a running one omits them without a warning"));
    }
}

impl From<Format> for BlockFormat {
    fn from(format: Format) -> Self {
        match format {
            Format::Thanos => Self::Thanos,
            Format::Columnar => Self::Columnar,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum ReplicaFunc {
    /// Keep the labels, and of the other replicas only what fills the gaps of the first
    Gaps,
    /// Remove the labels, and merge by Thanos's penalty algorithm
    Penalty,
    /// Remove the labels, and keep every timestamp once, as Thanos does by default
    Chain,
}

/// Whether `flag` is one of [`CompactSettings`].
pub(crate) fn is_compactor_flag(flag: &str) -> bool {
    let prefixes = ["compact.", "retention", "downsampling.", "deduplication."];
    prefixes.iter().any(|prefix| flag.starts_with(prefix))
        || ["wait-interval", "consistency-delay", "delete-delay"].contains(&flag)
}

/// Parses a retention period and requires a unit: a bare number would mean seconds, so `--retention 90` would delete
/// nearly everything.
fn period(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(number) if number != 0.0 => Err(format!("a retention period needs a unit, such as {text}d")),
        _ => match text
            .strip_suffix('m')
            .and_then(|count| count.parse::<u32>().ok())
            .map(u64::from)
        {
            Some(count @ 1..=240) => Err(format!(
                "m means minutes: write {}d for {count} months, or {}s for {count} minutes",
                count * 30,
                count * 60
            )),
            _ => duration(text),
        },
    }
}

/// Parses a retention by size, and refuses one that probably lacks its unit.
fn size(text: &str) -> Result<u64, String> {
    match config::parse_bytes(text).map_err(|error| error.to_string())? {
        1..0x10_0000 => Err("the least retention by size is 1MiB; give a unit, as in 80GiB".to_owned()),
        bytes => Ok(bytes),
    }
}

/// A policy in a few words. Different policies have different descriptions.
pub(crate) fn describe_retention(retention: &Retention) -> String {
    let shown = |period: Duration| match period.is_zero() {
        true => "forever".to_owned(),
        false => promql::format::duration(period.as_millis() as i64),
    };
    let list = |periods: &Periods| [periods.raw, periods.five_minutes, periods.one_hour].map(shown);
    let mut text = match list(&retention.default) {
        [raw, five, hour] if raw == five && raw == hour => raw,
        [raw, five, hour] => format!("{raw} raw, {five} at 5m, {hour} at 1h"),
    };
    if retention.bytes_max > 0 {
        text += &format!(", at most {:.2} GiB", retention.bytes_max as f64 / f64::from(1 << 30));
    }
    if !retention.exemplars.is_zero() {
        text += &format!(", exemplars {}", shown(retention.exemplars));
    }
    let tenants = retention
        .tenants
        .iter()
        .map(|(id, periods)| format!("{id} {:?}", list(periods)));
    let exemplars = retention.tenant_exemplars.iter().map(|rule| format!("{rule:?}"));
    let series = retention
        .series
        .iter()
        .map(|rule| format!("{:?}", (&rule.tenant, rule.period, rule.fingerprint())));
    let mut rules = Vec::from_iter(tenants.chain(exemplars).chain(series));
    rules.sort();
    if !rules.is_empty() {
        text += &format!(
            ", with overrides (checksum {:08x})",
            crc32c::crc32c(rules.concat().as_bytes())
        );
    }
    text
}

fn replica_label(name: &str) -> Result<String, String> {
    match name {
        "" | "__name__" | model::external::TENANT_LABEL => Err(format!("{name:?} cannot be a replica label")),
        name => Ok(name.to_owned()),
    }
}

impl CompactSettings {
    /// The retention policy of the flags and the rules.
    pub(crate) fn retention(&self, env: &Env) -> anyhow::Result<Retention> {
        let mut retention = Retention {
            default: Periods {
                raw: self.retention_raw.unwrap_or(self.retention),
                five_minutes: self.retention_5m.unwrap_or(self.retention),
                one_hour: self.retention_1h.unwrap_or(self.retention),
            },
            ..Default::default()
        };
        (retention.exemplars, retention.bytes_max) = (self.retention_exemplars, self.retention_size);
        let (text, flag) = match (&self.retention_config, &self.retention_config_file) {
            (Some(text), _) => (text.clone(), "--retention.config"),
            (None, Some(path)) => (reload::read(env, path)?, "--retention.config-file"),
            (None, None) => return Ok(retention),
        };
        add_rules(&mut retention, &text).context(flag)?;
        Ok(retention)
    }
}

impl CompactSettings {
    /// Gives `--deduplication.replica-label` the meaning that it has in Thanos.
    pub(crate) fn deduplicate_as_thanos(&mut self) {
        if !self.deduplication_replica_labels.is_empty() {
            self.deduplication_func.get_or_insert(ReplicaFunc::Chain);
            self.deduplication_external_only = true;
        }
    }
}

fn add_rules(retention: &mut Retention, text: &str) -> Result<(), Error> {
    let root = Node::parse(text)?;
    root.check_keys(&["tenants", "series"])?;
    for (id, rule) in root.get("tenants").entries()? {
        rule.check_keys(&["retention", "raw", "5m", "1h", "exemplars"])?;
        if let Some(period) = optional_period(&rule.get("exemplars"))? {
            retention.tenant_exemplars.insert(tenant(id)?, period);
        }
        let all = optional_period(&rule.get("retention"))?;
        let period = |key, default| Ok::<_, Error>(optional_period(&rule.get(key))?.or(all).unwrap_or(default));
        let periods = Periods {
            raw: period("raw", retention.default.raw)?,
            five_minutes: period("5m", retention.default.five_minutes)?,
            one_hour: period("1h", retention.default.one_hour)?,
        };
        retention.tenants.insert(tenant(id)?, periods);
    }
    for rule in root.get("series").items()? {
        let series = series_rule(rule)?;
        let limits = match &series.tenant {
            Some(tenant) => vec![retention.periods(tenant)],
            None => retention.tenants.values().copied().chain([retention.default]).collect(),
        };
        let is_shorter = |limit: &Periods| limit.longest().is_none_or(|longest| series.period < longest);
        if !limits.iter().any(is_shorter) {
            return Err(rule.error(
                "a series rule can only shorten retention; raise the general retention and add a rule for the other series",
            ));
        }
        retention.series.push(series);
    }
    Ok(())
}

fn series_rule(rule: &Node) -> Result<SeriesRule, Error> {
    rule.check_keys(&["selector", "tenant", "retention"])?;
    let (selector, id) = (rule.get("selector"), rule.get("tenant"));
    let period = optional_period(&rule.get("retention"))?.filter(|period| !period.is_zero());
    let Some(period) = period.filter(|_| !selector.is_blank()) else {
        return Err(rule.error("a series rule needs a selector and a retention above 0s"));
    };
    let matchers = promql::parse::parse_selector(selector.text()?).map_err(|error| selector.error(error))?;
    if matchers.is_empty() {
        return Err(selector.error("the selector matches every series; set the tenant's retention instead"));
    }
    if let Some(hidden) = matchers.iter().find(|matcher| is_hidden(&matcher.name)) {
        return Err(selector.error(format_args!(
            "selectors do not see the block label {}, so this rule would not match the intended series; \
             name a tenant with the key `tenant`, or under `tenants`",
            hidden.name
        )));
    }
    Ok(SeriesRule {
        tenant: (!id.is_blank()).then(|| tenant(&id)).transpose()?,
        selector: matchers,
        period,
    })
}

fn tenant(id: &Node) -> Result<String, Error> {
    let tenant = Tenant::new(id.text()?).map_err(|error| id.error(error))?;
    Ok(tenant.as_str().to_owned())
}

fn optional_period(node: &Node) -> Result<Option<Duration>, Error> {
    let parse = || period(node.text()?).map_err(|message| node.error(message));
    (!node.is_blank()).then(parse).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn days(days: u64) -> Duration {
        Duration::from_secs(days * 86_400)
    }

    fn parse(text: &str) -> Result<Retention, String> {
        let mut retention = Retention {
            default: Periods {
                raw: days(30),
                five_minutes: days(90),
                one_hour: days(90),
            },
            ..Default::default()
        };
        add_rules(&mut retention, text).map_err(|error| error.to_string())?;
        Ok(retention)
    }

    #[test]
    fn tenant_retention_falls_back_to_the_default_for_unset_periods() {
        let text = "tenants: {a: {raw: 7d}, b: {retention: 10d, 1h: 0}}\n\
                    series: [{selector: '{__name__!~\"slo_.*\"}', tenant: b, retention: 1y}]";
        let retention = parse(text).unwrap();
        let periods = |tenant| retention.periods(tenant);
        assert_eq!((periods("a").raw, periods("a").one_hour), (days(7), days(90)));
        assert_eq!((periods("b").five_minutes, periods("b").longest()), (days(10), None));
        assert_eq!(periods("c"), retention.default);
        assert_eq!(retention.series[0].period, days(365));
    }

    #[test]
    fn retention_in_minutes_alone_is_refused() {
        let error = parse("tenants: {a: {1h: 6m}}").unwrap_err();
        assert!(format!("{error:#}").contains("180d"), "{error:#}");
        for (text, seconds) in [("0m", 0), ("360s", 360), ("1h30m", 5400)] {
            assert_eq!(period(text), Ok(Duration::from_secs(seconds)));
        }
    }

    #[test]
    fn dangerous_or_ineffective_retention_rules_are_rejected() {
        for (text, message) in [
            ("tenants: {a: {raw: 90}}", "needs a unit"),
            ("tenants: {a: {row: 7d}}", "unknown key \"row\""),
            ("series: [{retention: 7d}]", "needs a selector"),
            ("series: [{selector: up}]", "needs a selector"),
            ("series: [{selector: '{}', retention: 7d}]", "every series"),
            ("series: [{selector: up, retention: 1y}]", "can only shorten"),
            (
                "series: [{selector: '{tenant_id!=\"gold\"}', retention: 7d}]",
                "block label tenant_id",
            ),
            (
                "series: [{selector: 'up{replica=\"\"}', retention: 7d}]",
                "block label replica",
            ),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(message), "{text}: {error}");
        }
    }
}
