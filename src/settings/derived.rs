//! Settings of the compactor and the query frontend that derive from several groups of flags.

use super::{
    Settings,
    compact::{ReplicaFunc, warn_of_thanos_readers},
    frontend::system_file,
};
use anyhow::ensure;
use config::{Role, Secret};
use model::env::Env;
use querier::{dedup::by_penalty, frontend::FrontendSettings};
use std::{net::IpAddr, time::Duration};
use storage::{
    block::BlockFormat,
    compact::{CompactorSettings, CopyLabels, Deduplication, Reduction},
    merge::MergedSamples,
};

/// The compactor's directory inside the data directory.
const WORK_DIR: &str = "compact";

/// The maximum number of parts into which `narthex query-frontend` splits one query. Many parts help because the
/// downstream server may use only one core for each.
const PROXY_PARTS_MAX: usize = 64;

/// How long `narthex query-frontend` reuses results of a server that cannot report changes.
const PROXY_FOREIGN_TTL: Duration = Duration::from_secs(300);

/// When a process compacts its bucket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Compaction {
    Never,
    /// By default, if its installation founded the configured bucket.
    IfOwner,
    /// By default, because the bucket is in its data directory.
    OfEmbedded,
    /// Because an operator asked for it.
    Explicit,
}

impl Settings {
    /// The settings of a compactor that works in this process's data directory.
    pub(crate) fn compactor(&self, env: &Env) -> anyhow::Result<CompactorSettings> {
        let flags = &self.compact;
        let mut settings = CompactorSettings::new(self.data_dir.join(WORK_DIR));
        settings.default_tenant = self.tenancy.default_tenant()?;
        settings.consistency_delay = flags.consistency_delay;
        settings.delete_delay = flags.delete_delay;
        settings.retention = flags.retention(env)?;
        settings.shares_disk = !self.has_bucket();
        settings.reserve_dir = settings.shares_disk.then(|| self.data_dir.clone());
        ensure!(
            settings.shares_disk || flags.retention_size == 0,
            "--retention.size applies only to the embedded bucket; use --retention with a configured one"
        );
        settings.selector = super::bucket::selector(&self.store, env)?;
        settings.jobs_max = flags.compact_jobs.map_or_else(rayon::current_num_threads, usize::from);
        settings.downsample = !flags.downsampling_disable;
        let began_columnar = !self.has_bucket() && crate::data_format::began_columnar(&*env.fs, &self.data_dir);
        settings.block_format = self.block_format().or(began_columnar.then_some(BlockFormat::Columnar));
        if let Some(format) = flags.compact_block_format {
            warn_of_thanos_readers(format.into());
        }
        (settings.scrub_bytes, settings.scrub_interval) = (flags.compact_scrub_bytes, flags.compact_scrub_interval);
        if let Some(series) = flags.compact_shard_series {
            ensure!(
                settings.block_format != Some(BlockFormat::Thanos),
                "--compact.shard-series needs --compact.block-format=columnar"
            );
            settings.shard_series = series as usize;
        }
        settings.deduplication = (!flags.deduplication_replica_labels.is_empty()).then(|| Deduplication {
            labels: flags.deduplication_replica_labels.clone(),
            reduction: match flags.deduplication_func {
                None | Some(ReplicaFunc::Gaps) => Reduction::Thin,
                Some(ReplicaFunc::Penalty) => Reduction::Merge(by_penalty),
                Some(ReplicaFunc::Chain) => Reduction::Merge(MergedSamples::join),
            },
        });
        if self.is_thanos() {
            settings.copy_labels = CopyLabels::AsThanos;
        }
        settings.deduplicates_series_labels = !flags.deduplication_external_only;
        ensure!(
            settings.deduplication.is_some()
                || (flags.deduplication_func.is_none() && !flags.deduplication_external_only),
            "--deduplication.func and --deduplication.external-only need --deduplication.replica-label"
        );
        Ok(settings)
    }

    /// When a process with this role compacts.
    pub(crate) fn compaction(&self, role: Role) -> Compaction {
        match self.compact.compact_enable {
            _ if role == Role::Compact => Compaction::Explicit,
            _ if !role.ingests() => Compaction::Never,
            Some(true) => Compaction::Explicit,
            None if !self.has_bucket() => Compaction::OfEmbedded,
            None if self.may_found_bucket(role) => Compaction::IfOwner,
            Some(false) | None => Compaction::Never,
        }
    }

    /// Whether an empty bucket becomes that of a process with this role.
    pub(crate) fn may_found_bucket(&self, role: Role) -> bool {
        role.ingests() && !self.is_thanos() && (role != Role::Rule || !self.has_bucket())
    }

    /// The block format that the command line asks for; `None` for the bucket's own.
    pub(crate) fn block_format(&self) -> Option<BlockFormat> {
        let given = self.compact.compact_block_format.map(BlockFormat::from);
        given.or(self.is_thanos().then_some(BlockFormat::Thanos))
    }

    /// How long readers with these settings may use a block after it was marked for deletion.
    pub(crate) fn marked_blocks_served(&self) -> Duration {
        let delay = self.store.store_ignore_deletion_marks_delay;
        delay.saturating_add(self.store_sync_interval)
    }

    /// The settings of the frontend inside a querier.
    pub(crate) fn embedded_frontend(&self, env: &Env) -> anyhow::Result<FrontendSettings> {
        let file = self
            .objstore_config_file
            .as_ref()
            .filter(|_| self.frontend.redis_url.is_some());
        let bucket = file
            .and_then(|path| env.fs.read(path).ok())
            .map(|bytes| String::from_utf8_lossy(&bytes).into_owned());
        let bucket = bucket.or_else(|| self.objstore_config.clone()).unwrap_or_default();
        let source = format!("{bucket}\n{:?}", self.endpoints);
        self.frontend.with_redis(self.frontend.embedded(env), &source, env)
    }

    /// The settings of `narthex query-frontend`.
    pub(crate) fn separate_frontend(&self, env: &Env) -> anyhow::Result<FrontendSettings> {
        let (flags, mut settings) = (&self.frontend, self.frontend.embedded(env));
        settings.parts_max = PROXY_PARTS_MAX;
        settings.foreign_ttl = flags.foreign_ttl.unwrap_or(PROXY_FOREIGN_TTL);
        let url = flags
            .downstream_url
            .as_ref()
            .map_or("", Secret::expose)
            .trim_end_matches('/');
        let is_loopback = |host: &str| {
            host == "localhost"
                || host
                    .trim_matches(['[', ']'])
                    .parse()
                    .is_ok_and(|ip: IpAddr| ip.is_loopback())
        };
        let machine = match reqwest::Url::parse(url).is_ok_and(|url| url.host_str().is_some_and(is_loopback)) {
            true => system_file("/proc/sys/kernel/hostname", env),
            false => String::new(),
        };
        flags.with_redis(settings, &format!("{url}\n{machine}"), env)
    }
}
