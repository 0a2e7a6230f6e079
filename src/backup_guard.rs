//! Looks at a bucket before a process first changes it: a backup bucket is refused, and an empty one is founded.

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result, path::Path,
};
use std::{fmt, ops::Range, sync::Arc};
use storage::bucket::Ownership;
use tokio::sync::OnceCell;

/// The object whose presence identifies a backup bucket.
pub(crate) const MARKER: &str = "narthex-backup/backup-bucket.marker";

pub(crate) const MANIFESTS_DIR: &str = "narthex-backup/manifests";
pub(crate) const CHECKSUMS_DIR: &str = "narthex-backup/checksums";

/// Whether `store` holds backups. It also looks for manifests and checksums, because an expiry rule may have removed
/// the marker, and later the manifests.
pub(crate) async fn is_backup_bucket(store: &dyn ObjectStore) -> Result<bool> {
    // An uploader may lack the permission to list.
    let has_any = async |dir: &str| matches!(store.list(Some(&dir.into())).next().await, Some(Ok(_)));
    match store.head(&MARKER.into()).await {
        Err(Error::NotFound { .. }) => Ok(has_any(MANIFESTS_DIR).await || has_any(CHECKSUMS_DIR).await),
        found => found.map(|_| true),
    }
}

/// Wraps `store` so that writes and deletions fail if it holds backups. The first write finds that out.
pub(crate) fn unless_backup(store: Arc<dyn ObjectStore>) -> Arc<dyn ObjectStore> {
    founding(store, None)
}

/// Like [`unless_backup`], and makes `founder` the owner of an empty bucket before any block can be uploaded to it.
pub(crate) fn founding(store: Arc<dyn ObjectStore>, founder: Option<u64>) -> Arc<dyn ObjectStore> {
    let is_backup = Arc::default();
    Arc::new(Guarded {
        store,
        founder,
        is_backup,
        is_founded: Arc::default(),
    })
}

#[derive(Debug, Clone)]
struct Guarded {
    store: Arc<dyn ObjectStore>,
    founder: Option<u64>,
    is_backup: Arc<OnceCell<bool>>,
    is_founded: Arc<OnceCell<()>>,
}

impl Guarded {
    /// Founds an empty bucket before `path` makes it a used one. A failure must not stop an upload, so the next tries
    /// again.
    async fn found(&self, path: &Path) {
        let is_data = !path.as_ref().starts_with("narthex-") || path.as_ref().starts_with("narthex-writers/");
        if let Some(id) = self.founder.filter(|_| is_data)
            && let Err(error) = (self.is_founded)
                .get_or_try_init(|| Ownership::found(&*self.store, [id].into()))
                .await
        {
            tracing::debug!(%error, "cannot found the bucket yet");
        }
    }

    async fn to_change(&self, path: &Path) -> Result<&dyn ObjectStore> {
        let find = async || match is_backup_bucket(&*self.store).await {
            // Without the permission to list, S3 denies access to a missing object.
            Err(Error::PermissionDenied { .. }) => Ok(false),
            found => found,
        };
        match self.is_backup.get_or_try_init(find).await? {
            false => {
                self.found(path).await;
                Ok(&*self.store)
            }
            true => Err(Error::PermissionDenied {
                path: path.to_string(),
                source:
                    "this is a backup bucket, which only `narthex tools backup` may change; restore it into another"
                        .into(),
            }),
        }
    }
}

#[async_trait::async_trait]
impl ObjectStore for Guarded {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.to_change(path).await?.put_opts(path, payload, options).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.to_change(path).await?.put_multipart_opts(path, options).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let check = move |path: Result<Path>| {
            let this = this.clone();
            async move {
                let path = path?;
                this.to_change(&path).await.map(|_| path)
            }
        };
        self.store.delete_stream(paths.then(check).boxed())
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.to_change(to).await?.copy_opts(from, to, options).await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.to_change(to).await?.rename_opts(from, to, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.store.get_opts(path, options).await
    }

    async fn get_ranges(&self, path: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.store.get_ranges(path, ranges).await
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list(prefix)
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        self.store.list_with_offset(prefix, offset)
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.store.list_with_delimiter(prefix).await
    }
}

impl fmt::Display for Guarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.store, f)
    }
}
