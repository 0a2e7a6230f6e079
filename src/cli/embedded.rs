//! Refuses the first start with a configured bucket while that would hide the history in the embedded one.

use crate::{
    backup::{
        inventory::Inventory,
        objects::{self, Kind},
    },
    settings::{Settings, bucket},
};
use anyhow::{Context as _, ensure};
use ingest::settings::EMBEDDED_LEFT_FILE;
use model::env::Env;
use storage::bucket::list_blocks;
use ulid::Ulid;

/// Fails if a node that ingests with these settings would lose sight of its embedded bucket's blocks or rule groups.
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
    let listed = list_blocks(&*embedded.store)
        .await
        .context("list the embedded bucket")?;
    let newest = listed.keys().next_back().copied();
    // A node of an earlier release has no marker. If it has used the configured bucket, it has made a later block.
    let local = env.fs.list(&dir.join("blocks")).unwrap_or_default();
    let newest_local = (local.iter()).filter_map(|entry| entry.name.parse::<Ulid>().ok()).max();
    if !settings.objstore_leave_embedded && newest_local <= newest {
        let own = Inventory::read(&*embedded.store)
            .await
            .context("read the embedded bucket")?;
        let groups = objects::list(&*embedded.store, objects::RULES_DIR).await?;
        if own.live().next().is_some() || !groups.is_empty() {
            let configured = bucket::open(settings, env)?.store;
            let present = Inventory::read(&*configured).await;
            let present = present.context("compare the configured bucket with the embedded one")?;
            let has_uploaded = newest_local.is_none() && present.blocks.keys().next_back().copied() > newest;
            let blocks = own.live().filter_map(|block| block.whole().ok());
            let blocks = blocks.filter(|meta| !present.holds(meta)).count();
            let mut groups = objects::uncopied_rules(&*embedded.store, &*configured).await?;
            groups.retain(|path| matches!(Kind::of(path.as_ref()), Some(Kind::RuleGroup(_))));
            let (groups, dir) = (groups.len(), dir.display());
            let file = settings
                .objstore_config_file
                .as_deref()
                .unwrap_or("BUCKET.yml".as_ref());
            ensure!(
                has_uploaded || blocks + groups == 0,
                "the embedded bucket has {blocks} blocks and {groups} rule groups that the configured bucket lacks. Copy them \
                 with `narthex tools bucket replicate --data.dir={dir} --objstore-to.config-file={}`, or leave them behind \
                 with --objstore.leave-embedded",
                file.display()
            );
        }
    }
    // Without the marker, the next start only repeats the check.
    if let Err(error) = storage::file::replace(&*env.fs, &marker, b"") {
        tracing::warn!(%error, "cannot write {}", marker.display());
    }
    Ok(())
}
