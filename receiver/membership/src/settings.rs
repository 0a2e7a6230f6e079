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
    /// The values of `--query.replica-label`.
    pub replica_labels: Vec<String>,
}
