//! The flags of the sidecar, with the names that Thanos uses.

use super::values::positive_duration;
use clap::Args;
use config::Secret;
use std::{path::PathBuf, time::Duration};

/// Whether the flag `name` belongs to the sidecar alone.
pub(crate) fn is_sidecar_flag(name: &str) -> bool {
    let prefixes = [
        "prometheus.url",
        "prometheus.http-client",
        "tsdb.path",
        "shipper.",
        "reloader.",
    ];
    prefixes.iter().any(|prefix| name.starts_with(prefix))
}

/// Whether the flag `name` affects the sidecar. The other server settings are accepted with a warning.
pub(crate) fn uses(name: &str) -> bool {
    let shared = [
        "config.file",
        "http.address",
        "grpc.",
        "log.",
        "memory.limit",
        "objstore.",
        "web.config.file",
        "web.route-prefix",
        "web.external-url",
        "tenant.default",
        "store.min-time",
        "store.concurrency",
        "query.timeout",
        "help",
    ];
    is_sidecar_flag(name) || shared.iter().any(|prefix| name.starts_with(prefix))
}

/// Settings of the sidecar.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Sidecar")]
pub struct SidecarSettings {
    /// URL of the Prometheus server, with its route prefix
    #[arg(
        long = "prometheus.url",
        env = "NARTHEX_PROMETHEUS_URL",
        value_name = "URL",
        default_value = "http://localhost:9090"
    )]
    pub prometheus_url: Secret,

    /// YAML file with basic_auth, bearer_token or tls_config for requests to Prometheus
    #[arg(
        long = "prometheus.http-client-file",
        env = "NARTHEX_PROMETHEUS_HTTP_CLIENT_FILE",
        value_name = "FILE"
    )]
    pub prometheus_http_client_file: Option<PathBuf>,

    /// Prometheus's data directory, from which blocks are uploaded if a bucket is configured
    #[arg(
        long = "tsdb.path",
        env = "NARTHEX_TSDB_PATH",
        value_name = "DIR",
        default_value = "./data"
    )]
    pub tsdb_path: PathBuf,

    /// How often to look for new blocks
    #[arg(long = "shipper.interval", env = "NARTHEX_SHIPPER_INTERVAL", value_name = "DURATION", default_value = "30s", value_parser = positive_duration)]
    pub shipper_interval: Duration,

    /// Also upload blocks that Prometheus has compacted, if the bucket lacks one of their sources; false leaves gaps
    #[arg(long = "shipper.upload-compacted", env = "NARTHEX_SHIPPER_UPLOAD_COMPACTED", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set)]
    pub shipper_upload_compacted: bool,

    /// Upload although Prometheus compacts its blocks, which can put overlapping blocks into the bucket
    #[arg(long = "shipper.ignore-unequal-block-size", env = "NARTHEX_SHIPPER_IGNORE_UNEQUAL_BLOCK_SIZE", num_args = 0..=1, default_value_t = false, default_missing_value = "true")]
    pub shipper_ignore_unequal_block_size: bool,

    /// Name of the file in --tsdb.path that lists the uploaded blocks
    #[arg(
        long = "shipper.meta-file-name",
        env = "NARTHEX_SHIPPER_META_FILE_NAME",
        value_name = "NAME",
        default_value = "thanos.shipper.json"
    )]
    pub shipper_meta_file_name: String,

    /// Prometheus's configuration file; Prometheus is reloaded when it changes
    #[arg(
        long = "reloader.config-file",
        env = "NARTHEX_RELOADER_CONFIG_FILE",
        value_name = "FILE"
    )]
    pub reloader_config_file: Option<PathBuf>,

    /// Write --reloader.config-file to this file, with each $(NAME) replaced by that environment variable
    #[arg(
        long = "reloader.config-envsubst-file",
        env = "NARTHEX_RELOADER_CONFIG_ENVSUBST_FILE",
        value_name = "FILE",
        requires = "reloader_config_file"
    )]
    pub reloader_config_envsubst_file: Option<PathBuf>,

    /// Directory of rule files; Prometheus is reloaded when one changes (repeatable)
    #[arg(
        long = "reloader.rule-dir",
        env = "NARTHEX_RELOADER_RULE_DIR",
        value_name = "DIR",
        value_delimiter = ','
    )]
    pub reloader_rule_dirs: Vec<PathBuf>,
}
