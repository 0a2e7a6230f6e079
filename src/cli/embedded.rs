//! Refuses the first start with a configured bucket while that would hide the history in the embedded one.

use crate::{
    backup::{
        inventory::Inventory,
        objects::{self, Kind},
    },
    settings::{Settings, bucket},
};
use anyhow::{Context as _, bail};
use ingest::settings::EMBEDDED_LEFT_FILE;
use model::env::{Env, Fs};
use std::{collections::BTreeSet, path::Path};
use storage::{
    bucket::{ObjectStore, list_blocks},
    file::if_exists,
    gateway::newest_known_block,
};

/// The file whose presence shows that the node's last start was with its embedded bucket.
const EMBEDDED_USED_FILE: &str = "embedded-bucket-used";

/// Fails if a node that ingests with these settings would lose sight of its embedded bucket's blocks, deletions or rule
/// groups. Otherwise records which bucket it uses.
pub(super) async fn check(settings: &Settings, env: &Env) -> anyhow::Result<()> {
    let (fs, dir) = (&*env.fs, &settings.data_dir);
    let (used, left) = (dir.join(EMBEDDED_USED_FILE), dir.join(EMBEDDED_LEFT_FILE));
    if !settings.has_bucket() {
        record(fs, &used, &left);
        return Ok(());
    }
    let was_used = fs.size(&used).is_ok();
    let (Ok(embedded), true) = (bucket::open_own(dir, env), was_used || fs.size(&left).is_err()) else {
        return Ok(());
    };
    let (configured, cache) = (bucket::open(settings, env)?, dir.join("gateway"));
    if std::path::absolute(&configured.shown)? == std::path::absolute(&embedded.shown)? {
        return Ok(());
    }
    if was_used || !has_moved_on(fs, dir, &*embedded.store).await? {
        if settings.objstore_leave_embedded {
            // Otherwise the blocks that it knows would count as lost.
            if_exists(fs.remove_dir(&cache)).with_context(|| format!("remove {}", cache.display()))?;
        } else if let Some(missing) = uncopied(&*embedded.store, &*configured.store).await? {
            let file = settings.objstore_config_file.as_deref();
            bail!(
                "the embedded bucket has {missing} that the configured bucket lacks. Copy them with `narthex tools bucket \
                 replicate --data.dir={} --objstore-to.config-file={}`, or leave them behind with --objstore.leave-embedded",
                dir.display(),
                file.unwrap_or("BUCKET.yml".as_ref()).display()
            );
        }
    }
    record(fs, &left, &used);
    Ok(())
}

/// Replaces the marker `old` with `new`. A full disk must not stop the start, and the next one tries again.
fn record(fs: &dyn Fs, new: &Path, old: &Path) {
    let write = || {
        if_exists(fs.remove_file(old))?;
        if fs.size(new).is_err() {
            new.parent().map_or(Ok(()), |dir| fs.create_dir(dir))?;
            storage::file::replace(fs, new, b"")?;
        }
        std::io::Result::Ok(())
    };
    if let Err(error) = write() {
        tracing::warn!(%error, "cannot write {}", new.display());
    }
}

/// Whether a node of an earlier release, which has no marker, has cut or seen a later block than the `embedded` bucket's.
async fn has_moved_on(fs: &dyn Fs, dir: &Path, embedded: &dyn ObjectStore) -> anyhow::Result<bool> {
    let listed = list_blocks(embedded).await.context("list the embedded bucket")?;
    let local = fs.list(&dir.join("blocks")).unwrap_or_default();
    let local = || local.iter().filter_map(|entry| entry.name.parse().ok()).max();
    Ok(newest_known_block(fs, &dir.join("gateway")).or_else(local) > listed.into_keys().next_back())
}

/// Describes what only the `embedded` bucket has, if anything.
async fn uncopied(embedded: &dyn ObjectStore, configured: &dyn ObjectStore) -> anyhow::Result<Option<String>> {
    let own = Inventory::read(embedded).await.context("read the embedded bucket")?;
    if own.live().next().is_none() && objects::list(embedded, objects::RULES_DIR).await?.is_empty() {
        return Ok(None);
    }
    let present = Inventory::read(configured).await;
    let present = present.context("compare the configured bucket with the embedded one")?;
    let blocks = own.live().filter_map(|block| block.whole().ok());
    let blocks = blocks.filter(|meta| !present.holds(meta)).count();
    let mut groups = objects::uncopied_rules(embedded, configured).await?;
    groups.retain(|path| matches!(Kind::of(path.as_ref()), Some(Kind::RuleGroup(_))));
    // The objects of a deletion are its requests and the record of its cancellation.
    let copied = BTreeSet::from_iter(objects::deletions(configured).await?);
    let mut deletions = objects::deletions(embedded).await?;
    deletions.retain(|path| !copied.contains(path) && Kind::of(path.as_ref()).is_some());
    let (groups, deletions) = (groups.len(), deletions.len());
    let text = format!("{blocks} blocks, {deletions} records of deletions and {groups} rule groups");
    Ok((blocks + deletions + groups > 0).then_some(text))
}
