//! The `--usage.*` flags.

use super::values::positive_duration;
use clap::builder::NonEmptyStringValueParser;
use std::time::Duration;

/// The tracking of reads and costs.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Metric usage")]
pub(crate) struct UsageFlags {
    /// Record which metrics and labels are read; while any process has false, no metric is reported as unused
    #[arg(long = "usage.tracking", env = "NARTHEX_USAGE_TRACKING", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(crate) usage_tracking: bool,

    /// Label by which each tenant's series, samples and bytes are split in reports and metrics, such as team
    #[arg(long = "usage.cost-label", env = "NARTHEX_USAGE_COST_LABEL", value_name = "NAME", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) usage_cost_label: Option<String>,

    /// How often a receiver with --usage.cost-label scans its series to update those metrics
    #[arg(long = "usage.cost-interval", env = "NARTHEX_USAGE_COST_INTERVAL", value_name = "DURATION", value_parser = positive_duration, default_value = "5m", requires = "usage_cost_label")]
    pub(crate) usage_cost_interval: Duration,
}
