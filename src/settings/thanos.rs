//! Settings that make a process behave like the Thanos component that it replaces.

use super::values::{duration, label};
use clap::Args;
use std::time::Duration;

/// Returns whether `flag` is `--compat.thanos`, which applies to every command translated from Thanos.
pub(crate) fn is_compat_flag(flag: &str) -> bool {
    flag == "compat.thanos"
}

/// Returns whether a `--compat.*` flag applies to `command`, or `None` for `--compat.thanos` and all other flags.
pub(crate) fn is_for(command: &str, flag: &str) -> Option<bool> {
    Some(match flag.strip_prefix("compat.")? {
        "thanos" => return None,
        "alert-template" | "only-prometheus-params" => command == "rule",
        "lookup-range" => matches!(command, "query" | "query-frontend"),
        _ => command == "query",
    })
}

/// Flags of a Thanos command line.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Thanos compatibility")]
pub struct ThanosSettings {
    /// Show and store labels and tenants as the Thanos component of this name does. On by default if the command line
    /// has a flag that only Thanos knows
    #[arg(long = "compat.thanos", env = "NARTHEX_COMPAT_THANOS", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub is_thanos: bool,

    /// With --compat.thanos, a query that names no tenant reads only --tenant.default, and no query reads series
    /// without the label tenant_id
    #[arg(long = "compat.enforce-tenancy", env = "NARTHEX_COMPAT_ENFORCE_TENANCY", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub enforces_tenancy: bool,

    /// Label that a querier announces (repeatable); a selector that contradicts it matches nothing. Series do not get it
    #[arg(long = "compat.selector-label", env = "NARTHEX_COMPAT_SELECTOR_LABEL", value_name = "NAME=VALUE", value_parser = label, value_delimiter = ',')]
    pub selector_labels: Vec<(String, String)>,

    /// With distributed, a query without replica labels deduplicates by those of the queriers that it reads
    #[arg(long = "compat.query-mode", env = "NARTHEX_COMPAT_QUERY_MODE", value_name = "MODE", default_value = "local", value_parser = ["local", "distributed"])]
    pub(crate) query_mode: String,

    /// Declare that a Thanos querier in distributed mode above this one has this one's lookback and reads only Narthex
    /// queriers, no two with the same external labels. Otherwise its results have a warning
    #[arg(long = "compat.disjoint-sites", env = "NARTHEX_COMPAT_DISJOINT_SITES", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(crate) has_disjoint_sites: bool,

    /// With --compat.thanos, a range query without a step gets 250 steps of at least this length
    #[arg(long = "compat.default-step", env = "NARTHEX_COMPAT_DEFAULT_STEP", value_name = "DURATION", default_value = "1s", value_parser = duration)]
    pub default_step: Duration,

    /// How far back a label or series lookup without a start reaches; 0s covers all data, or 1h with the feature
    /// `metadata-default-time-range`
    #[arg(long = "compat.lookup-range", env = "NARTHEX_COMPAT_LOOKUP_RANGE", value_name = "DURATION", default_value = "0s", value_parser = duration)]
    pub lookup_range: Duration,

    /// With --compat.thanos, the link of an alert below --alert.query-url, as a Go template; `{{.Expr}}` is its expression
    #[arg(
        long = "compat.alert-template",
        env = "NARTHEX_COMPAT_ALERT_TEMPLATE",
        value_name = "PATH",
        default_value = "/graph?g0.expr={{.Expr}}&g0.tab=1"
    )]
    pub alert_template: String,

    /// Send only the parameters of Prometheus's API to --query, for servers that reject others
    #[arg(long = "compat.only-prometheus-params", env = "NARTHEX_COMPAT_ONLY_PROMETHEUS_PARAMS", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(crate) only_prometheus_params: bool,
}
