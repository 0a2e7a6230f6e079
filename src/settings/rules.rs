//! The flags of the ruler, with the names that Thanos uses.

use super::values::{duration, positive_duration};
use clap::Args;
use config::Secret;
use std::{path::PathBuf, time::Duration};

/// The default of `--rule-query-offset`. It is well above the 5 s for which Prometheus holds back a batch.
pub(crate) const QUERY_OFFSET_DEFAULT: &str = "30s";

/// Whether the flag `name` belongs to the ruler.
pub(crate) fn is_rule_flag(name: &str) -> bool {
    let prefixes = [
        "rule",
        "eval-interval",
        "resend-delay",
        "for-",
        "restore-ignored-label",
        "alert",
        "remote-write.config",
        "query.config",
    ];
    name == "query" || prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Settings of the ruler.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Rules")]
pub struct RuleSettings {
    /// Prometheus rule file of the default tenant, or a glob (repeatable); reloaded on change
    #[arg(
        long = "rule-file",
        env = "NARTHEX_RULE_FILE",
        value_name = "GLOB",
        value_delimiter = ','
    )]
    pub rule_files: Vec<PathBuf>,

    /// Directory with one subdirectory of *.yml and *.yaml rule files per tenant; reloaded on change
    #[arg(long = "rule.tenant-dir", env = "NARTHEX_RULE_TENANT_DIR", value_name = "DIR")]
    pub rule_tenant_dir: Option<PathBuf>,

    /// Serve the Mimir-compatible rules API, and evaluate the rules that it stores in the bucket
    #[arg(long = "rule.enable-api", env = "NARTHEX_RULE_ENABLE_API", num_args = 0..=1, default_value_t = false, default_missing_value = "true")]
    pub rule_enable_api: bool,

    /// Evaluation interval of groups that state none
    #[arg(long = "eval-interval", env = "NARTHEX_EVAL_INTERVAL", value_name = "DURATION", default_value = "1m", value_parser = positive_duration)]
    pub eval_interval: Duration,

    /// Query offset of groups that state none; keep it above the delay with which samples arrive. With 0s, the default
    /// with --compat.thanos, rules also do not wait for senders after an outage
    #[arg(long = "rule-query-offset", env = "NARTHEX_RULE_QUERY_OFFSET", value_name = "DURATION", default_value = QUERY_OFFSET_DEFAULT, default_value_if("is_thanos", "true", "0s"), value_parser = duration)]
    pub rule_query_offset: Duration,

    /// Repeat missed evaluations of recording rules up to this far back; 0s disables it
    #[arg(long = "rule.catch-up", env = "NARTHEX_RULE_CATCH_UP", value_name = "DURATION", default_value = "1h", value_parser = duration)]
    pub rule_catch_up: Duration,

    /// Maximum rule groups evaluated on schedule at once, shared fairly among tenants; 0 means no limit.
    /// Catching up gets a quarter as many more
    #[arg(
        long = "rule.concurrency",
        env = "NARTHEX_RULE_CONCURRENCY",
        value_name = "COUNT",
        default_value_t = 0
    )]
    pub rule_concurrency: usize,

    /// Restore the `for` state of alerts after an outage of up to this long
    #[arg(long = "for-outage-tolerance", env = "NARTHEX_FOR_OUTAGE_TOLERANCE", value_name = "DURATION", default_value = "1h", value_parser = duration)]
    pub for_outage_tolerance: Duration,

    /// After an outage, keep a pending alert pending for at least this long, or for its `for` if that is shorter
    #[arg(long = "for-grace-period", env = "NARTHEX_FOR_GRACE_PERIOD", value_name = "DURATION", default_value = "10m", value_parser = duration)]
    pub for_grace_period: Duration,

    /// Label that the storage of rule output adds, and that is ignored when alert state is restored (repeatable)
    #[arg(
        long = "restore-ignored-label",
        env = "NARTHEX_RESTORE_IGNORED_LABEL",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub restore_ignored_labels: Vec<String>,

    /// Minimum time before an unchanged alert is sent again
    #[arg(long = "resend-delay", env = "NARTHEX_RESEND_DELAY", value_name = "DURATION", default_value = "1m", value_parser = duration)]
    pub resend_delay: Duration,

    /// Alertmanager to notify, such as http://host:9093; prefix it with dns+ or dnssrv+ to notify every address (repeatable)
    #[arg(
        long = "alertmanagers.url",
        env = "NARTHEX_ALERTMANAGERS_URL",
        value_name = "URL",
        value_delimiter = ','
    )]
    pub alertmanagers_urls: Vec<Secret>,

    /// Alertmanagers with discovery, TLS and authentication, in Thanos's YAML
    #[arg(
        long = "alertmanagers.config-file",
        env = "NARTHEX_ALERTMANAGERS_CONFIG_FILE",
        value_name = "FILE"
    )]
    pub alertmanagers_config_file: Option<PathBuf>,

    /// Timeout of a request to an Alertmanager
    #[arg(long = "alertmanagers.send-timeout", env = "NARTHEX_ALERTMANAGERS_SEND_TIMEOUT", value_name = "DURATION", default_value = "10s", value_parser = positive_duration)]
    pub alertmanagers_send_timeout: Duration,

    /// URL of the query page that alerts link to, and $externalURL in templates; default: this process's address
    #[arg(long = "alert.query-url", env = "NARTHEX_ALERT_QUERY_URL", value_name = "URL")]
    pub alert_query_url: Option<String>,

    /// Label to remove from alerts before they are sent (repeatable)
    #[arg(
        long = "alert.label-drop",
        env = "NARTHEX_ALERT_LABEL_DROP",
        value_name = "NAME",
        value_delimiter = ','
    )]
    pub alert_label_drop: Vec<String>,

    /// YAML file with Prometheus relabel_configs for alerts
    #[arg(
        long = "alert.relabel-config-file",
        env = "NARTHEX_ALERT_RELABEL_CONFIG_FILE",
        value_name = "FILE"
    )]
    pub alert_relabel_config_file: Option<PathBuf>,

    /// Evaluate rules on this Prometheus HTTP API instead of in this process: HOST:PORT or a URL, optionally prefixed
    /// with dns+ or dnssrv+ (repeatable, for failover)
    #[arg(long = "query", env = "NARTHEX_QUERY", value_name = "URL", value_delimiter = ',')]
    pub rule_query_urls: Vec<Secret>,

    /// The same with discovery, TLS and authentication, in Thanos's YAML
    #[arg(long = "query.config-file", env = "NARTHEX_QUERY_CONFIG_FILE", value_name = "FILE")]
    pub rule_query_config_file: Option<PathBuf>,

    /// YAML file with a Prometheus remote_write section; rule output is sent to each entry through a durable queue instead of
    /// being stored here
    #[arg(
        long = "remote-write.config-file",
        env = "NARTHEX_REMOTE_WRITE_CONFIG_FILE",
        value_name = "FILE"
    )]
    pub remote_write_config_file: Option<PathBuf>,

    /// Whether the process was started as `narthex rule`.
    #[arg(skip)]
    pub is_separate_role: bool,
}

impl RuleSettings {
    /// Whether any source of rules is configured.
    pub(crate) fn has_rules(&self) -> bool {
        !self.rule_files.is_empty() || self.rule_tenant_dir.is_some() || self.rule_enable_api
    }
}
