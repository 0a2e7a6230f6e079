//! `narthex tools bucket replicate` and `upload-blocks`: copy blocks into a bucket. Both can be repeated.

use super::bucket::Location;
use crate::{
    backup::{
        copy::{copy_block, get, put},
        inventory::{Block, Inventory},
        objects::{self, Kind},
    },
    ops::banner::say,
    settings::{bucket, duration, label},
};
use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use config::{Secret, reload};
use model::{env::Env, matcher::Matcher};
use object_store::ObjectStore;
use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    process::ExitCode,
    time::Duration,
};
use storage::{
    block::BlockMeta,
    bucket::{upload_block, upload_block_with_labels},
};
use ulid::Ulid;

/// Flags of `replicate`.
#[derive(Debug, Args)]
pub(crate) struct Replicate {
    #[command(flatten)]
    bucket: Location,
    /// The target bucket in Thanos's objstore YAML
    #[arg(
        long = "objstore-to.config-file",
        value_name = "FILE",
        required_unless_present = "target",
        conflicts_with = "target"
    )]
    target_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(long = "objstore-to.config", value_name = "YAML", allow_hyphen_values = true)]
    target: Option<Secret>,
    /// Copy only blocks whose external labels match this selector
    #[arg(long, value_name = "SELECTOR")]
    matcher: Option<String>,
    /// Copy only this resolution: 0s, 5m or 1h (repeatable)
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    resolution: Vec<Duration>,
    /// Copy only this compaction level (repeatable)
    #[arg(long, value_name = "LEVEL")]
    compaction: Vec<u32>,
    /// Copy only this block (repeatable)
    #[arg(long, value_name = "ULID")]
    id: Vec<Ulid>,
}

impl Replicate {
    /// The exit code is 1 if a block could not be copied.
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let text = match (&self.target, &self.target_file) {
            (Some(text), _) => text.expose().to_owned(),
            (None, Some(path)) => reload::read(env, path)?,
            (None, None) => bail!("give --objstore-to.config-file"),
        };
        let selector = self.matcher.as_deref().map(promql::parse::parse_selector).transpose();
        let selector = selector.context("--matcher")?.unwrap_or_default();
        let (source, target) = (self.bucket.open(env)?, bucket::open_document(&text, env)?.store);
        let mut listed = Inventory::read(&*source, &Inventory::default()).await?;
        listed.find_orphans(&*source).await?;
        let mut blocks = Vec::from_iter(listed.live());
        let is_live = |id: &Ulid| blocks.iter().any(|block| block.listing.ulid == *id);
        if let Some(id) = self.id.iter().find(|id| !is_live(id)) {
            bail!("block {id} is not in the bucket, or is marked for deletion");
        }
        blocks.retain(|block| self.id.is_empty() || self.id.contains(&block.listing.ulid));
        // First, so that the target never serves deleted samples; and a cancellation before its request.
        let known = BTreeSet::from_iter(objects::deletions(&*target).await?);
        let mut deletions = objects::deletions(&*source).await?;
        deletions.sort_by_key(|path| matches!(Kind::of(path.as_ref()), Some(Kind::Deletion(_))));
        for path in deletions.iter().filter(|path| !known.contains(path)) {
            put(&*target, path, get(&*source, path).await?).await?;
        }
        let present = Inventory::read(&*target, &Inventory::default()).await?;
        let (mut copied, mut failed) = (0, 0);
        for block in blocks {
            let id = block.listing.ulid;
            let copy = async {
                let meta = block.whole().map_err(|problem| anyhow!(problem))?;
                if self.selects(meta, &selector) && !present.holds(meta) {
                    replicate_block((&*source, &*target), block, &present).await?;
                    say(format_args!("{id}: copied"));
                    copied += 1;
                }
                anyhow::Ok(())
            };
            if let Err(error) = copy.await {
                say(format_args!("{id}: {error:#}"));
                failed += 1;
            }
        }
        say(format_args!("{copied} blocks copied, {failed} failed"));
        Ok(if failed == 0 {
            ExitCode::SUCCESS
        } else {
            ExitCode::FAILURE
        })
    }

    fn selects(&self, meta: &BlockMeta, selector: &[Matcher]) -> bool {
        let value = |name: &str| meta.thanos.as_ref()?.labels.get(name).map(String::as_str);
        let resolution = Duration::from_millis(meta.resolution().unsigned_abs());
        (self.resolution.is_empty() || self.resolution.contains(&resolution))
            && (self.compaction.is_empty() || self.compaction.contains(&meta.compaction.level))
            && selector
                .iter()
                .all(|matcher| matcher.matches(value(&matcher.name).unwrap_or("")))
    }
}

async fn replicate_block(
    (source, target): (&dyn ObjectStore, &dyn ObjectStore),
    block: &Block,
    present: &Inventory,
) -> anyhow::Result<()> {
    let id = block.listing.ulid;
    if let Some(reason) = &block.quarantine {
        // It must not replace a copy that may be intact.
        ensure!(!present.blocks.contains_key(&id), "it is quarantined: {reason}");
    }
    if present.unmark(target, id).await? {
        return Ok(());
    }
    let copied = copy_block((source, target), &block.listing, None).await?;
    present.release(target, id).await?;
    for path in objects::marks(block) {
        put(target, &path, get(source, &path).await?).await?;
    }
    copied.publish(target).await
}

/// Flags of `upload-blocks`.
#[derive(Debug, Args)]
pub(crate) struct UploadBlocks {
    #[command(flatten)]
    bucket: Location,
    /// Directory that contains the blocks
    #[arg(long, value_name = "DIR")]
    path: PathBuf,
    /// External label for the blocks, replacing those they have (repeatable). `tenant_id` sets the tenant
    #[arg(long = "label", value_name = "NAME=VALUE", value_parser = label)]
    labels: Vec<(String, String)>,
}

impl UploadBlocks {
    /// The exit code is 1 if a block could not be uploaded.
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let store = self.bucket.open(env)?;
        let labels: BTreeMap<String, String> = self.labels.into_iter().collect();
        let mut entries = env.fs.list(&self.path)?;
        entries.retain(|entry| entry.is_dir && Ulid::from_string(&entry.name).is_ok());
        ensure!(!entries.is_empty(), "{} contains no block", self.path.display());
        let mut code = ExitCode::SUCCESS;
        for entry in entries {
            let (dir, now) = (self.path.join(&entry.name), env.clock.now());
            let uploaded = match labels.is_empty() {
                true => upload_block(&*store, &*env.fs, &dir, now).await,
                false => upload_block_with_labels(&*store, &*env.fs, &dir, labels.clone(), now).await,
            };
            let stored = |meta: &BlockMeta| meta.thanos.as_ref().is_some_and(|thanos| thanos.labels == labels);
            let result = match uploaded {
                Ok(done) if !labels.is_empty() && !stored(&done.meta) => {
                    Err("already in the bucket with other labels".to_owned())
                }
                Ok(done) if done.objects == 0 => Ok("already in the bucket".to_owned()),
                Ok(done) => Ok(format!("uploaded {} bytes", done.bytes)),
                Err(error) => Err(error.to_string()),
            };
            if result.is_err() {
                code = ExitCode::FAILURE;
            }
            say(format_args!(
                "{}: {}",
                entry.name,
                result.unwrap_or_else(|problem| problem)
            ));
        }
        Ok(code)
    }
}
