//! `narthex tools bucket verify`: checks blocks, and repairs them.

use super::{ListedBlock, Options, TempDir, find, open_given, print, shown};
use anyhow::{Context, ensure};
use clap::Args;
use config::Secret;
use model::env::Env;
use object_store::ObjectStore;
use serde_json::json;
use std::{path::PathBuf, process::ExitCode};
use storage::{
    block::BlockInfo,
    bucket::{list_block, mark_for_deletion, read_meta},
    compact::{BlockEditor, CompactError, Outcome, Repair, file_problems, missing_successors, recover_metas},
};
use ulid::Ulid;

/// Flags of `verify`.
#[derive(Debug, Args)]
pub struct Verify {
    #[command(flatten)]
    options: Options,
    /// Fetch each block, check its checksums and read every sample
    #[arg(long)]
    deep: bool,
    /// Restore blocks without a successor, and replace damaged ones: from an intact copy, or else without the damaged chunks. Implies --deep
    #[arg(long)]
    repair: bool,
    /// Give up the samples that have no intact copy, so that queries of their time work again
    #[arg(long, requires = "repair")]
    accept_loss: bool,
    /// A backup or a replica to take intact samples from, in Thanos's objstore YAML
    #[arg(
        long = "objstore-from.config-file",
        value_name = "FILE",
        requires = "repair",
        conflicts_with = "copy"
    )]
    copy_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(
        long = "objstore-from.config",
        value_name = "YAML",
        requires = "repair",
        allow_hyphen_values = true
    )]
    copy: Option<Secret>,
    /// Check only this block (repeatable)
    #[arg(long, value_name = "ULID")]
    id: Vec<Ulid>,
}

/// The result for one block. An error describes a problem that remains.
type Finding = Result<String, String>;

impl Verify {
    pub(in crate::tools) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let (store, mut blocks) = find(&self.options, env).await?;
        let dir = TempDir::new(env);
        let open = |store| BlockEditor::open(env.clone(), store, &dir.path);
        for id in &self.id {
            ensure!(
                blocks.iter().any(|block| block.listing.ulid == *id)
                    || open(store.clone())
                        .await?
                        .vanished()
                        .await?
                        .iter()
                        .any(|meta| meta.ulid == *id),
                "block {id} is not in the bucket"
            );
        }
        let is_chosen = |block: &ListedBlock| self.id.is_empty() || self.id.contains(&block.listing.ulid);
        let mut undescribed = Vec::new();
        for block in blocks
            .iter()
            .filter(|block| self.repair && is_chosen(block) && block.meta.is_err())
        {
            // Tell damage from a request that failed.
            match read_meta(&*store, block.listing.ulid).await {
                Err(error @ storage::bucket::BucketError::Store { .. }) if !error.is_not_found() => {
                    return Err(error.into());
                }
                read => undescribed.extend(read.is_err().then_some(&block.listing)),
            }
        }
        let recovered = recover_metas(&*store, &undescribed).await?;
        for listing in undescribed
            .iter()
            .filter(|listing| self.accept_loss && listing.is_complete() && !recovered.contains(&listing.ulid))
        {
            mark_for_deletion(
                &*store,
                listing.ulid,
                "damaged; the loss was accepted",
                env.clock.now() / 1000,
            )
            .await?;
        }
        if !undescribed.is_empty() {
            (_, blocks) = find(&self.options, env).await?;
        }
        blocks.retain(is_chosen);
        // Repair finer blocks first, because coarser ones can be made from them.
        blocks.sort_by_key(|block| block.meta.as_ref().map_or(0, |meta| meta.resolution()));
        let orphans = missing_successors(&*store).await?;
        let copy = match open_given(env, &self.copy, &self.copy_file)? {
            Some(copy) => Some(open(copy).await?),
            None => None,
        };
        let (mut editor, mut findings) = (open(store.clone()).await?, std::collections::BTreeMap::new());
        for block in &mut blocks {
            let ulid = block.listing.ulid;
            let mut finding = self
                .check(block, &editor)
                .await
                .with_context(|| format!("verify block {ulid}"))?;
            if orphans.contains(&ulid) {
                finding = self.restore(ulid, finding, &editor).await;
            } else if self.repair
                && let Err(problem) = &finding
            {
                // Earlier repairs may have changed the bucket.
                (editor, block.listing) = (open(store.clone()).await?, list_block(&*store, ulid).await?);
                finding = self.repair(block, problem, (&editor, &*store), copy.as_ref()).await;
            } else if finding.is_ok()
                && let Some(losses) = self.losses(block, &editor, copy.as_ref()).await?
            {
                finding = losses;
            }
            findings.insert(ulid, finding);
        }
        for meta in editor.vanished().await? {
            if self.id.is_empty() || self.id.contains(&meta.ulid) {
                findings.insert(meta.ulid, self.vanished(&meta, &editor, copy.as_ref()).await?);
            }
        }
        let rows = findings
            .iter()
            .map(|(ulid, Ok(result) | Err(result))| json!({"ulid": ulid, "result": result}));
        print(self.options.output, &Vec::from_iter(rows));
        Ok(crate::tools::exit_code(findings.values().all(Result::is_ok)))
    }

    async fn check(&self, block: &ListedBlock, editor: &BlockEditor) -> anyhow::Result<Finding> {
        let mut problems = match &block.meta {
            Ok(meta) => file_problems(&block.listing, meta),
            Err(reason) => vec![reason.clone()],
        };
        if problems.is_empty() && (self.deep || self.repair) {
            match editor.verify(&block.listing).await {
                Err(CompactError::Damaged { reason, .. }) => problems.push(reason),
                verified => verified?,
            }
        }
        if !problems.is_empty() {
            return Ok(Err(problems.join("; ")));
        }
        let released = self.repair && editor.release(block.listing.ulid).await?;
        Ok(Ok(if released { "ok; quarantine lifted" } else { "ok" }.to_owned()))
    }

    /// Reports, refills or accepts what an intact block has lost in an earlier repair.
    async fn losses(
        &self,
        block: &ListedBlock,
        editor: &BlockEditor,
        copy: Option<&BlockEditor>,
    ) -> anyhow::Result<Option<Finding>> {
        let losses = block
            .meta
            .as_ref()
            .map(|meta| meta.open_losses())
            .unwrap_or_default()
            .join("; ");
        if losses.is_empty() || block.listing.is_marked_for_deletion() {
            return Ok(None);
        }
        let mut ulid = block.listing.ulid;
        if let Some(copy) = copy {
            match editor.refill(ulid, copy).await {
                Ok(Some(new)) if new.open_losses().is_empty() => {
                    return Ok(Some(Ok(format!(
                        "{losses}; replaced by {}, which has them again",
                        new.ulid
                    ))));
                }
                Ok(new) => ulid = new.map_or(ulid, |new| new.ulid),
                // The repair of another block has replaced this one.
                Err(CompactError::Obsolete) => return Ok(None),
                Err(error) => return Ok(Some(Err(format!("{losses}; repair failed: {error}")))),
            }
        }
        if self.accept_loss {
            editor.accept_losses(ulid).await?;
        }
        Ok(Some(self.loss(&losses)))
    }

    async fn vanished(
        &self,
        meta: &BlockInfo,
        editor: &BlockEditor,
        copy: Option<&BlockEditor>,
    ) -> anyhow::Result<Finding> {
        let (from, to) = (shown(meta.min_time), shown(meta.max_time));
        let mut text = format!("vanished with samples from {from} to {to}");
        if let Some(copy) = copy {
            match editor.repair_vanished(meta, copy).await {
                Ok(_) => return Ok(Ok(text + "; replaced without loss")),
                Err(CompactError::Refused(reason)) => text += &format!("; repair failed: {reason}"),
                Err(error) => return Ok(Err(format!("{text}; repair failed: {error}"))),
            }
        }
        if self.accept_loss {
            editor.accept_vanished(meta).await?;
        }
        Ok(self.loss(&text))
    }

    /// The finding for samples that stay lost.
    fn loss(&self, text: &str) -> Finding {
        match self.accept_loss {
            true => Ok(format!("{text}; the loss is accepted")),
            false => Err(format!(
                "{text}; queries fail until `tools restore` or `verify --repair --accept-loss`"
            )),
        }
    }

    /// Handles a block that is marked as replaced but whose replacement is lost: adds that problem to the block's
    /// `finding`, and with `--repair` restores the block.
    async fn restore(&self, ulid: Ulid, finding: Finding, editor: &BlockEditor) -> Finding {
        let lost = "marked as replaced, but its successor is missing or damaged";
        let problem = finding
            .as_ref()
            .map_or_else(|own| format!("{own}; {lost}"), |_| lost.to_owned());
        if !self.repair {
            return Err(format!("{problem}; --repair or the compactor restores it"));
        }
        match editor.restore(ulid).await {
            Ok(()) if finding.is_ok() => Ok(format!("{problem}; restored")),
            Ok(()) => Err(format!("{problem}; restored, so repeat the repair")),
            Err(error) => Err(format!("{problem}; repair failed: {error}")),
        }
    }

    async fn repair(
        &self,
        block: &ListedBlock,
        problem: &str,
        (editor, store): (&BlockEditor, &dyn ObjectStore),
        copy: Option<&BlockEditor>,
    ) -> Finding {
        if block.listing.is_marked_for_deletion() {
            return Ok(format!("{problem}; already marked for deletion"));
        }
        let old = block.meta.as_ref()?;
        let remedy = match editor.repair_from(old.ulid, copy, self.accept_loss).await {
            Ok(Repair::Healed(new)) => {
                let meta = read_meta(store, new).await.map_err(|error| error.to_string())?;
                if let Some(loss) = meta.open_losses().first() {
                    return Err(format!(
                        "{problem}; replaced by {new}, but {loss}, so repeat the repair"
                    ));
                }
                format!("replaced by {new} without loss")
            }
            Ok(Repair::Discarded) => "marked for deletion, the compactor downsamples it again".to_owned(),
            Ok(Repair::Restored(1)) => {
                "restored from its parent, so repeat any `rewrite` or `restore` of that".to_owned()
            }
            Ok(Repair::Restored(parents)) => {
                format!("restored from its {parents} parents, so repeat any `restore` that merged them")
            }
            Ok(Repair::Salvaged(Outcome::Written(new))) => {
                let (before, after) = (old.stats.num_samples, new.stats.num_samples);
                let remedy = format!("replaced by {} with {after} of {before} samples", new.ulid);
                if self.accept_loss || !new.open_losses().is_empty() {
                    return self.loss(&format!("{problem}; {remedy}"));
                }
                remedy
            }
            Ok(_) => "nothing was readable, marked for deletion".to_owned(),
            Err(error) => return Err(format!("{problem}; repair failed: {error}")),
        };
        Ok(format!("{problem}; {remedy}"))
    }
}
