//! The `--pushgateway.*` flags.

use super::values::{duration, positive_duration};
use std::{path::Path, time::Duration};

/// Groups of the Pushgateway API.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Pushgateway")]
pub struct PushgatewaySettings {
    /// How often the samples of pushed groups are written again; keep it below the query lookback of 5m
    #[arg(long = "pushgateway.interval", env = "NARTHEX_PUSHGATEWAY_INTERVAL", value_name = "DURATION", value_parser = positive_duration, default_value = "15s")]
    pub pushgateway_interval: Duration,

    /// Delete a group this long after its last push; 0s = never
    #[arg(long = "pushgateway.expiry", env = "NARTHEX_PUSHGATEWAY_EXPIRY", value_name = "DURATION", value_parser = duration, default_value = "0s")]
    pub pushgateway_expiry: Duration,

    /// Groups that a tenant may have; 0 = no limit
    #[arg(
        long = "pushgateway.tenant-groups-max",
        env = "NARTHEX_PUSHGATEWAY_TENANT_GROUPS_MAX",
        value_name = "N",
        default_value_t = 10_000
    )]
    pub pushgateway_tenant_groups_max: usize,

    /// Memory that a tenant's groups may take, in bytes; 0 = 1/64 of --memory.limit, at most 256 MiB
    #[arg(
        long = "pushgateway.tenant-bytes-max",
        env = "NARTHEX_PUSHGATEWAY_TENANT_BYTES_MAX",
        value_name = "BYTES",
        default_value_t = 0
    )]
    pub pushgateway_tenant_bytes_max: usize,
}

impl PushgatewaySettings {
    pub(crate) fn with_data_dir(&self, data_dir: &Path) -> receiver::pushgateway::Settings {
        receiver::pushgateway::Settings {
            dir: data_dir.join("pushgateway"),
            interval: self.pushgateway_interval,
            expiry: self.pushgateway_expiry,
            tenant_groups_max: self.pushgateway_tenant_groups_max,
            tenant_bytes_max: self.pushgateway_tenant_bytes_max,
        }
    }
}
