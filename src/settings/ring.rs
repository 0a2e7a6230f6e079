//! Translates the `--cluster.*` and `--ring.*` settings for the ring.

use super::Settings;
use membership::RingSettings;
use std::net::SocketAddr;

pub use membership::{Membership, member::http};

/// Settings for Cap'n Proto replication with Thanos receivers.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Cluster")]
pub struct CapnprotoSettings {
    /// Accept Cap'n Proto replication from Thanos receivers on this address, without TLS or authentication; default: port
    /// 19391 with --cluster.capnproto-peers or on a Thanos command line without TLS or credentials, otherwise off
    #[arg(long = "cluster.capnproto-address", env = "NARTHEX_CLUSTER_CAPNPROTO_ADDRESS", value_name = "HOST:PORT", value_parser = super::listening, help_heading = "Thanos compatibility")]
    pub cluster_capnproto_address: Option<SocketAddr>,

    /// The ring file was written for Cap'n Proto: dial this node's gRPC port in place of a Cap'n Proto port, and without
    /// client TLS settings use unverified TLS where a peer offers it
    #[arg(long = "cluster.capnproto-peers", env = "NARTHEX_CLUSTER_CAPNPROTO_PEERS", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Thanos compatibility")]
    pub cluster_capnproto_peers: bool,
}

/// Thanos's default port for Cap'n Proto replication.
pub(crate) const CAPNPROTO_PORT: u16 = 19391;

impl Settings {
    /// The settings that concern the ring.
    pub(crate) fn ring(&self) -> RingSettings {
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
            has_bucket: self.has_bucket(),
            replica_labels: self.named_replica_labels(),
        }
    }
}
