//! Translates the settings of the process into those of its components.

mod reads;
mod writes;

pub(super) use reads::{gateway, querier, read_quota, samples_together_max, server_querier, shown};
pub(super) use writes::{ingest, receiver};

use crate::settings::Settings;

/// Whether a feature was switched on by Prometheus's name of it.
fn enabled(settings: &Settings, feature: &str) -> bool {
    settings.enable_feature.iter().any(|name| name == feature)
}
