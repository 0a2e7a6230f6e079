//! The settings of a server. Each is a flag `--a.b`, a variable `NARTHEX_A_B` and a key `a: {b: …}` in `--config.file`.
//! All have defaults; docs/reference/configuration.md gives the precedence.

mod file;
mod store;
mod tenancy;
mod values;
pub(crate) mod compact;
mod otlp;
mod pushgateway;
mod traces;
mod usage;
pub(crate) mod frontend;
mod unused;
pub(crate) mod rules;
pub(crate) mod sidecar;
mod listeners;
pub(crate) mod thanos;
mod derived;
pub(crate) mod memory;
pub(crate) mod relabel;
pub mod bucket;
pub mod endpoints;
pub mod ring;

pub use compact::CompactSettings;
pub(crate) use compact::is_compactor_flag;
pub(crate) use derived::Compaction;
pub(crate) use file::merge;
pub use frontend::FrontendFlags;
pub use listeners::ListenerSettings;
pub use otlp::OtlpSettings;
pub use pushgateway::PushgatewaySettings;
pub use rules::RuleSettings;
pub use sidecar::SidecarSettings;
pub use store::StoreSettings;
pub use tenancy::TenancySettings;
pub use thanos::ThanosSettings;
pub use traces::TracingSettings;
pub(crate) use unused::{unknown_variables, unused_by_role};
pub use values::listening;
pub(crate) use values::verbatim_label;

use clap::Args;
use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    net::SocketAddr,
    path::PathBuf,
    time::Duration,
};
pub(crate) use values::{duration, label, positive_duration, time_bound};
use values::{one_of, origin, positive};

/// The values of [`Settings::enable_feature`]. They include features that Prometheus has enabled permanently but still
/// accepts, so that its command lines work unchanged.
const FEATURES: &[&str] = &[
    "promql-experimental-functions",
    "promql-delayed-name-removal",
    "promql-native-histograms-as-classic",
    "promql-unquoted-utf8-names",
    "promql-binop-fill-modifiers",
    "promql-per-step-stats",
    "type-and-unit-labels",
    "metadata-wal-records",
    "auto-recording-metadata",
    "use-start-timestamps",
    "st-storage",
    "created-timestamp-zero-ingestion",
    "search-api",
    "metadata-default-time-range",
    "otlp-deltatocumulative",
    "otlp-native-delta-ingestion",
    "promql-at-modifier",
    "promql-negative-offset",
    "promql-duration-expr",
    "promql-extended-range-selectors",
    "native-histograms",
    "ooo-native-histograms",
];

/// The default of `--query.max-samples`.
pub(crate) const QUERY_SAMPLES_MAX_DEFAULT: usize = 50_000_000;

/// The default of `--write.out-of-order-window`.
const WINDOW_DEFAULT: Duration = Duration::from_secs(2 * 60 * 60);

/// The settings of a server process.
#[derive(Clone, Args)]
pub struct Settings {
    /// YAML file with settings; each key is also a flag and a NARTHEX_… variable
    #[arg(
        long = "config.file",
        env = "NARTHEX_CONFIG_FILE",
        value_name = "FILE",
        help_heading = "General"
    )]
    pub config_file: Option<PathBuf>,

    /// Directory for the WAL, blocks, caches and, by default, the bucket
    #[arg(
        long = "data.dir",
        env = "NARTHEX_DATA_DIR",
        value_name = "DIR",
        default_value = "./data",
        help_heading = "General"
    )]
    pub data_dir: PathBuf,

    /// HTTP address for remote write, the Prometheus API and /metrics. There is no authentication without
    /// --web.config.file
    #[arg(
        long = "http.address",
        env = "NARTHEX_HTTP_ADDRESS",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:10902",
        value_parser = listening,
        help_heading = "General"
    )]
    pub http_address: SocketAddr,

    /// gRPC address for StoreAPI, traffic between ring members and health checks
    #[arg(
        long = "grpc.address",
        env = "NARTHEX_GRPC_ADDRESS",
        value_name = "HOST:PORT",
        default_value = "127.0.0.1:10901",
        value_parser = listening,
        help_heading = "General"
    )]
    pub grpc_address: SocketAddr,

    /// Default of --grpc.address, except for an all-in-one node without peers; the image sets it to :10901
    #[arg(
        long = "grpc.peer-address",
        env = "NARTHEX_GRPC_PEER_ADDRESS",
        value_name = "HOST:PORT",
        value_parser = listening,
        help_heading = "General"
    )]
    pub grpc_peer_address: Option<SocketAddr>,

    /// External label, NAME=VALUE (repeatable); queries show it on every series of this process. `replica` and
    /// `receive_replica` only tell ring members apart and are hidden; a node without `replica` generates one
    #[arg(long = "label", env = "NARTHEX_LABEL", value_name = "NAME=VALUE", value_parser = label, value_delimiter = ',', help_heading = "General")]
    pub labels: Vec<(String, String)>,

    /// Log level: error, warn, info, debug or trace, optionally per module as in `ingest=debug,info`
    #[arg(
        long = "log.level",
        env = "NARTHEX_LOG_LEVEL",
        value_name = "FILTER",
        default_value = "info",
        help_heading = "General"
    )]
    pub log_level: String,

    /// Log format
    #[arg(long = "log.format", env = "NARTHEX_LOG_FORMAT", value_name = "FORMAT", default_value = "text", value_parser = one_of(&["text", "json"]), ignore_case = true, help_heading = "General")]
    pub log_format: String,

    /// Bucket in Thanos's objstore YAML; default: type FILESYSTEM in DATA_DIR/bucket
    #[arg(
        long = "objstore.config-file",
        env = "NARTHEX_OBJSTORE_CONFIG_FILE",
        value_name = "FILE",
        conflicts_with = "objstore_config",
        help_heading = "Bucket"
    )]
    pub objstore_config_file: Option<PathBuf>,

    /// The same YAML inline
    #[arg(
        long = "objstore.config",
        env = "NARTHEX_OBJSTORE_CONFIG",
        hide_env_values = true,
        value_name = "YAML",
        allow_hyphen_values = true,
        help_heading = "Bucket"
    )]
    pub objstore_config: Option<String>,

    /// Start with a configured bucket although the embedded one has history that was not copied to it
    #[arg(long = "objstore.leave-embedded", env = "NARTHEX_OBJSTORE_LEAVE_EMBEDDED", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Bucket")]
    pub objstore_leave_embedded: bool,

    /// How often to list the bucket for new blocks
    #[arg(long = "store.sync-interval", env = "NARTHEX_STORE_SYNC_INTERVAL", value_name = "DURATION", default_value = "1m", value_parser = duration, help_heading = "Store gateway and StoreAPI")]
    pub store_sync_interval: Duration,

    /// Settings of the store gateway.
    #[command(flatten)]
    pub store: StoreSettings,

    /// When to fsync the WAL: `every-write` (before the response), `interval` (a power loss can lose 100 ms) or `never`
    /// (left to the kernel)
    #[arg(long = "wal.sync", env = "NARTHEX_WAL_SYNC", value_name = "POLICY", default_value = "every-write", value_parser = one_of(&["every-write", "interval", "never"]), ignore_case = true, help_heading = "Writing")]
    pub wal_sync: String,

    /// Maximum size of a request body, both compressed and decompressed
    #[arg(long = "write.body-bytes-max", env = "NARTHEX_WRITE_BODY_BYTES_MAX", value_name = "BYTES", default_value_t = 32 << 20, value_parser = positive, help_heading = "Writing")]
    pub write_body_bytes_max: usize,

    /// How far in the future a sample may be
    #[arg(long = "write.future-max", env = "NARTHEX_WRITE_FUTURE_MAX", value_name = "DURATION", default_value = "10m", value_parser = duration, help_heading = "Writing")]
    pub write_future_max: Duration,

    /// If set, reject samples that are more than this older than the newest of their series; 0s disables out-of-order
    /// writes. If not set, samples of any age within retention are accepted. Local blocks are kept this long, or 2h
    #[arg(long = "write.out-of-order-window", env = "NARTHEX_WRITE_OUT_OF_ORDER_WINDOW", value_name = "DURATION", default_value = "2h", hide_default_value = true, value_parser = duration, help_heading = "Writing")]
    pub write_out_of_order_window: Duration,

    /// gRPC address of a ring member to join or, for `query`, to read from (repeatable). Give all receivers the same
    /// full list: the first bootstraps the ring once the others confirm that they have none. Without it a new receiver
    /// bootstraps a ring, and a restarted one uses its stored ring
    #[arg(
        long = "cluster.join",
        env = "NARTHEX_CLUSTER_JOIN",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = "Cluster"
    )]
    pub cluster_join: Vec<String>,

    /// Copies of each series in a new ring; default: 3 if --cluster.join names three or more members, otherwise 1.
    /// Change it later with `narthex tools ring replication-factor`
    #[arg(
        long = "cluster.replication-factor",
        env = "NARTHEX_CLUSTER_REPLICATION_FACTOR",
        value_name = "COUNT",
        value_parser = clap::value_parser!(u32).range(1..=9),
        help_heading = "Cluster"
    )]
    pub cluster_replication_factor: Option<u32>,

    /// Availability zone of this node; copies of a series are spread over zones, and queries prefer the local one
    #[arg(
        long = "cluster.zone",
        env = "NARTHEX_CLUSTER_ZONE",
        value_name = "NAME",
        default_value = "",
        help_heading = "Cluster"
    )]
    pub cluster_zone: String,

    /// Relative share of the series that this node gets when it joins
    #[arg(
        long = "cluster.weight",
        env = "NARTHEX_CLUSTER_WEIGHT",
        value_name = "WEIGHT",
        default_value_t = 100,
        value_parser = clap::value_parser!(u32).range(1..=1000),
        help_heading = "Cluster"
    )]
    pub cluster_weight: u32,

    /// gRPC address at which ring members reach this process; default: --grpc.address
    #[arg(
        long = "cluster.advertise",
        env = "NARTHEX_CLUSTER_ADVERTISE",
        value_name = "HOST:PORT",
        help_heading = "Cluster"
    )]
    pub cluster_advertise: Option<String>,

    /// Static ring in Thanos's hashring format, instead of consensus; reloaded on change
    #[arg(
        long = "ring.file",
        env = "NARTHEX_RING_FILE",
        value_name = "FILE",
        conflicts_with = "cluster_join",
        help_heading = "Cluster"
    )]
    pub ring_file: Option<PathBuf>,

    /// Default algorithm for the hashrings in --ring.file
    #[arg(
        long = "ring.algorithm",
        env = "NARTHEX_RING_ALGORITHM",
        value_name = "NAME",
        default_value = "hashmod",
        value_parser = one_of(&["hashmod", "ketama"]),
        ignore_case = true,
        help_heading = "Cluster"
    )]
    pub ring_algorithm: String,

    /// Maximum concurrent queries, not counting those of rules; further ones wait in a bounded queue
    #[arg(
        long = "query.concurrency",
        env = "NARTHEX_QUERY_CONCURRENCY",
        value_name = "COUNT",
        default_value_t = 20,
        help_heading = "Querying"
    )]
    pub query_concurrency: usize,

    /// Maximum concurrent queries per tenant, and likewise lookups and remote reads; 0 = three quarters of the overall
    /// limit
    #[arg(
        long = "query.tenant-concurrency",
        env = "NARTHEX_QUERY_TENANT_CONCURRENCY",
        value_name = "COUNT",
        default_value_t = 0,
        help_heading = "Querying"
    )]
    pub query_tenant_concurrency: usize,

    /// Maximum concurrent remote reads; further ones wait in a bounded queue
    #[arg(
        long = "query.remote-read-concurrency",
        env = "NARTHEX_QUERY_REMOTE_READ_CONCURRENCY",
        value_name = "COUNT",
        default_value_t = 10,
        help_heading = "Querying"
    )]
    pub query_remote_read_concurrency: usize,

    /// Maximum samples in a remote read response that is not streamed
    #[arg(
        long = "query.remote-read-samples-max",
        env = "NARTHEX_QUERY_REMOTE_READ_SAMPLES_MAX",
        value_name = "COUNT",
        default_value_t = 50_000_000,
        help_heading = "Querying"
    )]
    pub query_remote_read_samples_max: usize,

    /// Query timeout
    #[arg(long = "query.timeout", env = "NARTHEX_QUERY_TIMEOUT", value_name = "DURATION", default_value = "2m", value_parser = positive_duration, help_heading = "Querying")]
    pub query_timeout: Duration,

    /// How far back an instant selector looks for a sample
    #[arg(long = "query.lookback-delta", env = "NARTHEX_QUERY_LOOKBACK_DELTA", value_name = "DURATION", default_value = "5m", value_parser = duration, help_heading = "Querying")]
    pub query_lookback_delta: Duration,

    /// Default step of subqueries such as `[1h:]`
    #[arg(long = "query.default-evaluation-interval", env = "NARTHEX_QUERY_DEFAULT_EVALUATION_INTERVAL", value_name = "DURATION", default_value = "1m", value_parser = positive_duration, help_heading = "Querying")]
    pub query_default_evaluation_interval: Duration,

    /// Maximum samples that one query may hold in memory
    #[arg(
        long = "query.max-samples",
        env = "NARTHEX_QUERY_MAX_SAMPLES",
        value_name = "COUNT",
        default_value_t = QUERY_SAMPLES_MAX_DEFAULT,
        help_heading = "Querying"
    )]
    pub query_max_samples: usize,

    /// Maximum samples in memory for all queries together; one tenant may use half. 0 = automatic: 25% of memory
    #[arg(
        long = "query.max-samples-together",
        env = "NARTHEX_QUERY_MAX_SAMPLES_TOGETHER",
        value_name = "COUNT",
        default_value_t = 0,
        help_heading = "Querying"
    )]
    pub query_max_samples_together: usize,

    /// Label that distinguishes the replicas of an HA pair; queries deduplicate their series (repeatable). An empty
    /// value means none; default: `prometheus_replica` and `__replica__`, or none on a Thanos command line
    #[arg(
        long = "query.replica-label",
        env = "NARTHEX_QUERY_REPLICA_LABEL",
        value_name = "NAME",
        value_delimiter = ',',
        help_heading = "Querying"
    )]
    pub query_replica_labels: Option<Vec<String>>,

    /// Deduplication algorithm: `gaps` (follow one replica and fill its gaps from the others) or `penalty` (as in
    /// Thanos)
    #[arg(long = "query.dedup", env = "NARTHEX_QUERY_DEDUP", value_name = "ALGORITHM", default_value = "gaps", value_parser = one_of(&["gaps", "penalty"]), ignore_case = true, help_heading = "Querying")]
    pub query_dedup: String,

    /// Accept PromQL functions and aggregations that Prometheus calls experimental
    #[arg(long = "query.experimental-functions", env = "NARTHEX_QUERY_EXPERIMENTAL_FUNCTIONS", num_args = 0..=1, default_value_t = false, default_missing_value = "true", help_heading = "Querying")]
    pub query_experimental_functions: bool,

    /// Features to enable, by their Prometheus names (repeatable or comma-separated). `type-and-unit-labels` also turns
    /// the metadata of writes into labels; `search-api` serves the experimental /api/v1/search/ routes; the `otlp-`
    /// features accept delta temporality
    #[arg(
        long = "enable-feature",
        env = "NARTHEX_ENABLE_FEATURE",
        value_name = "NAME",
        value_delimiter = ',',
        value_parser = one_of(FEATURES),
        ignore_case = true,
        help_heading = "Querying"
    )]
    pub enable_feature: Vec<String>,

    /// Return an incomplete result with a warning instead of failing; the `partial_response` parameter overrides it. By
    /// default only lists of rules, alerts and targets and lookups without a start do, and everything on a Thanos command line
    #[arg(long = "query.partial-response", env = "NARTHEX_QUERY_PARTIAL_RESPONSE", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Querying")]
    pub query_partial_response: Option<bool>,

    /// StoreAPI endpoint to query: HOST:PORT, dns+HOST:PORT (all its addresses) or dnssrv+NAME (repeatable)
    #[arg(
        long = "endpoint",
        env = "NARTHEX_ENDPOINT",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = "Endpoints"
    )]
    pub endpoints: Vec<String>,

    /// YAML or JSON file of endpoints: a list of addresses, or of `targets` as in Prometheus's file discovery. Reloaded
    /// on change; the name may be a pattern such as *.json (repeatable)
    #[arg(
        long = "endpoint.file",
        env = "NARTHEX_ENDPOINT_FILE",
        value_name = "FILE",
        value_delimiter = ',',
        help_heading = "Endpoints"
    )]
    pub endpoint_files: Vec<PathBuf>,

    /// How often to resolve endpoints and refresh their labels and time ranges
    #[arg(long = "endpoint.interval", env = "NARTHEX_ENDPOINT_INTERVAL", value_name = "DURATION", default_value = "5s", value_parser = duration, help_heading = "Endpoints")]
    pub endpoint_interval: Duration,

    /// Timeout for a call to an endpoint, or for one batch of its response
    #[arg(long = "endpoint.timeout", env = "NARTHEX_ENDPOINT_TIMEOUT", value_name = "DURATION", default_value = "30s", value_parser = duration, help_heading = "Endpoints")]
    pub endpoint_timeout: Duration,

    /// Use TLS to connect to endpoints
    #[arg(long = "endpoint.tls", env = "NARTHEX_ENDPOINT_TLS", num_args = 0..=1, default_value_t = false, default_missing_value = "true", help_heading = "Endpoints")]
    pub endpoint_tls: bool,

    /// PEM file with the CA certificates of endpoints; default: the system's
    #[arg(
        long = "endpoint.tls-ca",
        env = "NARTHEX_ENDPOINT_TLS_CA",
        value_name = "FILE",
        help_heading = "Endpoints"
    )]
    pub endpoint_tls_ca: Option<PathBuf>,

    /// PEM file with the client certificate for endpoints
    #[arg(
        long = "endpoint.tls-cert",
        env = "NARTHEX_ENDPOINT_TLS_CERT",
        value_name = "FILE",
        requires = "endpoint_tls_key",
        help_heading = "Endpoints"
    )]
    pub endpoint_tls_cert: Option<PathBuf>,

    /// PEM file with the private key of that certificate
    #[arg(
        long = "endpoint.tls-key",
        env = "NARTHEX_ENDPOINT_TLS_KEY",
        value_name = "FILE",
        requires = "endpoint_tls_cert",
        help_heading = "Endpoints"
    )]
    pub endpoint_tls_key: Option<PathBuf>,

    /// Server name to expect in the certificates of endpoints; default: the endpoint's host
    #[arg(
        long = "endpoint.tls-server-name",
        env = "NARTHEX_ENDPOINT_TLS_SERVER_NAME",
        value_name = "NAME",
        help_heading = "Endpoints"
    )]
    pub endpoint_tls_server_name: Option<String>,

    /// Allowed CORS origins, as an anchored regular expression; none by default
    #[arg(
        long = "web.cors.origin",
        env = "NARTHEX_WEB_CORS_ORIGIN",
        value_name = "REGEX",
        value_parser = origin,
        help_heading = "Security"
    )]
    pub web_cors_origin: Option<String>,

    /// Enable POST /api/v1/admin/cut and /api/v1/admin/tsdb/{delete_series,cancel_deletion,clean_tombstones,snapshot}
    #[arg(long = "web.enable-admin-api", env = "NARTHEX_WEB_ENABLE_ADMIN_API", num_args = 0..=1, default_value_t = false, default_missing_value = "true", help_heading = "Security")]
    pub web_enable_admin_api: bool,

    /// Settings for authentication, tenants and limits.
    #[command(flatten)]
    pub tenancy: TenancySettings,

    /// Add the label tenant_id to series returned to a Thanos querier, so that they merge with those of Thanos receivers
    /// and store gateways; by default only while the ring has a Thanos receiver
    #[arg(long = "store.show-tenant-label", env = "NARTHEX_STORE_SHOW_TENANT_LABEL", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Store gateway and StoreAPI")]
    pub store_show_tenant_label: Option<bool>,

    /// Show a Thanos querier that asks as the default tenant the series of all tenants, each with the label tenant_id
    #[arg(long = "store.all-tenants", env = "NARTHEX_STORE_ALL_TENANTS", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Store gateway and StoreAPI")]
    pub store_all_tenants: bool,

    /// Size of the disk cache of index headers; the least recently used are removed
    #[arg(
        long = "store.header-disk-bytes",
        env = "NARTHEX_STORE_HEADER_DISK_BYTES",
        value_name = "BYTES",
        value_parser = config::parse_bytes,
        default_value_t = 10 << 30,
        help_heading = "Store gateway and StoreAPI"
    )]
    pub store_header_disk_bytes: u64,

    /// Treat range queries without max_source_resolution as `auto`: prefer data downsampled to a fifth of the step
    #[arg(long = "query.auto-downsampling", env = "NARTHEX_QUERY_AUTO_DOWNSAMPLING", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Querying")]
    pub query_auto_downsampling: bool,

    /// OTLP ingestion.
    #[command(flatten)]
    pub otlp: OtlpSettings,

    /// Divide reads among Narthex processes, so that each block is read once and each series is sent once or aggregated
    /// where it is stored; with false, every endpoint sends all it has
    #[arg(long = "query.distributed", env = "NARTHEX_QUERY_DISTRIBUTED", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Querying")]
    pub query_distributed: bool,

    /// After missed writes, copy the samples that this member lacks from the other members' heads, so that queries can
    /// read one copy of each series again
    #[arg(long = "cluster.fill-holes", env = "NARTHEX_CLUSTER_FILL_HOLES", value_name = "BOOL", num_args = 0..=1, default_value_t = true, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Cluster")]
    pub cluster_fill_holes: bool,

    /// Revision of this member's deployment. After a restart it is not ready while a member is down and a ready one has
    /// another revision, which pauses a rollout
    #[arg(
        long = "cluster.revision",
        env = "NARTHEX_CLUSTER_REVISION",
        value_name = "TEXT",
        help_heading = "Cluster"
    )]
    pub(crate) cluster_revision: Option<String>,

    /// gRPC address of a store gateway that cannot announce itself in the bucket, such as a read-only one. It must confirm
    /// each deletion, or the response warns. `dns+HOST:PORT` stands for all addresses of a name (repeatable)
    #[arg(
        long = "store.reader",
        env = "NARTHEX_STORE_READER",
        value_name = "HOST:PORT",
        value_delimiter = ',',
        help_heading = "Bucket"
    )]
    pub store_readers: Vec<String>,

    /// Data directory of a stopped Thanos receiver or ruler. At start-up, its WAL and the blocks that it has not uploaded
    /// are imported into the bucket; default: --data.dir
    #[arg(
        long = "import.thanos-dir",
        env = "NARTHEX_IMPORT_THANOS_DIR",
        value_name = "DIR",
        help_heading = "Thanos compatibility"
    )]
    pub import_thanos_dir: Option<PathBuf>,

    /// Memory that the process may use, such as 4GiB; it refuses work before it gets there. 0 = automatic: the limit of
    /// its container or service, about half of its address-space limit, or the machine's memory, whichever is smallest
    #[arg(long = "memory.limit", env = "NARTHEX_MEMORY_LIMIT", value_name = "BYTES", value_parser = memory::parse_limit, default_value_t = 0, help_heading = "General")]
    pub memory_limit: u64,

    /// Exemplars that each tenant may have in the head, unless its exemplars_max says otherwise; 0 stores none
    #[arg(
        long = "write.exemplars-max",
        env = "NARTHEX_WRITE_EXEMPLARS_MAX",
        value_name = "COUNT",
        default_value_t = 1_000_000,
        help_heading = "Writing"
    )]
    pub exemplars_max: u64,

    /// Divide the blocks of a tenant with more series than this in the whole ring into partitions, which are cut and
    /// compacted side by side; 0 divides none. Default: 100000, or 0 if Thanos uses the bucket, with --compat.thanos and with
    /// --compact.block-format=thanos
    #[arg(
        long = "block.partition-series",
        env = "NARTHEX_BLOCK_PARTITION_SERIES",
        value_name = "N",
        help_heading = "Writing"
    )]
    pub(crate) block_partition_series: Option<u64>,

    /// Where routes are served.
    #[command(flatten)]
    pub listeners: ListenerSettings,

    /// Replication from Thanos receivers.
    #[command(flatten)]
    pub capnproto: ring::CapnprotoSettings,

    /// The Pushgateway API.
    #[command(flatten)]
    pub pushgateway: PushgatewaySettings,

    /// The tracking of reads and costs.
    #[command(flatten)]
    pub(crate) usage: usage::UsageFlags,

    /// The export of traces.
    #[command(flatten)]
    pub tracing: TracingSettings,

    /// Compaction and retention.
    #[command(flatten)]
    pub compact: CompactSettings,

    /// The query frontend.
    #[command(flatten)]
    pub frontend: FrontendFlags,

    /// The ruler.
    #[command(flatten)]
    pub rules: RuleSettings,

    /// The sidecar.
    #[command(flatten)]
    pub sidecar: SidecarSettings,

    /// Compatibility with Thanos.
    #[command(flatten)]
    pub thanos: ThanosSettings,

    /// The flags that were set by argument, variable or file, without their dashes.
    #[arg(skip)]
    pub given: Vec<String>,

    /// The effective values of the flags, without secrets.
    #[arg(skip)]
    pub(crate) values: BTreeMap<String, String>,
}

/// Leaves out values that may hold credentials.
impl fmt::Debug for Settings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.shown()).finish()
    }
}

impl Settings {
    /// Whether the process was started with a Thanos command line, and so follows Thanos's conventions.
    pub fn is_thanos(&self) -> bool {
        self.thanos.is_thanos
    }

    /// `--query.partial-response`, with Thanos's default on a Thanos command line.
    pub(crate) fn partial_response(&self) -> Option<bool> {
        self.query_partial_response.or(self.is_thanos().then_some(true))
    }

    /// The labels that `--query.replica-label` names, without its default.
    pub(crate) fn named_replica_labels(&self) -> Vec<String> {
        let names = self.query_replica_labels.iter().flatten();
        names.filter(|name| !name.is_empty()).cloned().collect()
    }

    /// Whether a querier deduplicates by the replica labels of the sites that it reads.
    pub(crate) fn uses_site_replica_labels(&self) -> bool {
        self.thanos.query_mode == "distributed" && self.query_replica_labels.is_none()
    }

    /// The labels by which queries deduplicate, unless they use those of the sites.
    pub(crate) fn replica_labels(&self) -> Vec<String> {
        match self.query_replica_labels.is_some() || self.is_thanos() || self.uses_site_replica_labels() {
            true => self.named_replica_labels(),
            false => model::select::replicas::SCRAPER_LABELS.map(str::to_owned).into(),
        }
    }

    /// Whether the process replaces a Thanos ruler.
    pub(crate) fn is_thanos_ruler(&self) -> bool {
        self.is_thanos() && self.rules.is_separate_role
    }

    /// Whether the HTTP port of a ruler neither takes nor serves samples, like that of Thanos's.
    pub(crate) fn hides_samples(&self) -> bool {
        self.is_thanos_ruler() && !self.is_given("http.data-api")
    }

    fn is_given(&self, name: &str) -> bool {
        self.given.iter().any(|flag| flag == name)
    }

    /// Moves gRPC to `--grpc.peer-address` if other processes are expected to call it.
    pub(crate) fn open_grpc_for_peers(&mut self, role: config::Role, env: &model::env::Env) {
        let Some(address) = self.grpc_peer_address.filter(|_| !self.is_given("grpc.address")) else {
            return;
        };
        let expects_calls =
            self.ring_file.is_some() || self.cluster_advertise.is_some() || self.tenancy.grpc_config_file.is_some();
        if role != config::Role::All || expects_calls || !membership::member::is_standalone(role, &self.ring(), env) {
            self.grpc_address = address;
        }
    }

    /// Returns whether `--write.out-of-order-window` is set. It also compares the value with the default, because
    /// settings built in code have no list of given flags.
    pub(crate) fn limits_lateness(&self) -> bool {
        self.is_given("write.out-of-order-window") || self.write_out_of_order_window != WINDOW_DEFAULT
    }

    /// Records the values of the flags for the status routes. Flags that take YAML or a URL are skipped,
    /// since they may hold secrets.
    pub(crate) fn record_values(&mut self, matches: &clap::ArgMatches) {
        for arg in Self::augment_args(clap::Command::new("narthex")).get_arguments() {
            let is_secret = arg
                .get_value_names()
                .into_iter()
                .flatten()
                .any(|name| name == "YAML" || name == "URL");
            if let (Some(flag), false) = (arg.get_long(), is_secret) {
                let values = matches
                    .try_get_raw(arg.get_id().as_str())
                    .ok()
                    .flatten()
                    .into_iter()
                    .flatten();
                let values: Vec<_> = values.map(|value| readable(&value.to_string_lossy())).collect();
                self.values.insert(flag.to_owned(), values.join(","));
            }
        }
    }

    /// Whether a bucket is configured, as opposed to the default one in the data directory.
    pub(crate) fn has_bucket(&self) -> bool {
        self.objstore_config.is_some() || self.objstore_config_file.is_some()
    }

    /// Keeps the last value of each label, so that a flag overrides the file.
    pub(crate) fn override_labels(&mut self) {
        let mut seen = HashSet::new();
        self.labels.reverse();
        self.labels.retain(|(name, _)| seen.insert(name.clone()));
        self.labels.reverse();
    }

    /// Returns the flag names and values for the status routes, without secrets. The values listed here are in a normal
    /// form; the others are as recorded at start-up.
    pub fn shown(&self) -> Vec<(String, String)> {
        let path = |path: &Option<PathBuf>| path.as_ref().map(|path| path.display().to_string()).unwrap_or_default();
        let labels: Vec<String> = self
            .labels
            .iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect();
        let window = self.limits_lateness().then_some(self.write_out_of_order_window);
        let normal = [
            ("cluster.advertise", self.cluster_advertise.clone().unwrap_or_default()),
            ("cluster.join", self.cluster_join.join(",")),
            (
                "cluster.replication-factor",
                self.ring().replication_factor().to_string(),
            ),
            ("cluster.weight", self.cluster_weight.to_string()),
            ("cluster.zone", self.cluster_zone.clone()),
            ("config.file", path(&self.config_file)),
            ("data.dir", self.data_dir.display().to_string()),
            ("enable-feature", self.enable_feature.join(",")),
            ("endpoint", self.endpoints.join(",")),
            ("endpoint.interval", seconds(self.endpoint_interval)),
            ("endpoint.timeout", seconds(self.endpoint_timeout)),
            ("endpoint.tls", self.endpoint_tls.to_string()),
            ("grpc.address", self.grpc_address.to_string()),
            ("http.address", self.http_address.to_string()),
            ("label", labels.join(",")),
            ("log.format", self.log_format.clone()),
            ("log.level", self.log_level.clone()),
            ("objstore.config-file", path(&self.objstore_config_file)),
            ("ring.algorithm", self.ring_algorithm.clone()),
            ("ring.file", path(&self.ring_file)),
            ("store.manifest", self.store.store_manifest.to_string()),
            ("store.sync-interval", seconds(self.store_sync_interval)),
            ("wal.sync", self.wal_sync.clone()),
            ("web.cors.origin", self.web_cors_origin.clone().unwrap_or_default()),
            ("web.enable-admin-api", self.web_enable_admin_api.to_string()),
            ("write.body-bytes-max", self.write_body_bytes_max.to_string()),
            ("write.future-max", seconds(self.write_future_max)),
            ("write.out-of-order-window", window.map(seconds).unwrap_or_default()),
        ];
        let mut shown = self.values.clone();
        shown.extend(normal.map(|(name, value)| (name.to_owned(), value)));
        shown.extend(self.shown_of_queries());
        shown.extend(self.tenancy.shown());
        shown.into_iter().collect()
    }

    fn shown_of_queries(&self) -> impl Iterator<Item = (String, String)> {
        let shown = [
            ("query.concurrency", self.query_concurrency.to_string()),
            ("query.dedup", self.query_dedup.clone()),
            (
                "query.default-evaluation-interval",
                seconds(self.query_default_evaluation_interval),
            ),
            (
                "query.experimental-functions",
                self.query_experimental_functions.to_string(),
            ),
            ("query.lookback-delta", seconds(self.query_lookback_delta)),
            ("query.max-samples", self.query_max_samples.to_string()),
            (
                "query.max-samples-together",
                self.query_max_samples_together.to_string(),
            ),
            (
                "query.partial-response",
                self.partial_response().unwrap_or(false).to_string(),
            ),
            (
                "query.remote-read-concurrency",
                self.query_remote_read_concurrency.to_string(),
            ),
            (
                "query.remote-read-samples-max",
                self.query_remote_read_samples_max.to_string(),
            ),
            ("query.replica-label", self.replica_labels().join(",")),
            ("query.tenant-concurrency", self.query_tenant_concurrency.to_string()),
            ("query.timeout", seconds(self.query_timeout)),
        ];
        shown.into_iter().map(|(name, value)| (name.to_owned(), value))
    }
}

/// Returns a flag's value for display, decoding it if it is a [verbatim label](verbatim_label).
fn readable(value: &str) -> String {
    match label(value) {
        Ok((name, text)) if value.starts_with('\0') => format!("{name}={text}"),
        _ => value.to_owned(),
    }
}

fn seconds(duration: Duration) -> String {
    format!("{}s", duration.as_secs_f64())
}
