//! Settings of the receiver and the ingester.

use super::enabled;
use crate::settings::Settings;
use ingest::{IngestSettings, OutOfOrderWindows, SeriesLimits, SyncPolicy};
use membership::limits::LimitBook;
use model::{env::Env, external::COPY_LABEL, memory::Consumer};
use receiver::ReceiverSettings;
use std::{sync::Arc, time::Duration};

/// The fsync interval under `--wal.sync interval`, and so the most that a power loss can lose.
const SYNC_INTERVAL: Duration = Duration::from_millis(100);

pub(in crate::assemble) fn ingest(settings: &Settings, book: &Arc<LimitBook>) -> IngestSettings {
    let [windows, series, all, selectors, exemplars] = [(); 5].map(|()| book.clone());
    let exemplars_max = settings.exemplars_max;
    let mut window = OutOfOrderWindows::all(settings.write_out_of_order_window);
    if !settings.limits_lateness() {
        window = window.with_backfill();
    }
    let (replica, labels): (Vec<_>, Vec<_>) = settings
        .labels
        .iter()
        .cloned()
        .partition(|(name, _)| name == COPY_LABEL);
    IngestSettings {
        replica: replica.into_iter().next_back().map(|(_, value)| value),
        external_labels: labels,
        future_max: settings.write_future_max,
        out_of_order: window.with_tenants(move |tenant| windows.window_of(tenant)),
        series_limits: SeriesLimits::new(move |tenant| series.series_of(tenant), move || all.series_of_process())
            .with_ownership(book.clone())
            .with_partition_series(
                settings.block_partition_series.or((settings.block_format()
                    == Some(storage::block::BlockFormat::Thanos)
                    || settings.is_thanos())
                .then_some(0)),
            )
            .with_selectors(move |tenant| selectors.selector_limits_of(tenant))
            .with_exemplars(move |tenant| exemplars.exemplars_of(tenant).or(Some(exemplars_max))),
        sync: match settings.wal_sync.as_str() {
            "interval" => SyncPolicy::Interval(SYNC_INTERVAL),
            "never" => SyncPolicy::Never,
            _ => SyncPolicy::EveryWrite,
        },
        ..IngestSettings::new(&settings.data_dir)
    }
}

pub(in crate::assemble) fn receiver(settings: &Settings, env: &Env) -> ReceiverSettings {
    ReceiverSettings {
        in_flight_bytes_max: env.memory().share(Consumer::Writes),
        spellings_max: receiver::settings::spellings_max(env.memory()),
        body_bytes_max: settings.write_body_bytes_max,
        decoded_bytes_max: settings.write_body_bytes_max,
        type_and_unit_labels: enabled(settings, "type-and-unit-labels"),
        ..ReceiverSettings::default()
    }
}
