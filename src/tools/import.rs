//! `narthex tools import`: uploads a Prometheus data directory to the bucket, including the recent samples in its WAL.

use super::adopt::{
    Adopter, Description, Lineage, OtherLabels, Outcome, Repeat, SenderLabels, is_used, labels_of, location,
};
use crate::{
    assemble::tsdb::{DELETED_AFTER_UPLOAD, convert, lock_data_dir},
    env,
    ops::banner::say,
    settings::{Settings, bucket},
};
use anyhow::{Context, bail, ensure};
use clap::Args;
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    env::Env,
    external::{COPY_LABEL, COPY_LABELS, TENANT_LABEL, is_hidden},
    label::Labels,
    tenant::Tenant,
    time::{Moment, TimeRange},
};
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, sync::Arc};
use storage::{
    block::{Block, BlockInfo, BlockMeta, META_FILE},
    bucket::{BucketError, ObjectStore, list_blocks, read_meta},
    prometheus::{Import as Job, Imported, Summary},
};
use ulid::Ulid;

/// The subdirectory of the data directory where blocks are staged for upload.
const WORK_DIR: &str = "import";

/// How far back the samples reach that a running node has not uploaded yet.
pub(super) const HEAD_SPAN_MS: i64 = 3 * 3_600_000;

/// Bring along the data of a Prometheus: its blocks and its write-ahead log. It must not run meanwhile; its folder is only read
#[derive(Debug, Args)]
pub struct Import {
    /// Prometheus's data directory (its --storage.tsdb.path)
    #[arg(long = "prometheus.data", value_name = "DIR")]
    prometheus_data: PathBuf,

    /// Tenant of the imported samples; default: --tenant.default
    #[arg(long = "import.tenant", value_name = "TENANT")]
    tenant: Option<String>,

    /// External label `replica` of the new blocks, which queries show only with --query.replica-label=replica. Prefer
    /// --label replica=NAME
    #[arg(long = "import.replica", value_name = "NAME", default_value = "import")]
    replica: String,

    /// Prometheus has no external labels, so import without --label although the tenant has samples of that time
    #[arg(long)]
    no_labels: bool,

    #[command(flatten)]
    repeat: Repeat,

    #[command(flatten)]
    pub(crate) settings: Settings,

    /// The command line, without the settings file.
    #[arg(skip)]
    pub(crate) typed: Vec<std::ffi::OsString>,
}

/// Whether a flag affects the import. The other server settings are accepted with a warning.
pub(crate) fn uses(flag: &str) -> bool {
    let used = [
        "prometheus.data",
        "again",
        "undo-deletion",
        "no-labels",
        "import.tenant",
        "import.replica",
        "objstore.",
        "config.file",
        "data.dir",
        "label",
        "tenant.default",
    ];
    used.iter().any(|prefix| flag.starts_with(prefix))
}

impl Import {
    /// Writes and uploads the blocks, and prints the outcome of each. The exit code is 1 if some data could not be
    /// read.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        let env = env::real(tokio::runtime::Handle::current());
        let tenant = match &self.tenant {
            Some(id) => Tenant::new(id).context("--import.tenant")?,
            None => self.settings.tenancy.default_tenant()?,
        };
        let mut labels: BTreeMap<String, String> = self.settings.labels.iter().cloned().collect();
        // In the server's settings, a copy label names the server's own copy. Given on the command line, it is one of
        // Prometheus's labels.
        let is_typed = |name: &str, value: &str| {
            (self.typed.iter()).any(|word| word.to_string_lossy().contains(&format!("{name}={value}")))
        };
        let has_labels = self.no_labels || labels.iter().any(|(name, value)| is_typed(name, value));
        let hidden = labels.extract_if(.., |name, value| {
            COPY_LABELS.contains(&name.as_str()) && is_typed(name, value)
        });
        let hidden = Labels::new(hidden)?;
        if self.replica != "import" && hidden.is_empty() {
            tracing::warn!(
                "queries show --import.replica only with --query.replica-label=replica; if Prometheus has the external \
                 label `replica`, use --label replica={} instead",
                self.replica
            );
        }
        for (name, value, flag) in [
            ("replica", &*self.replica, "--import.replica"),
            ("tenant_id", tenant.as_str(), "--import.tenant"),
        ] {
            if let Some(given) = labels
                .insert(name.to_owned(), value.to_owned())
                .filter(|given| given != value)
            {
                let text = format!("--label {name} has no effect on `import`; use {flag}");
                ensure!(!is_typed(name, &given), text);
                tracing::warn!("{text}");
            }
        }
        let _lock = lock_data_dir(&*env.fs, &self.prometheus_data, "Prometheus")?;
        self.check_destination(&env).await?;
        let bucket = bucket::open(&self.settings, &env)?;
        let data_dir = (!self.settings.has_bucket()).then_some(&*self.settings.data_dir);
        let default_tenant = self.settings.tenancy.default_tenant()?;
        let mut target = Adopter::open(&env, &bucket, data_dir, self.repeat.clone()).await?;
        target.default_tenant = default_tenant.as_str();
        let folder = self.settings.data_dir.join(WORK_DIR);
        // Remove the leftovers of an interrupted import. Block IDs are deterministic, so nothing is imported twice.
        if env.fs.list(&folder).is_ok() {
            env.fs
                .remove_dir(&folder)
                .with_context(|| format!("remove {}", folder.display()))?;
        }
        env.fs
            .create_dir(&folder)
            .with_context(|| format!("create {}", folder.display()))?;
        let is_data = ["wal", "chunks_head"]
            .iter()
            .any(|name| env.fs.list(&self.prometheus_data.join(name)).is_ok());
        let entries = env.fs.list(&self.prometheus_data).unwrap_or_default();
        let local = entries.iter().filter(|entry| entry.name.parse::<Ulid>().is_ok());
        let local = local.filter_map(|entry| {
            env.fs
                .read(&self.prometheus_data.join(&entry.name).join(META_FILE))
                .ok()
        });
        let local: Vec<_> = local.filter_map(|json| BlockMeta::from_json(&json).ok()).collect();
        let present = match local.is_empty() {
            false => Present::read(&*bucket.store)
                .await
                .context("read the blocks of the bucket")?,
            true => Present::default(),
        };
        let (mut conflicts, mut refusal) = (Vec::new(), None);
        // If a sidecar has uploaded this Prometheus's blocks, reuse its labels; other labels would split each series in
        // two.
        let copies = local.iter().rev().filter_map(|meta| present.copy_of(meta));
        let sidecar = { copies }.find(|copy| copy.is_of_sidecar && copy.fits(&labels, default_tenant.as_str()));
        let (source, own_labels) = match sidecar {
            Some(copy) => {
                say(format_args!(
                    "tenant {tenant}: using the labels of this Prometheus's sidecar, {:?}",
                    copy.labels
                ));
                ("sidecar", copy.labels.clone())
            }
            None => ("import", labels.clone()),
        };
        let job = Job {
            fs: Arc::clone(&env.fs),
            data: &self.prometheus_data,
            folder: &folder,
            labels: own_labels.clone(),
        };
        // Without labels in its ID, a block of the head is recognised if it is imported again with other ones.
        let identity = sidecar.map(|copy| copy.labels.clone()).unwrap_or_default();
        let (mut imported, summary) = convert(&job, &identity, |block| {
            if block.meta().resolution() > 0 {
                let id = block.meta().ulid;
                conflicts.push(format!("block {id} is downsampled; use `tools bucket upload-blocks`"));
                return Err("it is downsampled".to_owned());
            }
            match self.repeat.again || !self.repeat.undo_deletion.is_empty() {
                true => Ok(true),
                false => present.select(block, &labels, default_tenant.as_str(), (&mut conflicts, &mut refusal)),
            }
        })?;
        imported.unreadable.append(&mut conflicts);
        ensure!(
            is_data || summary.blocks_read > 0 || !imported.unreadable.is_empty(),
            "{} is not a Prometheus data directory: it has neither blocks nor a write-ahead log",
            self.prometheus_data.display()
        );
        if refusal.is_none() && !has_labels && sidecar.is_none() {
            let tenants = (&tenant, &default_tenant);
            let overlap = find_overlap(&env, (&target, &*bucket.store), &imported.blocks, &labels, tenants).await?;
            refusal = overlap.map(|range| {
                format!(
                    "tenant {tenant} has other samples between {} and {}. If they are from this Prometheus, an import \
                     without its external labels doubles them. Repeat those with --label, or add --no-labels",
                    Moment(range.min),
                    Moment(range.max)
                )
            });
        }
        // The default value of `replica` is never shown.
        let is_shown = |name: &&String| !is_hidden(name) || (*name == COPY_LABEL && own_labels[*name] != "import");
        let sender = SenderLabels {
            external: own_labels.keys().filter(is_shown).cloned().collect(),
            hidden: sidecar.map_or(hidden, |_| Labels::empty()),
        };
        for meta in std::mem::take(&mut imported.blocks) {
            if refusal.is_some() {
                break;
            }
            // A block of Thanos keeps the labels that tell it from those of other servers.
            let original = local.iter().filter(|original| original.ulid == meta.ulid);
            let kept = original
                .flat_map(labels_of)
                .filter(|(name, _)| !is_hidden(name) && !name.starts_with("__"));
            let description = Description {
                labels: kept
                    .chain(&own_labels)
                    .map(|(name, value)| (name.clone(), value.clone()))
                    .collect(),
                source,
                // A block that replaces some of the sidecar's must say so, or Thanos's compactor halts at the overlap.
                lineage: sidecar.map_or(Lineage::Own, |_| Lineage::Kept),
            };
            let (dir, stats) = (folder.join(meta.ulid.to_string()), &meta.stats);
            match Box::pin(target.local(&dir, description, (&sender, &folder))).await {
                Ok(Outcome::Added { id, .. } | Outcome::Present(id)) => {
                    say(format_args!(
                        "{id} {} series {} samples",
                        stats.num_series, stats.num_samples
                    ));
                    imported.blocks.push(meta);
                }
                Ok(Outcome::Deleted | Outcome::Planned) => say(format_args!("{}: {}", meta.ulid, Outcome::DELETED)),
                // The blocks that Prometheus has written since would get the other labels.
                Err(error) if error.is::<OtherLabels>() => refusal = Some(format!("block {}: {error}", meta.ulid)),
                Err(error) => imported.unreadable.push(format!("block {}: {error:#}", meta.ulid)),
            }
        }
        env.fs
            .remove_dir(&folder)
            .with_context(|| format!("remove {}", folder.display()))?;
        if let Some(reason) = refusal {
            bail!(reason);
        }
        Ok(print_report(&tenant, &imported, &summary, &location(&bucket)))
    }

    /// Fails if a settings file names neither a bucket nor a data directory, and no server uses the default one in the
    /// working directory. A service gets its data directory from its unit file, so its settings file only seems to name
    /// its bucket.
    async fn check_destination(&self, env: &Env) -> anyhow::Result<()> {
        let is_given = |flag: &str| self.settings.given.iter().any(|given| given == flag);
        if !is_given("config.file") || is_given("data.dir") || self.settings.has_bucket() {
            return Ok(());
        }
        let dir = &self.settings.data_dir;
        ensure!(
            match bucket::open_own(dir, env) {
                Ok(bucket) => is_used(env, &*bucket.store, Some(dir)).await?,
                Err(_) => false,
            },
            "the settings file names no bucket, and no server has used {}; add --data.dir with the server's directory, \
             which is /var/lib/narthex for the packaged service",
            std::path::absolute(dir.join("bucket"))?.display()
        );
        Ok(())
    }
}

/// Returns a time in which both the new ones of `blocks` and another writer of the tenant have samples.
async fn find_overlap(
    env: &Env,
    (target, store): (&Adopter<'_>, &dyn ObjectStore),
    blocks: &[BlockMeta],
    labels: &BTreeMap<String, String>,
    (tenant, default_tenant): (&Tenant, &Tenant),
) -> anyhow::Result<Option<TimeRange>> {
    let (new, mut others) = target.unrelated(blocks);
    others.retain(|meta| {
        let owner = labels_of(meta).get(TENANT_LABEL);
        // An import with the same labels has the same series.
        owner.map_or(default_tenant.as_str(), String::as_str) == tenant.as_str() && labels_of(meta) != labels
    });
    let (mut taken, now) = (Vec::from_iter(others.iter().map(|meta| meta.range())), env.clock.now());
    let visible = Labels::new(labels.iter().filter(|(name, _)| !is_hidden(name)))?;
    if membership::member::count_writers(store, tenant, &visible, now).await? > 0 {
        taken.push(TimeRange::new(now - HEAD_SPAN_MS, now));
    }
    let mut overlaps = (new.iter()).flat_map(|meta| taken.iter().map(|range| range.intersect(meta.range())));
    Ok(overlaps.find(|range| !range.is_empty()))
}

/// A block of the bucket.
struct Stored {
    id: Ulid,
    samples: u64,
    labels: BTreeMap<String, String>,
    is_of_sidecar: bool,
}

impl Stored {
    /// Returns whether this block belongs to the import's tenant and has the requested `labels`, ignoring `replica`.
    fn fits(&self, labels: &BTreeMap<String, String>, default_tenant: &str) -> bool {
        labels.iter().all(|(name, value)| match &**name {
            TENANT_LABEL => self.labels.get(name).map_or(default_tenant, String::as_str) == value,
            "replica" => true,
            _ => self.labels.get(name) == Some(value),
        })
    }
}

/// Maps the ID of each original block whose samples are in the bucket to the block that now holds them. Blocks of
/// earlier imports are left out, because uploading them again detects the existing copy.
#[derive(Default)]
struct Present(BTreeMap<Ulid, Arc<Stored>>);

impl Present {
    async fn read(store: &dyn ObjectStore) -> anyhow::Result<Self> {
        let listed = list_blocks(store).await?.into_values();
        let live = listed.filter(|block| block.is_complete() && !block.is_marked_for_deletion());
        // Ignore a block with an invalid `meta.json`, because queries do not read it either.
        let read = async |id| match read_meta(store, id).await {
            Err(BucketError::Invalid { .. }) => Ok(None),
            meta => meta.map(Some),
        };
        let mut metas = futures::stream::iter(live).map(|block| read(block.ulid)).buffered(16);
        let mut present = Self::default();
        while let Some(meta) = metas.try_next().await? {
            let Some(BlockInfo {
                ulid,
                compaction,
                stats,
                thanos: Some(thanos),
                ..
            }) = meta.map(BlockInfo::from)
            else {
                continue;
            };
            if thanos.source != "import" {
                let stored = Arc::new(Stored {
                    id: ulid,
                    samples: stats.num_samples,
                    // Compaction overwrites `source`, so also treat a block without a tenant label as a sidecar's.
                    // Receivers and imports always add that label.
                    is_of_sidecar: thanos.source == "sidecar" || !thanos.labels.contains_key(TENANT_LABEL),
                    labels: thanos.labels,
                });
                let ids = compaction.sources.into_iter().chain([ulid]);
                present.0.extend(ids.map(|id| (id, stored.clone())));
            }
        }
        Ok(present)
    }

    /// Returns the bucket's block that holds the samples of the local block `meta`, even if either was compacted since
    /// the upload.
    fn copy_of(&self, meta: &BlockMeta) -> Option<&Stored> {
        let sources: Option<Vec<_>> = meta.compaction.sources.iter().map(|id| self.0.get(id)).collect();
        let found = self.0.get(&meta.ulid).or_else(|| sources?.first().copied());
        found.map(|stored| &**stored)
    }

    /// Decides whether to import a local block; one that a sidecar has uploaded is skipped. Adds to `conflicts` if the
    /// bucket's copy lacks a deletion, and sets `refusal` if it has other labels.
    fn select(
        &self,
        block: &Block,
        labels: &BTreeMap<String, String>,
        default_tenant: &str,
        (conflicts, refusal): (&mut Vec<String>, &mut Option<String>),
    ) -> Result<bool, String> {
        let (meta, has_tombstones) = (block.meta(), !block.tombstones().is_empty());
        let (id, same) = (meta.ulid, self.copy_of(meta));
        // Only in Prometheus's own blocks do equal sources mean equal samples.
        if meta.thanos.is_some() && !self.0.contains_key(&id) {
            return Ok(true);
        }
        // Removing tombstones makes a new block, whose only parent is the old one.
        let cleaned = match &meta.compaction.parents[..] {
            [parent] => self.0.get(&parent.ulid).map(|stored| &**stored),
            _ => None,
        };
        let Some(found) = same.or(cleaned) else {
            return Ok(true);
        };
        // The bucket's block has the same ID but fewer samples, so an earlier import has already applied the
        // tombstones.
        if has_tombstones && found.id == id && found.samples < meta.stats.num_samples {
            return Ok(true);
        }
        let there = &found.labels;
        if !found.fits(labels, default_tenant) {
            *refusal = Some(format!(
                "block {id} is already in the bucket with other labels: {there:?} instead of {labels:?}; import with \
                 those labels, or delete its series and then add --again"
            ));
        } else if same.is_none() || has_tombstones {
            conflicts.push(format!("block {id}: {DELETED_AFTER_UPLOAD}"));
        }
        Err(format!("the bucket has its samples, with the labels {there:?}"))
    }
}

fn print_report(tenant: &Tenant, imported: &Imported, summary: &Summary, bucket: &str) -> ExitCode {
    for line in summary.lines() {
        say(format_args!("tenant {tenant}: {line}"));
    }
    say(format_args!("{} blocks are in {bucket}", imported.blocks.len()));
    if !imported.blocks.is_empty() {
        say("running servers show them within two minutes, with the default --store.sync-interval");
    }
    let losses = imported.unreadable.iter().chain(&imported.head.damage);
    let mut code = ExitCode::SUCCESS;
    for loss in losses {
        eprintln!("not read: {loss}");
        code = ExitCode::FAILURE;
    }
    code
}
