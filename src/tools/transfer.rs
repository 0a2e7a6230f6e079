//! `narthex tools bucket replicate`: copies blocks to another bucket. It can be repeated.

use super::{
    bucket::{Location, TempDir, open_given},
    exit_code,
};
use crate::{
    backup::{
        copy::{admit, copy_block, get, get_optional, known_damage, put},
        deletions::{Target, check_known, describe, hides_present, in_force, is_older, is_within},
        inventory::{Block, Inventory},
        objects::{self, Kind},
    },
    notices::{self, RetentionNotice},
    ops::banner::say,
    settings::duration,
};
use anyhow::{Context, anyhow, bail, ensure};
use clap::Args;
use config::Secret;
use model::{env::Env, external::TENANT_LABEL, matcher::Matcher, tenant::DEFAULT_TENANT};
use object_store::ObjectStore;
use std::{collections::BTreeSet, path::PathBuf, process::ExitCode, time::Duration};
use storage::{
    block::{BlockInfo, BlockMeta},
    bucket::{
        DeletionRequest, DeletionState, Ownership, expect_blocks, list_deletion_states, removed_blocks,
        settle_expected_blocks, vanished_blocks,
    },
    compact::BlockEditor,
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
    /// Do not apply this deletion, which only the target has, to the copies (repeatable)
    #[arg(long, value_name = "ID")]
    undo_deletion: Vec<Ulid>,
}

impl Replicate {
    /// Copies the selected blocks. The exit code is 1 if a block could not be copied.
    pub(super) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let selector = self.matcher.as_deref().map(promql::parse::parse_selector).transpose();
        let selector = selector.context("--matcher")?.unwrap_or_default();
        let (source, target) = (
            self.bucket.open(env)?,
            open_given(env, &self.target, &self.target_file)?,
        );
        let target = target.context("give --objstore-to.config-file")?;
        let mut listed = Inventory::read(&*source).await?;
        listed.find_orphans(&*source).await?;
        let mut blocks = Vec::from_iter(listed.live());
        let is_live = |id: &Ulid| blocks.iter().any(|block| block.listing.ulid == *id);
        if let Some(id) = self.id.iter().find(|id| !is_live(id)) {
            bail!("block {id} is not in the bucket, or is marked for deletion");
        }
        blocks.retain(|block| self.id.is_empty() || self.id.contains(&block.listing.ulid));
        let present = Inventory::read(&*target).await?;
        if present.blocks.is_empty() {
            Ownership::read(&*source).await?.pass_on(&*target).await?;
        }
        let metas = blocks.iter().filter_map(|block| block.whole().ok());
        let selected = Vec::from_iter(metas.filter(|meta| self.selects(meta, &selector)));
        if selected.is_empty() {
            tracing::warn!("the source bucket has no block that is selected");
        }
        let destination = Target {
            env,
            store: &*target,
            present: &present,
            default_tenant: DEFAULT_TENANT,
        };
        // Copy deletions before blocks, so that the target never serves deleted samples.
        let in_source = self.copy_deletions(&*source, &destination, &selected).await?;
        let missing = Vec::from_iter(selected.iter().copied().filter(|meta| !present.holds(meta)));
        let mut own = list_deletion_states(&*target).await?;
        own.retain(|stored| !in_source.contains(&stored.request.deletion_id()));
        check_known(&own, &self.undo_deletion)?;
        let applied = (destination.apply((&own, &self.undo_deletion), &missing, |_| true)).await?;
        applied.notes.iter().for_each(|note| tracing::warn!("{note}"));
        let uncovered = extend_deletions(&*source, &destination, &missing, &self.undo_deletion).await?;
        let (scratch, now) = (TempDir::new(env), env.clock.now());
        let open = |store| BlockEditor::open(env.clone(), store, &scratch.path);
        let (originals, copies) = (open(source.clone()).await?, open(target.clone()).await?);
        let matters = |policy: &RetentionNotice| missing.iter().any(|meta| policy.expires(meta, now));
        let policies = notices::read_confirmed(&*target, env, matters).await?;
        let mut lost = vanished_blocks(&*source, now).await?;
        lost.retain(|meta| self.id.is_empty() && self.selects(meta, &selector) && !present.holds(meta));
        expect_blocks(&*target, &Vec::from_iter(&lost), now).await?;
        for meta in &lost {
            say(format_args!(
                "{}: it is missing from the source; `tools bucket verify` names the remedies",
                meta.ulid
            ));
        }
        if self.matcher.is_none() && self.id.is_empty() {
            objects::copy_rules(&*source, &*target).await?;
        }
        let (mut copied, mut failed) = (0, lost.len() + uncovered);
        for block in blocks {
            let id = block.listing.ulid;
            let copy = async {
                let meta = block.whole().map_err(|problem| anyhow!(problem))?;
                if !self.selects(meta, &selector) {
                    return Ok(());
                }
                if let Some(holder) = present.holder(meta) {
                    let mut undone = own.iter().map(|stored| &*stored.request);
                    let is_undone = |request: &&DeletionRequest| {
                        self.undo_deletion.contains(&request.deletion_id()) && request.covers(meta)
                    };
                    if let Some(deletion) = undone.find(is_undone).map(|request| request.deletion_id()) {
                        bail!(
                            "the target has it without the samples of {deletion}; `tools bucket upload-blocks --undo-deletion` adds them"
                        );
                    }
                    let Some(reason) = known_damage(&copies, holder).await? else {
                        ensure!(meta.open_losses().is_empty(), "{}", meta.open_losses().join("; "));
                        return Ok(());
                    };
                    ensure!(
                        holder == id,
                        "the target's block {holder} is damaged ({reason}); run `verify --repair --objstore-from.config-file` there"
                    );
                }
                if let Some(reason) = applied.refused.get(&id) {
                    bail!("{reason}");
                }
                let damage = known_damage(&originals, id).await?;
                // A damaged block is better than none, but does not replace another copy.
                if damage.is_none() || !present.blocks.contains_key(&id) {
                    replicate_block(env, (&*source, &*target), (block, meta), &present).await?;
                    say(format_args!("{id}: copied"));
                    copied += 1;
                }
                if let Some(reason) = damage {
                    bail!("it is damaged in the source: {reason}");
                }
                ensure!(meta.open_losses().is_empty(), "{}", meta.open_losses().join("; "));
                ensure!(
                    !policies.iter().any(|policy| policy.expires(meta, now)),
                    "it is past the retention of the target's compactor"
                );
                anyhow::Ok(())
            };
            if let Err(error) = Box::pin(copy).await {
                say(format_args!("{id}: {error:#}"));
                failed += 1;
            }
        }
        if copied > 0 {
            settle_expected_blocks(&*target, now).await?;
        }
        say(format_args!("{copied} blocks copied, {failed} failed"));
        Ok(exit_code(failed == 0))
    }

    /// Copies the deletion requests that the target lacks, and returns the IDs of the source's deletions. With
    /// `--matcher` or `--id` it omits the requests of other tenants, so that their selectors are not disclosed to the
    /// target.
    async fn copy_deletions(
        &self,
        source: &dyn ObjectStore,
        target: &Target<'_>,
        selected: &[&BlockMeta],
    ) -> anyhow::Result<BTreeSet<Ulid>> {
        let known = BTreeSet::from_iter(objects::deletions(target.store).await?);
        let mut paths = objects::deletions(source).await?;
        let stored = list_deletion_states(source).await?;
        let blocks = || selected.iter().copied().chain(target.present.metas());
        let labels = blocks().filter_map(|meta| meta.thanos.as_ref()?.labels.get(TENANT_LABEL));
        let tenants = BTreeSet::from_iter(labels.map(String::as_str));
        let is_wanted = |request: &DeletionRequest| {
            (self.matcher.is_none() && self.id.is_empty())
                || tenants.contains(request.tenant())
                || blocks().any(|meta| request.covers(meta))
        };
        let requests = || stored.iter().map(|stored| &*stored.request);
        let id_of = |path: &object_store::path::Path| match Kind::of(path.as_ref()) {
            Some(Kind::Deletion(id) | Kind::DeletionState(id)) => Some(id),
            _ => None,
        };
        let wanted = requests().filter(|request| is_wanted(request));
        let mut wanted = BTreeSet::from_iter(wanted.flat_map(|request| [request.id(), request.deletion_id()]));
        wanted.extend(known.iter().filter_map(id_of));
        paths.retain(|path| !known.contains(path) && id_of(path).is_some_and(|id| wanted.contains(&id)));
        // Copy requests last, so that a reader never sees a request without its cancellation record.
        let is_request = |path: &object_store::path::Path| matches!(Kind::of(path.as_ref()), Some(Kind::Deletion(_)));
        paths.sort_by_key(is_request);
        let known = BTreeSet::from_iter(known.iter().filter_map(id_of));
        for path in paths {
            // Skip an object that a cancellation has removed since the listing.
            let Some(content) = get_optional(source, &path).await? else {
                continue;
            };
            put(target.store, &path, content).await?;
            let new = id_of(&path).filter(|id| is_request(&path) && !known.contains(id));
            let request = requests().find(|request| Some(request.id()) == new);
            if let Some(warning) = request.and_then(|request| hides_present(request, target.present)) {
                tracing::warn!("{warning}");
            }
        }
        Ok(requests().map(DeletionRequest::deletion_id).collect())
    }

    fn selects(&self, meta: &BlockInfo, selector: &[Matcher]) -> bool {
        let value = |name: &str| meta.thanos.as_ref()?.labels.get(name).map(String::as_str);
        let resolution = Duration::from_millis(meta.resolution().unsigned_abs());
        (self.resolution.is_empty() || self.resolution.contains(&resolution))
            && (self.compaction.is_empty() || self.compaction.contains(&meta.compaction.level))
            && selector
                .iter()
                .all(|matcher| matcher.matches(value(&matcher.name).unwrap_or("")))
    }
}

/// Extends the target's deletions that can no longer be cancelled to the copies of blocks that either bucket has
/// removed because all their samples were deleted. `missing` are the blocks about to be copied. Returns the number of
/// deletions that cannot be extended to all such copies.
async fn extend_deletions(
    source: &dyn ObjectStore,
    target: &Target<'_>,
    missing: &[&BlockMeta],
    undone: &[Ulid],
) -> anyhow::Result<usize> {
    let (mut stored, mut uncovered) = (list_deletion_states(target.store).await?, 0);
    stored.retain(|stored| !undone.contains(&stored.request.deletion_id()));
    if stored.is_empty() {
        return Ok(uncovered);
    }
    let mut removed = removed_blocks(source).await?;
    removed.extend(removed_blocks(target.store).await?);
    let is_removed = |meta: &&BlockMeta| removed.contains(meta.compaction.sources.first().unwrap_or(&meta.ulid));
    let copies = Vec::from_iter(missing.iter().copied().chain(target.present.metas()).filter(is_removed));
    // Extend only deletions that can no longer be cancelled. Before that, no block is removed for having lost all its
    // samples, and a cancellation in the source would not reach a request that exists only in the target.
    let finals = stored.iter().filter(|stored| stored.state == DeletionState::Final);
    let finals = BTreeSet::from_iter(finals.map(|stored| stored.request.deletion_id()));
    for (id, parts) in in_force(&stored) {
        let is_emptied = |meta: &&BlockMeta| {
            finals.contains(&id) && is_removed(meta) && is_older(meta, parts[0]) && is_within(meta, &parts)
        };
        let emptied = Vec::from_iter(copies.iter().copied().filter(is_emptied));
        let extension = target.plan(&parts, &emptied)?;
        target.extend(&extension).await?;
        if extension.covered > 0 {
            say(format_args!(
                "{}: extended to {} blocks",
                describe(parts[0]),
                extension.covered
            ));
        }
        if extension.is_partial() {
            let name = describe(parts[0]);
            say(format_args!(
                "{name} does not cover all copies of older blocks; repeat it on the target"
            ));
            uncovered += usize::from(parts[0].has_terms());
        }
    }
    Ok(uncovered)
}

async fn replicate_block(
    env: &Env,
    (source, target): (&dyn ObjectStore, &dyn ObjectStore),
    (block, meta): (&Block, &BlockMeta),
    present: &Inventory,
) -> anyhow::Result<()> {
    let id = block.listing.ulid;
    let copied = copy_block((source, target), &block.listing, None).await?;
    copied.verify(env, target).await?;
    admit(target, meta).await?;
    present.release(target, id).await?;
    for path in objects::marks(&block.listing, block.quarantine.is_some()) {
        put(target, &path, get(source, &path).await?).await?;
    }
    copied.publish(target).await
}
