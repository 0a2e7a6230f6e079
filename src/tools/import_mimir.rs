//! `narthex tools bucket import-mimir`: copies the blocks of a Mimir or Cortex bucket with their tenants.

use super::{
    adopt::{Adopter, Description, Lineage, Outcome, Repeat, holds_samples},
    bucket::{Location, open_given},
    exit_code,
};
use crate::{backup::copy::get_optional, mimir, ops::banner::say};
use anyhow::{Context, Result, bail, ensure};
use clap::Args;
use config::Secret;
use model::{
    env::Env,
    external::{COPY_LABEL, TENANT_LABEL},
    label::Labels,
    tenant::Tenant,
};
use object_store::ObjectStore;
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode};
use storage::{
    block::BlockMeta,
    bucket::{BlockListing, check_files, list_blocks, read_meta},
};

/// Flags of `import-mimir`.
#[derive(Debug, Args)]
pub(crate) struct ImportMimir {
    #[command(flatten)]
    bucket: Location,
    /// The bucket of Mimir or Cortex in Thanos's objstore YAML, with their storage prefix as `prefix`. It is only read
    #[arg(
        long = "objstore-from.config-file",
        value_name = "FILE",
        required_unless_present = "source",
        conflicts_with = "source"
    )]
    source_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(long = "objstore-from.config", value_name = "YAML", allow_hyphen_values = true)]
    source: Option<Secret>,
    /// Import only this tenant, optionally under another name (repeatable)
    #[arg(long, value_name = "ID[=NEW]")]
    tenant: Vec<String>,
    /// External label of the receivers, NAME=VALUE (repeatable), so that the history continues in their series
    #[arg(long = "label", env = "NARTHEX_LABEL", value_name = "NAME=VALUE", value_parser = crate::settings::label, value_delimiter = ',')]
    labels: Vec<(String, String)>,
    /// List what would be copied, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    repeat: Repeat,
}

impl ImportMimir {
    /// Copies the blocks that the bucket lacks. The exit code is 1 if one could not be copied.
    pub(super) async fn run(self, env: &Env) -> Result<ExitCode> {
        let source = open_given(env, &self.source, &self.source_file)?.context("give --objstore-from.config-file")?;
        let names = BTreeMap::from_iter(
            self.tenant
                .iter()
                .map(|text| text.split_once('=').unwrap_or((text, text))),
        );
        ensure!(names.len() == self.tenant.len(), "--tenant names a tenant twice");
        let mut tenants = mimir::tenants(&source).await.context("list the source bucket")?;
        tenants.retain(|(id, _)| names.is_empty() || names.contains_key(id.as_str()));
        if let Some(name) = names.keys().find(|name| tenants.iter().all(|(id, _)| id != *name)) {
            bail!("the source bucket has no tenant {name:?}");
        }
        let bucket = self.bucket.open_named(env)?;
        let mut target = Adopter::open(env, &bucket, self.bucket.embedding_dir(), self.repeat.clone()).await?;
        target.dry_run = self.dry_run;
        let (mut found, mut failed) = (0, 0);
        for (id, dir) in &tenants {
            if is_deleted(&*source, id).await? {
                say(format_args!("{id}: skipped, since the tenant is marked for deletion"));
                failed += usize::from(!names.is_empty());
                continue;
            }
            let name = names.get(id.as_str()).copied().unwrap_or(id);
            let mut blocks = list_blocks(dir).await?;
            blocks.retain(|_, block| block.is_complete() && !block.is_marked_for_deletion());
            if blocks.is_empty() && !names.is_empty() {
                say(format_args!("{id}: the tenant has no complete block"));
                failed += 1;
            }
            let mut plans = Vec::new();
            for block in blocks.values_mut() {
                plans.push(Box::pin(self.plan(&mut target, (dir, block), name)).await);
            }
            // One request extends a deletion to all new blocks of the tenant.
            let new = plans
                .iter()
                .flatten()
                .filter(|(_, outcome)| *outcome == Outcome::Planned);
            if !self.dry_run {
                let new = Vec::from_iter(new.map(|(meta, _)| meta));
                target.apply_deletions(&new, |_| true).await?;
            }
            for ((ulid, block), plan) in blocks.iter().zip(plans) {
                let outcome = match plan {
                    Ok((meta, Outcome::Planned)) if !self.dry_run => Box::pin(target.remote((dir, block), meta)).await,
                    plan => plan.map(|(_, outcome)| outcome),
                };
                let outcome = outcome.map(|outcome| match outcome {
                    Outcome::Added { .. } => "copied",
                    Outcome::Present(_) => "already imported",
                    Outcome::Deleted => Outcome::DELETED,
                    Outcome::Planned => "would be copied",
                });
                (found, failed) = (found + 1, failed + usize::from(outcome.is_err()));
                say(format_args!(
                    "{id}/{ulid}: {}",
                    outcome.map_or_else(|error| format!("{error:#}"), str::to_owned)
                ));
            }
        }
        ensure!(
            found > 0,
            "the source bucket has no blocks under TENANT/ULID; does it need a `prefix`, such as blocks?"
        );
        say(format_args!("{found} blocks, {failed} failed"));
        Ok(exit_code(failed == 0))
    }

    /// Plans the import of a block, and reduces `block` to the files to copy.
    async fn plan(
        &self,
        target: &mut Adopter<'_>,
        (source, block): (&dyn ObjectStore, &mut BlockListing),
        tenant: &str,
    ) -> Result<(BlockMeta, Outcome)> {
        Tenant::new(tenant).context("rename the tenant with --tenant=ID=NEW")?;
        let original = read_meta(source, block.ulid).await?;
        ensure!(
            mimir::wrote(&original),
            "it has external labels, so copy it with `tools bucket replicate`"
        );
        let problems = check_files(&block.files, &original);
        ensure!(problems.is_empty(), "{}", problems.join("; "));
        block.files.retain(|name, _| holds_samples(name));
        let own = [(TENANT_LABEL, tenant), (COPY_LABEL, "import")].map(|(name, value)| (name.into(), value.into()));
        let description = Description {
            labels: self.labels.iter().cloned().chain(own).collect(),
            source: "import",
            lineage: Lineage::Own,
        };
        target.plan(original, description, &Labels::empty()).await
    }
}

async fn is_deleted(source: &dyn ObjectStore, tenant: &str) -> Result<bool> {
    for dir in [format!("{tenant}/markers"), format!("__markers__/{tenant}")] {
        if get_optional(source, &format!("{dir}/tenant-deletion-mark.json").into())
            .await?
            .is_some()
        {
            return Ok(true);
        }
    }
    Ok(false)
}
