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
use model::env::Env;
use storage::{
    bucket::{ObjectStore, list_blocks, list_deletions},
    file::if_exists,
    gateway::newest_known_block,
};

/// Fails if a node that ingests with these settings would lose sight of its embedded bucket's blocks, deletions or rule groups.
pub(super) async fn check(settings: &Settings, env: &Env) -> anyhow::Result<()> {
    let (dir, marker) = (&settings.data_dir, settings.data_dir.join(EMBEDDED_LEFT_FILE));
    let Ok(embedded) = bucket::open_own(dir, env) else {
        return Ok(());
    };
    let is_left = env.fs.read(&marker).is_ok();
    if !settings.has_bucket() {
        return match is_left {
            true => (env.fs.remove_file(&marker)).with_context(|| format!("remove {}", marker.display())),
            false => Ok(()),
        };
    }
    if is_left {
        return Ok(());
    }
    let (configured, cache) = (bucket::open(settings, env)?, dir.join("gateway"));
    if std::path::absolute(&configured.shown)? == std::path::absolute(&embedded.shown)? {
        return Ok(());
    }
    let listed = list_blocks(&*embedded.store).await;
    let newest = listed.context("list the embedded bucket")?.into_keys().next_back();
    // A node of an earlier release has no marker. If it has used another bucket, it has seen a later block there.
    if newest_known_block(&*env.fs, &cache) <= newest {
        if settings.objstore_leave_embedded {
            // Otherwise the blocks that it knows would count as lost.
            if_exists(env.fs.remove_dir(&cache)).with_context(|| format!("remove {}", cache.display()))?;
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
    // Without the marker, the next start only repeats the check.
    if let Err(error) = storage::file::replace(&*env.fs, &marker, b"") {
        tracing::warn!(%error, "cannot write {}", marker.display());
    }
    Ok(())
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
    let (mut deletions, copied) = (list_deletions(embedded).await?, list_deletions(configured).await?);
    deletions.retain(|request| copied.iter().all(|copy| copy.id() != request.id()));
    let (groups, deletions) = (groups.len(), deletions.len());
    let text = format!("{blocks} blocks, {deletions} deletions and {groups} rule groups");
    Ok((blocks + deletions + groups > 0).then_some(text))
}
