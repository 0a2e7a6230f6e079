//! Translates the settings of the process into those of its components.

mod reads;
mod writes;

pub(super) use reads::{gateway, querier, read_quota, samples_together_max, shown};
pub(super) use writes::{ingest, receiver};

use crate::settings::Settings;
use formats::text::prometheus::Created;

/// Whether queries use start timestamps. Rates over stored deltas are wrong without them.
pub(super) fn uses_starts(settings: &Settings) -> bool {
    enabled(settings, "use-start-timestamps") || enabled(settings, "otlp-native-delta-ingestion")
}

/// Whether the start timestamps of writes are stored.
pub(super) fn stores_starts(settings: &Settings) -> bool {
    uses_starts(settings) || enabled(settings, "st-storage")
}

/// Whether ingestion adds a sample with the value zero at each start timestamp.
pub(super) fn adds_zeros(settings: &Settings) -> bool {
    enabled(settings, "created-timestamp-zero-ingestion")
}

/// Returns how OpenMetrics `_created` lines are stored.
pub(super) fn created_series(settings: &Settings) -> Created {
    let is_replaced = adds_zeros(settings) || enabled(settings, "st-storage");
    match (is_replaced, uses_starts(settings)) {
        (true, _) => Created::Start,
        (false, true) => Created::SampleAndStart,
        (false, false) => Created::Sample,
    }
}

/// Returns whether `--enable-feature` names `feature`.
pub(super) fn enabled(settings: &Settings, feature: &str) -> bool {
    settings.enable_feature.iter().any(|name| name == feature)
}
