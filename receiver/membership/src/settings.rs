//! The settings that concern the ring.

use std::{path::PathBuf, time::Duration};

/// The values of the flags that concern the ring.
#[derive(Debug, Clone)]
pub struct RingSettings {
    /// `--data.dir`
    pub data_dir: PathBuf,
    /// `--ring.file`
    pub ring_file: Option<PathBuf>,
    /// `--ring.algorithm`
    pub ring_algorithm: String,
    /// `--cluster.join`
    pub cluster_join: Vec<String>,
    /// `--cluster.advertise`
    pub cluster_advertise: Option<String>,
    /// The value of `--cluster.replication-factor`.
    pub cluster_replication_factor: u32,
    /// `--cluster.zone`
    pub cluster_zone: String,
    /// `--cluster.weight`
    pub cluster_weight: u32,
    /// The value of `--store.sync-interval`.
    pub store_sync_interval: Duration,
    /// Whether a bucket is configured; otherwise the embedded one is used.
    pub has_bucket: bool,
}

/// Settings that translate to [`RingSettings`], directly or behind a pointer such as `Arc`.
pub trait ToRingSettings {
    /// Returns a copy of the ring-related settings.
    fn to_ring_settings(&self) -> RingSettings;

    /// Returns the values of `--query.replica-label`.
    fn replica_labels(&self) -> Vec<String> {
        Vec::new()
    }
}

impl<P: std::ops::Deref<Target: ToRingSettings>> ToRingSettings for P {
    fn to_ring_settings(&self) -> RingSettings {
        (**self).to_ring_settings()
    }

    fn replica_labels(&self) -> Vec<String> {
        (**self).replica_labels()
    }
}
