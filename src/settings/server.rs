//! All settings of a server process. New flags go here, because the public fields of [`Settings`] and its parts must
//! not change.

use super::{CompactSettings, Settings};
use clap::{Args, Command, FromArgMatches as _};
use std::{collections::BTreeMap, fmt, ops::Deref};

/// The default of `--write.out-of-order-window`.
const WINDOW_DEFAULT: std::time::Duration = std::time::Duration::from_secs(2 * 60 * 60);

/// The settings of a server process.
#[derive(Clone, Args)]
pub struct ServerSettings {
    /// The settings of the first release.
    #[command(flatten)]
    pub base: Settings,

    /// Add the label tenant_id to series returned to a Thanos querier, so that they merge with those of Thanos receivers
    /// and store gateways; by default only while the ring has a Thanos receiver
    #[arg(long = "store.show-tenant-label", env = "NARTHEX_STORE_SHOW_TENANT_LABEL", value_name = "BOOL", num_args = 0..=1, default_missing_value = "true", help_heading = "Store gateway and StoreAPI")]
    pub store_show_tenant_label: Option<bool>,

    /// Show a Thanos querier that asks as the default tenant the series of all tenants, each with the label tenant_id
    #[arg(long = "store.all-tenants", env = "NARTHEX_STORE_ALL_TENANTS", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Store gateway and StoreAPI")]
    pub store_all_tenants: bool,

    /// The store gateway's cache of index headers.
    #[command(flatten)]
    pub headers: super::HeaderSettings,

    /// Treat range queries without max_source_resolution as `auto`: prefer data downsampled to a fifth of the step
    #[arg(long = "query.auto-downsampling", env = "NARTHEX_QUERY_AUTO_DOWNSAMPLING", value_name = "BOOL", num_args = 0..=1, default_value_t = false, default_missing_value = "true", action = clap::ArgAction::Set, help_heading = "Querying")]
    pub query_auto_downsampling: bool,

    /// OTLP ingestion.
    #[command(flatten)]
    pub otlp: super::OtlpSettings,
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
    pub import_thanos_dir: Option<std::path::PathBuf>,

    /// Memory that the process may use, such as 4GiB; it refuses work before it gets there. 0 = automatic: the limit of
    /// its container or service, about half of its address-space limit, or the machine's memory, whichever is smallest
    #[arg(long = "memory.limit", env = "NARTHEX_MEMORY_LIMIT", value_name = "BYTES", value_parser = super::memory::parse_limit, default_value_t = 0, help_heading = "General")]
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
    /// compacted side by side; 0 divides none. Default: 100000, or 0 with --compat.thanos
    #[arg(
        long = "block.partition-series",
        env = "NARTHEX_BLOCK_PARTITION_SERIES",
        value_name = "N",
        help_heading = "Writing"
    )]
    pub(crate) block_partition_series: Option<u64>,

    /// Where routes are served.
    #[command(flatten)]
    pub listeners: super::ListenerSettings,

    /// Replication from Thanos receivers.
    #[command(flatten)]
    pub capnproto: super::ring::CapnprotoSettings,

    /// The Pushgateway API.
    #[command(flatten)]
    pub pushgateway: super::PushgatewaySettings,

    /// The tracking of reads and costs.
    #[command(flatten)]
    pub(crate) usage: super::usage::UsageFlags,

    /// The export of traces.
    #[command(flatten)]
    pub tracing: super::TracingSettings,

    /// Compaction and retention.
    #[command(flatten)]
    pub compact: CompactSettings,

    /// The query frontend.
    #[command(flatten)]
    pub frontend: super::FrontendFlags,

    /// The ruler.
    #[command(flatten)]
    pub rules: super::RuleSettings,

    /// The sidecar.
    #[command(flatten)]
    pub sidecar: super::SidecarSettings,

    /// Compatibility with Thanos.
    #[command(flatten)]
    pub thanos: super::ThanosSettings,

    /// The flags that were set by argument, variable or file, without their dashes.
    #[arg(skip)]
    pub given: Vec<String>,

    /// The effective values of the flags outside `base`, without secrets.
    #[arg(skip)]
    pub(crate) values: BTreeMap<String, String>,
}

/// Returns a flag's value for display, decoding it if it is a [verbatim label](super::verbatim_label).
fn readable(value: &str) -> String {
    match super::values::label(value) {
        Ok((name, text)) if value.starts_with('\0') => format!("{name}={text}"),
        _ => value.to_owned(),
    }
}

impl ServerSettings {
    /// Whether the process was started with a Thanos command line, and so follows Thanos's conventions.
    pub fn is_thanos(&self) -> bool {
        self.thanos.is_thanos
    }

    /// Whether the process replaces a Thanos ruler.
    pub(crate) fn is_thanos_ruler(&self) -> bool {
        self.is_thanos() && self.rules.is_separate_role
    }

    /// Returns whether `--write.out-of-order-window` is set. It also compares the value with the default, because
    /// settings built in code have no list of given flags.
    pub(crate) fn limits_lateness(&self) -> bool {
        self.given.iter().any(|flag| flag == "write.out-of-order-window")
            || self.write_out_of_order_window != WINDOW_DEFAULT
    }

    /// Names and values for the status routes.
    pub fn shown(&self) -> Vec<(String, String)> {
        let mut shown = self.values.clone();
        shown.extend(self.base.shown());
        if !self.limits_lateness() {
            shown.insert("write.out-of-order-window".to_owned(), String::new());
        }
        shown.into_iter().collect()
    }

    /// Records the values of the flags outside `base` for the status routes. Flags that take YAML or a URL are skipped,
    /// since they may hold secrets.
    pub(crate) fn record_values(&mut self, matches: &clap::ArgMatches) {
        let base = Settings::augment_args(Command::new("narthex"));
        for arg in Self::augment_args(Command::new("narthex")).get_arguments() {
            let is_secret = arg
                .get_value_names()
                .into_iter()
                .flatten()
                .any(|name| name == "YAML" || name == "URL");
            if let (Some(flag), false) = (arg.get_long(), is_secret)
                && base.get_arguments().all(|other| other.get_id() != arg.get_id())
            {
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
}

/// Leaves out values that may hold credentials.
impl fmt::Debug for ServerSettings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.shown()).finish()
    }
}

impl Deref for ServerSettings {
    type Target = Settings;

    fn deref(&self) -> &Settings {
        &self.base
    }
}

/// Gives its default value to every flag that is not part of `Settings`.
impl From<Settings> for ServerSettings {
    fn from(base: Settings) -> Self {
        let command = Self::augment_args(Command::new("narthex")).mut_args(|arg| arg.env(None));
        let defaults = Self::from_arg_matches(&command.get_matches_from(["narthex"])).expect("no flag is required");
        Self { base, ..defaults }
    }
}
