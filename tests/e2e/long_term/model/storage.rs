//! The buckets of the model, in directories or on SeaweedFS, and access to their objects.

use super::Site;
use anyhow::{Context, Result, bail};
use futures::TryStreamExt as _;
use loadtest::harness::s3;
use object_store::{ObjectStore, ObjectStoreExt as _};
use serde_json::Value;
use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
};
use tokio::runtime::Runtime;

pub(super) struct Storage {
    dir: PathBuf,
    server: Option<s3::Bucket>,
    runtime: Runtime,
}

impl Storage {
    pub(super) fn start(dir: &Path) -> Result<Self> {
        let server = match std::env::var("NARTHEX_BUCKET").as_deref() {
            Err(_) => None,
            Ok("seaweedfs") => Some(s3::seaweedfs(dir)?.context("SeaweedFS is not installed")?),
            Ok(other) => bail!("NARTHEX_BUCKET cannot be {other}"),
        };
        Ok(Self {
            dir: dir.to_owned(),
            server,
            runtime: Runtime::new()?,
        })
    }

    pub(super) fn site(&self, name: &str) -> Result<Site> {
        let mut site = Site::new(&self.dir, name)?;
        if let Some(server) = &self.server {
            let mut document: Value = serde_saphyr::from_str(&server.document)?;
            document["prefix"] = name.into();
            site.document = document.to_string();
        }
        Ok(site)
    }

    fn with<T>(&self, site: &Site, work: impl AsyncFnOnce(&dyn ObjectStore) -> Result<T>) -> Result<T> {
        let env = node::env::real(self.runtime.handle().clone());
        self.runtime
            .block_on(async { work(&*objstore::open_document(&site.document, &env)?.store).await })
    }

    pub(super) fn list(&self, site: &Site) -> Result<BTreeSet<String>> {
        self.with(site, async |store| {
            Ok(store
                .list(None)
                .map_ok(|object| object.location.to_string())
                .try_collect()
                .await?)
        })
    }

    /// The IDs of the blocks without a `meta.json`.
    pub(super) fn unfinished_uploads(&self, site: &Site) -> Result<BTreeSet<String>> {
        let objects = self.list(site)?;
        let folders = objects.iter().filter_map(|path| Some(path.split_once('/')?.0));
        let is_unfinished = |id: &&str| id.starts_with("01") && !objects.contains(&format!("{id}/meta.json"));
        Ok(folders.filter(is_unfinished).map(str::to_owned).collect())
    }

    /// The ID and `meta.json` of each block that is not marked for deletion.
    pub(super) fn live_blocks(&self, site: &Site) -> Result<Vec<(String, Value)>> {
        let objects = self.list(site)?;
        let ids = objects.iter().filter_map(|path| path.strip_suffix("/meta.json"));
        self.with(site, async |store| {
            let mut blocks = Vec::new();
            for id in ids.filter(|id| !objects.contains(&format!("{id}/deletion-mark.json"))) {
                let meta = store.get(&format!("{id}/meta.json").into()).await?.bytes().await?;
                blocks.push((id.to_owned(), serde_json::from_slice(&meta)?));
            }
            Ok(blocks)
        })
    }

    pub(super) fn change(&self, site: &Site, path: &str, change: impl FnOnce(&mut Vec<u8>)) -> Result<()> {
        self.with(site, async |store| {
            let mut bytes = store.get(&path.into()).await?.bytes().await?.to_vec();
            change(&mut bytes);
            Ok(store.put(&path.into(), bytes.into()).await.map(drop)?)
        })
    }

    /// Removes the objects whose paths start with `prefix`.
    pub(super) fn remove(&self, site: &Site, prefix: &str) -> Result<()> {
        let objects = self.list(site)?;
        self.with(site, async |store| {
            for path in objects.into_iter().filter(|path| path.starts_with(prefix)) {
                store.delete(&path.into()).await?;
            }
            Ok(())
        })
    }
}
