//! Translates the `--cluster.*` and `--ring.*` settings for the ring.

use super::Settings;
use membership::RingSettings;

pub use membership::{Membership, deletion, member::http};

impl From<&Settings> for RingSettings {
    fn from(settings: &Settings) -> Self {
        Self {
            data_dir: settings.data_dir.clone(),
            ring_file: settings.ring_file.clone(),
            ring_algorithm: settings.ring_algorithm.clone(),
            cluster_join: settings.cluster_join.clone(),
            cluster_advertise: settings.cluster_advertise.clone(),
            cluster_replication_factor: settings.cluster_replication_factor,
            cluster_zone: settings.cluster_zone.clone(),
            cluster_weight: settings.cluster_weight,
            store_sync_interval: settings.store_sync_interval,
            web_enable_admin_api: settings.web_enable_admin_api,
            has_bucket: settings.objstore_config.is_some() || settings.objstore_config_file.is_some(),
        }
    }
}
