//! `narthex tools bucket upload-blocks`: adds local blocks to the bucket. It can be repeated.

use super::{
    adopt::{Adopter, Description, External, Lineage, Outcome, Repeat, SenderLabels, labels_of},
    bucket::Location,
    exit_code,
};
use crate::{mimir, ops::banner::say, settings::label};
use anyhow::{Result, ensure};
use clap::Args;
use model::{
    env::Env,
    external::{TENANT_LABEL, is_hidden},
    label::Labels,
};
use std::{collections::BTreeSet, path::PathBuf, process::ExitCode};
use storage::block::{BlockFormat, BlockMeta};
use ulid::Ulid;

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
    #[command(flatten)]
    repeat: Repeat,
}

impl UploadBlocks {
    /// Uploads the blocks. The exit code is 1 if a block could not be uploaded.
    pub(super) async fn run(self, env: &Env) -> Result<ExitCode> {
        let bucket = self.bucket.open_named(env)?;
        let mut entries = env.fs.list(&self.path)?;
        entries.retain(|entry| entry.is_dir && Ulid::from_string(&entry.name).is_ok());
        ensure!(!entries.is_empty(), "{} contains no block", self.path.display());
        let read = |name: &str| BlockMeta::read(&*env.fs, &self.path.join(name));
        let all = Vec::from_iter(entries.iter().filter_map(|entry| read(&entry.name).ok()));
        let streams = BTreeSet::from_iter(all.iter().map(|meta| {
            Vec::from_iter((labels_of(meta).iter()).filter(|(name, _)| !is_hidden(name) && !name.starts_with("__")))
        }));
        if streams.len() > 1 && !self.labels.is_empty() {
            tracing::warn!(
                "the blocks have different external labels; with --label, series that only those tell apart become one"
            );
        }
        let mut target = Adopter::open(env, &bucket, self.bucket.embedding_dir(), self.repeat.clone()).await?;
        let mut failed = 0;
        for entry in entries {
            let upload = async {
                let meta = read(&entry.name)?;
                let (description, sender) = self.describe(&meta, &all)?;
                let (dir, scratch) = (self.path.join(&entry.name), std::env::temp_dir());
                target.local(&dir, description, (&sender, &scratch)).await
            };
            let line = match Box::pin(upload).await {
                Ok(Outcome::Added { id, bytes }) if id.to_string() == entry.name => format!("uploaded {bytes} bytes"),
                Ok(Outcome::Added { id, bytes }) => format!("uploaded {bytes} bytes as {id}"),
                Ok(Outcome::Deleted) => Outcome::DELETED.to_owned(),
                Ok(Outcome::Present(_) | Outcome::Planned) => "already in the bucket".to_owned(),
                Err(error) => {
                    failed += 1;
                    format!("{error:#}")
                }
            };
            say(format_args!("{}: {line}", entry.name));
        }
        self.bucket.cover_blocks(env, Some(BlockFormat::Thanos))?;
        Ok(exit_code(failed == 0))
    }

    /// Returns the description of a block among `all`, and the visible labels that it gains.
    fn describe<'a>(&self, meta: &'a BlockMeta, all: &[BlockMeta]) -> Result<(Description<'a>, SenderLabels)> {
        let own = labels_of(meta);
        let (labels, source) = match &meta.thanos {
            Some(thanos) if self.labels.is_empty() => (own.clone(), thanos.source.as_str()),
            _ => (External::from_iter(self.labels.clone()), "bucket.upload"),
        };
        ensure!(
            own.is_empty() || !self.labels.is_empty() || !mimir::wrote(meta),
            "it has only the internal labels of Mimir or Cortex; add --label=tenant_id=TENANT, or use `import-mimir`"
        );
        // Readers hide the labels of copies only in blocks with a tenant label.
        let is_shown = |name: &String| !is_hidden(name) || !labels.contains_key(TENANT_LABEL);
        let added = labels.keys().filter(|name| is_shown(name) && !own.contains_key(*name));
        let added = SenderLabels {
            external: added.cloned().collect(),
            hidden: Labels::empty(),
        };
        let lineage = Lineage::of(meta, all.iter());
        Ok((
            Description {
                labels,
                source,
                lineage,
            },
            added,
        ))
    }
}
