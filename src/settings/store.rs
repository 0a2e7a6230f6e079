//! Settings of the store gateway.

use super::values::{duration, time_bound};
use clap::Args;
use config::parse_bytes;
use std::{path::PathBuf, time::Duration};
use storage::gateway::TimeBound;

/// The store gateway's block selection, caches and limits.
#[derive(Debug, Clone, Args)]
pub struct StoreSettings {
    /// Serve only blocks with samples at or after this time: RFC 3339, or a span before now such as -30d
    #[arg(long = "store.min-time", env = "NARTHEX_STORE_MIN_TIME", value_name = "TIME", value_parser = time_bound, allow_hyphen_values = true, help_heading = "Store gateway and StoreAPI")]
    pub store_min_time: Option<TimeBound>,

    /// Serve only blocks with samples at or before this time: RFC 3339, or a span before now such as -2h
    #[arg(long = "store.max-time", env = "NARTHEX_STORE_MAX_TIME", value_name = "TIME", value_parser = time_bound, allow_hyphen_values = true, help_heading = "Store gateway and StoreAPI")]
    pub store_max_time: Option<TimeBound>,

    /// Maintain the block index in the bucket, which records missing blocks and lets a process with an empty disk serve quickly
    #[arg(long = "store.manifest", env = "NARTHEX_STORE_MANIFEST", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Store gateway and StoreAPI")]
    pub store_manifest: bool,

    /// YAML file with relabel rules over the external labels of blocks and `__block_id`;
    /// only blocks that pass are served, so that several stores share a bucket
    #[arg(
        long = "selector.relabel-config-file",
        env = "NARTHEX_SELECTOR_RELABEL_CONFIG_FILE",
        value_name = "FILE",
        conflicts_with = "selector_relabel_config",
        help_heading = "Store gateway and StoreAPI"
    )]
    pub selector_relabel_config_file: Option<PathBuf>,

    /// The same YAML inline
    #[arg(
        long = "selector.relabel-config",
        env = "NARTHEX_SELECTOR_RELABEL_CONFIG",
        value_name = "YAML",
        allow_hyphen_values = true,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub selector_relabel_config: Option<String>,

    /// Do not serve blocks younger than this, for object stores whose listings lag behind
    #[arg(long = "store.consistency-delay", env = "NARTHEX_STORE_CONSISTENCY_DELAY", value_name = "DURATION", default_value = "0s", value_parser = duration, help_heading = "Store gateway and StoreAPI")]
    pub store_consistency_delay: Duration,

    /// Keep serving a block this long after it is marked for deletion, so that every store finds its successor. Must be
    /// shorter than the delete delay of the compactor
    #[arg(long = "store.ignore-deletion-marks-delay", env = "NARTHEX_STORE_IGNORE_DELETION_MARKS_DELAY", value_name = "DURATION", default_value = "10m", value_parser = duration, help_heading = "Store gateway and StoreAPI")]
    pub store_ignore_deletion_marks_delay: Duration,

    /// Size of the in-memory cache of block data, such as 250MB. Unless set, at most 7.5% of the memory limit
    #[arg(
        long = "store.cache-memory-bytes",
        env = "NARTHEX_STORE_CACHE_MEMORY_BYTES",
        value_name = "BYTES",
        value_parser = parse_bytes,
        default_value_t = 128 << 20,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_cache_memory_bytes: u64,

    /// Size of the disk cache of block data; 0 disables it
    #[arg(
        long = "store.cache-disk-bytes",
        env = "NARTHEX_STORE_CACHE_DISK_BYTES",
        value_name = "BYTES",
        value_parser = parse_bytes,
        default_value_t = 1 << 30,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_cache_disk_bytes: u64,

    /// Buffer for bucket reads, shared by all queries. As it fills, queries read smaller batches. Very large queries
    /// are admitted 1000 blocks at a time per 16 MiB. Unless set, it is raised to 3% of the memory limit, up to 256 MiB
    #[arg(
        long = "store.query-memory-bytes",
        env = "NARTHEX_STORE_QUERY_MEMORY_BYTES",
        value_name = "BYTES",
        value_parser = parse_bytes,
        default_value_t = 16 << 20,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_query_memory_bytes: u64,

    /// Maximum concurrent StoreAPI Series calls; ten times as many may wait, further ones are rejected
    #[arg(
        long = "store.concurrency",
        env = "NARTHEX_STORE_CONCURRENCY",
        value_name = "COUNT",
        default_value_t = 20,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_concurrency: usize,

    /// Maximum series that one query may select from the bucket
    #[arg(
        long = "store.series-max",
        env = "NARTHEX_STORE_SERIES_MAX",
        value_name = "COUNT",
        default_value_t = 5_000_000,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_series_max: usize,

    /// Maximum chunks that one query may select from the bucket
    #[arg(
        long = "store.chunks-max",
        env = "NARTHEX_STORE_CHUNKS_MAX",
        value_name = "COUNT",
        default_value_t = 100_000_000,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_chunks_max: usize,

    /// Maximum bytes of chunks that one query may read from the bucket
    #[arg(
        long = "store.query-bytes-max",
        env = "NARTHEX_STORE_QUERY_BYTES_MAX",
        value_name = "BYTES",
        value_parser = parse_bytes,
        default_value_t = 8 << 30,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_query_bytes_max: u64,
}
