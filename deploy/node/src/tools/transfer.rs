//! `narthex tools bucket replicate` and `upload-blocks`: copy blocks into a bucket. Both can be repeated.

use super::bucket::{Location, TempDir};
use crate::{
    ops::banner::say,
    settings::{bucket, duration, label},
};
use anyhow::{Context, bail, ensure};
use clap::Args;
use config::{Secret, reload};
use model::{env::Env, matcher::Matcher};
use object_store::{ObjectStore, ObjectStoreExt as _};
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, time::Duration};
use storage::{
    block::BlockMeta,
    bucket::{
        BlockListing, NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE, block_object, check_files,
        download_block, list_blocks, list_deletions, missing_blocks, read_meta, upload_block, upload_block_with_labels,
        write_deletion,
    },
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
        let mut blocks = list_blocks(&*source).await?;
        blocks.retain(|_, block| block.is_complete() && !block.is_marked_for_deletion());
        if let Some(id) = self.id.iter().find(|id| !blocks.contains_key(id)) {
            bail!("block {id} is not in the bucket, or is marked for deletion");
        }
        blocks.retain(|id, _| self.id.is_empty() || self.id.contains(id));
        // First, so that the target never serves deleted samples.
        for request in list_deletions(&*source).await? {
            write_deletion(&*target, &request).await?;
        }
        let (mut copied, mut failed) = (0, 0);
        for id in missing_blocks(&*target, &blocks.keys().copied().collect()).await? {
            let copy = async {
                let meta = read_meta(&*source, id).await?;
                if self.selects(&meta, &selector) {
                    copy_block(&*source, &*target, &blocks[&id], &meta, env).await?;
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

async fn copy_block(
    source: &dyn ObjectStore,
    target: &dyn ObjectStore,
    listing: &BlockListing,
    meta: &BlockMeta,
    env: &Env,
) -> anyhow::Result<()> {
    let problems = check_files(&listing.files, meta);
    ensure!(problems.is_empty(), "{}", problems.join("; "));
    let dir = TempDir::new(env);
    download_block(source, env, listing, &dir.path).await?;
    for mark in [NO_COMPACT_MARK_FILE, NO_DOWNSAMPLE_MARK_FILE, NO_QUERY_MARK_FILE] {
        if listing.files.contains_key(mark) {
            let path = block_object(listing.ulid, mark);
            target
                .put(&path, source.get(&path).await?.bytes().await?.into())
                .await?;
        }
    }
    upload_block(target, &*env.fs, &dir.path, env.clock.now()).await?;
    Ok(())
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
