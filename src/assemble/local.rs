//! Wiring of the process's own data: the bucket, the store gateway and the ingester.

use super::{
    Build, labels,
    ownership::{Identity, Tenure},
    translate,
};
use crate::{
    backup_guard::founding,
    data_format,
    settings::{Settings, bucket, compact::Format},
};
use anyhow::{Context, anyhow};
use config::Role;
use ingest::{Ingester, IngesterParts, ThanosRole};
use membership::limits::SeriesMetrics;
use model::{admin::Administer, env::Env, error::peer_text::Foreign, label::Labels, tenant::Tenant};
use querier::Source;
use std::{
    path::Path,
    sync::{Arc, OnceLock},
};
use storage::{
    bucket::{MeteredBucket, ObjectStore},
    gateway::Gateway,
};

/// The data sources inside this process.
pub(super) struct Local {
    pub(super) ingester: Option<Arc<Ingester>>,
    pub(super) gateway: Option<Arc<Gateway>>,
    pub(super) bucket: Option<Arc<dyn ObjectStore>>,
    pub(super) bucket_shown: String,
    /// What a process that ingests knows about the owner of its bucket.
    pub(super) tenure: Option<Arc<Tenure>>,
    /// The admin API, if enabled; set once the node's ring membership is open.
    pub(super) admin: OnceLock<Arc<dyn Administer>>,
    /// The external labels of the head.
    pub(super) external: Labels,
}

impl Local {
    /// Returns the local sources. The head counts as one of the ring's replicas.
    pub(super) fn sources(&self) -> Vec<Source> {
        let mut sources = Vec::new();
        if let Some(ingester) = &self.ingester {
            sources.push(Source::replica("head", Arc::new(labels::Head(ingester.clone()))));
        }
        if let Some(gateway) = &self.gateway {
            sources.push(Source::sole("bucket", gateway.clone()));
        }
        sources
    }
}

impl Build<'_> {
    /// Opens the bucket, the store gateway and the ingester, as far as the role needs them.
    pub(super) fn open_local(&mut self, given: Option<bucket::Bucket>) -> anyhow::Result<Local> {
        let (settings, env, registry) = (self.settings, &self.env, &mut self.registry);
        data_format::check(&*env.fs, &settings.data_dir)?;
        let mut local = Local {
            ingester: None,
            gateway: None,
            bucket: None,
            bucket_shown: String::new(),
            tenure: None,
            admin: OnceLock::new(),
            external: labels::visible(settings)?,
        };
        let configured = settings.has_bucket();
        if !self.role.reads_bucket(configured) {
            return Ok(local);
        }
        // An embedded bucket is private to its receiver, even if another receiver's has the same path, so it gets a
        // unique name below.
        let is_embedded = given.is_none() && !configured && self.role.ingests();
        let bucket = match given {
            Some(bucket) => bucket,
            None if self.role.ingests() => bucket::open(settings, env)?,
            None => bucket::open_to_read(settings, env)?,
        };
        let gateway_settings = translate::gateway(settings, env)?;
        // With an unwritable cache directory, every block would be quarantined and queries would return nothing.
        check_writable(env, &gateway_settings.cache_dir)?;
        let keeps_thanos = is_embedded && settings.compact.data_initial_block_format == Some(Format::Thanos);
        let founder = match settings.may_found_bucket(self.role) && !keeps_thanos {
            true => data_format::founder_id(&*env.fs, &settings.data_dir, env.rng.next_u64())?,
            false => None,
        };
        let unmetered = founding(bucket.store, founder);
        let store = MeteredBucket::wrap(unmetered.clone(), env.clock.clone(), registry);
        let gateway = Gateway::new(env.clone(), store.clone(), gateway_settings, registry);
        let gateway = gateway.with_header_disk_bytes(settings.store_header_disk_bytes);
        let gateway = gateway.with_ha_labels(settings.named_replica_labels());
        if is_embedded {
            gateway.set_bucket_local();
        }
        let name = match is_embedded {
            true => format!("{} {}", bucket.shown, env.rng.next_u64()),
            false => bucket.shown.clone(),
        };
        let gateway = local.gateway.insert(Arc::new(gateway.with_bucket_name(&name)));
        if settings.is_thanos() && !self.role.ingests() {
            gateway.show_stored_labels();
        }
        local.bucket = Some(store.clone());
        local.bucket_shown = bucket.shown;
        if self.role.ingests() {
            let (is_ruler, default) = (settings.is_thanos_ruler(), self.default_tenant.clone());
            let tenure = local
                .tenure
                .insert(Tenure::new(unmetered, founder, Identity::given(settings, env)?));
            let parts = ingester_parts(self.role, settings, &default, (gateway, tenure), env)?;
            if settings.is_thanos() && settings.exemplars_max == 0 {
                tracing::warn!("exemplars are not stored, as in Thanos; remove --tsdb.max-exemplars=0 to keep them");
            }
            let ingest = translate::ingest(settings, &self.book);
            let ingester = Ingester::with_parts(env.clone(), ingest, parts, store, registry)?;
            if settings.is_thanos() {
                let head = Arc::downgrade(&ingester);
                gateway.show_own_blocks(is_ruler, move |tenant, stored| {
                    let head = head.upgrade()?;
                    // With `--label tenant_id`, a ruler's blocks and its head belong to different tenants, so try the
                    // labels of both.
                    let mut own = [tenant, &default]
                        .map(|tenant| head.labels_among_all(tenant))
                        .into_iter();
                    // Every block needs an external label, so a ruler that has none uploads its blocks with the tenant
                    // label.
                    let unlabelled = Labels::empty().with(model::external::TENANT_LABEL, default.as_str());
                    // Blocks in the embedded bucket are shown with the process's current external labels, as Thanos
                    // shows its local blocks.
                    own.find(|own| is_embedded || own == stored || (own.is_empty() && *stored == unlabelled))
                });
            }
            data_format::record(&*env.fs, &settings.data_dir)?;
            if is_embedded {
                data_format::cover_blocks(&*env.fs, &settings.data_dir, settings.compactor(env)?.block_format)?;
            }
            registry.register_collector(Box::new(SeriesMetrics {
                book: self.book.clone(),
                ingester: ingester.clone(),
            }));
            crate::ops::metrics::disk::watch(&settings.data_dir, registry, env, &self.stop);
            local.ingester = Some(ingester);
        }
        Ok(local)
    }
}

/// Returns the ingester's parts, and gives `gateway` the same exemplar retention.
fn ingester_parts(
    role: Role,
    settings: &Settings,
    default: &Tenant,
    (gateway, tenure): (&Arc<Gateway>, &Arc<Tenure>),
    env: &Env,
) -> anyhow::Result<IngesterParts> {
    let mut parts = IngesterParts {
        tenant_labels: membership::member::tenant_labels(&settings.ring(), env),
        thanos: settings.is_thanos().then(|| match settings.is_thanos_ruler() {
            true => ThanosRole::Ruler(default.clone()),
            false => ThanosRole::Receiver,
        }),
        ..Default::default()
    };
    let names_ring = settings.ring_file.is_some() || !settings.cluster_join.is_empty();
    parts.is_replica = match &parts.thanos {
        Some(thanos) => *thanos == ThanosRole::Receiver,
        None => role == Role::Receive || names_ring || settings.cluster_replication_factor > Some(1),
    };
    let retention = settings.compact.retention(env)?;
    let periods = retention.clone();
    let of_exemplars = move |id: &Tenant| Some(periods.exemplar_period(id.as_str())).filter(|age| !age.is_zero());
    gateway.set_exemplar_retention(of_exemplars.clone());
    parts.exemplar_retention = Some(Box::new(of_exemplars));
    parts.retention = Some(Box::new(move |tenant| retention.periods(tenant.as_str()).longest()));
    if translate::stores_starts(settings) {
        let (fs, dir) = (env.fs.clone(), settings.data_dir.clone());
        parts.prepare_starts = Some(Box::new(move || {
            data_format::raise(&*fs, &dir, data_format::WITH_STARTS)
        }));
    }
    if settings.block_partition_series.is_none() && settings.block_format().is_none() {
        let (bucket, tenure) = (Arc::downgrade(gateway), tenure.clone());
        let is_written = move || {
            bucket
                .upgrade()
                .is_some_and(|bucket| bucket.formats().is_written_by_thanos)
        };
        parts.forbids_partitions = Some(Box::new(move || tenure.is_read_by_thanos() || is_written()));
    }
    let bucket = Arc::downgrade(gateway);
    let bits = move |tenant: &Tenant, since| {
        bucket
            .upgrade()
            .map_or(0, |bucket| bucket.partition_bits(tenant, since))
    };
    parts.partition_bits = Some(Box::new(bits));
    // Thanos's receivers do not compare writes with the bucket.
    parts.gateway = (!settings.is_thanos()).then(|| Gateway::clone(gateway));
    parts.adds_zeros = translate::adds_zeros(settings);
    Ok(parts)
}

/// Adds a `chown` hint to a permission error, the usual first failure of a container with a host-mounted data
/// directory.
pub(super) fn with_permission_hint(error: anyhow::Error, data_dir: &Path) -> anyhow::Error {
    let text = format!("{error:#}");
    match crate::env::user().filter(|_| Foreign::PermissionDenied.is_in(&text)) {
        Some(user) => anyhow!(
            "{text}; this process runs as user {user}: run `chown -R {user} {dir}`, or choose another --data.dir",
            dir = data_dir.display()
        ),
        None => error,
    }
}

/// Creates `folder` and fails if files cannot be created in it.
fn check_writable(env: &Env, folder: &Path) -> anyhow::Result<()> {
    let file = folder.join("writable");
    let tried = env.fs.create_dir(folder).and_then(|()| {
        // A process that crashed during this check may have left the file behind.
        let _ = env.fs.remove_file(&file);
        env.fs.create(&file)?;
        env.fs.remove_file(&file)
    });
    match tried {
        // A full disk is temporary, and the process can serve its existing data meanwhile.
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => Ok(()),
        tried => tried.with_context(|| format!("write to {}", folder.display())),
    }
}
