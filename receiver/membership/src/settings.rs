//! The settings that concern the ring.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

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
    /// `--cluster.replication-factor`
    pub cluster_replication_factor: Option<u32>,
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

impl RingSettings {
    /// The replication factor of a ring that this node founds, or that its ring file defines.
    pub fn replication_factor(&self) -> u32 {
        let has_three = self.ring_file.is_none() && BTreeSet::from_iter(&self.cluster_join).len() >= 3;
        self.cluster_replication_factor.unwrap_or(if has_three { 3 } else { 1 })
    }
}
