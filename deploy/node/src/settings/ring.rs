//! Translates the `--cluster.*` and `--ring.*` settings for the ring.

use super::Settings;
use membership::{RingSettings, ToRingSettings};

pub use membership::{Membership, deletion, member::http};

impl ToRingSettings for Settings {
    fn to_ring_settings(&self) -> RingSettings {
        RingSettings {
            data_dir: self.data_dir.clone(),
            ring_file: self.ring_file.clone(),
            ring_algorithm: self.ring_algorithm.clone(),
            cluster_join: self.cluster_join.clone(),
            cluster_advertise: self.cluster_advertise.clone(),
            cluster_replication_factor: self.cluster_replication_factor,
            cluster_zone: self.cluster_zone.clone(),
            cluster_weight: self.cluster_weight,
            store_sync_interval: self.store_sync_interval,
            web_enable_admin_api: self.web_enable_admin_api,
            has_bucket: self.objstore_config.is_some() || self.objstore_config_file.is_some(),
        }
    }
}
