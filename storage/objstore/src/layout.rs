//! Applies the prefix, the part size and the deletion method to a store.
//!
//! A prefix is used byte for byte. Version 0.1 percent-encoded characters such as `~` and `é` in it, so a bucket that
//! has blocks under the encoded prefix keeps using that one. The choice is made at the first request.

use super::parts::Parts;
use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream::BoxStream};
use model::error::peer_text::Foreign;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, path::Path, prefix::PrefixStore,
};
use std::{fmt, ops::Range, sync::Arc};
use tokio::sync::OnceCell;

/// Maximum number of concurrent [`Deletion::ByHead`] requests of one call.
const DELETIONS_IN_FLIGHT: usize = 10;

/// How objects are deleted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Deletion {
    Native,
    /// By a `HEAD` request with the extension [`Delete`], which the store's HTTP service turns into a `DELETE`. The
    /// deletion thus reuses the URL construction, retries and error mapping of `object_store`.
    ByHead,
}

/// See [`Deletion::ByHead`].
#[derive(Debug, Clone, Copy)]
pub(super) struct Delete {
    /// How many of the directories above the object may be removed once they are empty.
    pub(super) directories: usize,
}

impl Delete {
    async fn send(store: Arc<dyn ObjectStore>, path: Path) -> Result<Path> {
        // The prefix and the top directories of Narthex's own objects stay, because they may have access control lists.
        let kept = 1 + usize::from(path.as_ref().starts_with("narthex-"));
        let mut options = GetOptions::new().with_head(true);
        options.extensions.insert(Self {
            directories: path.parts().count().saturating_sub(kept),
        });
        let Err(mut error) = store.get_opts(&path, options).await else {
            return Ok(path);
        };
        if let Error::PermissionDenied { source, .. } | Error::Generic { source, .. } = &mut error {
            *source = source.to_string().replacen("HEAD", "DELETE", 1).into();
        }
        Err(error)
    }
}

pub(super) fn apply(
    store: Arc<dyn ObjectStore>,
    prefix: &str,
    parts: Parts,
    deletion: Deletion,
) -> Arc<dyn ObjectStore> {
    if prefix.is_empty() && parts == Parts::Unchanged && deletion == Deletion::Native {
        return store;
    }
    let encoded = Path::from(prefix);
    let exact = Path::parse(prefix).unwrap_or_else(|_| {
        tracing::warn!("bucket prefix {prefix:?} is not supported as written (`//`, `.`, `..` or a control character); using {encoded}");
        encoded.clone()
    });
    Arc::new(Layout {
        store,
        exact,
        encoded,
        parts,
        deletion,
        resolved: Arc::default(),
    })
}

#[derive(Clone)]
struct Layout {
    store: Arc<dyn ObjectStore>,
    exact: Path,
    encoded: Path,
    parts: Parts,
    deletion: Deletion,
    resolved: Arc<OnceCell<Arc<dyn ObjectStore>>>,
}

impl Layout {
    fn under(&self, prefix: &Path) -> Arc<dyn ObjectStore> {
        Arc::new(PrefixStore::new(self.store.clone(), prefix.clone()))
    }

    async fn has_blocks(&self, prefix: &Path) -> Result<bool> {
        let in_block = |object: ObjectMeta| {
            let first = object.location.parts().next();
            std::future::ready(first.is_some_and(|first| ulid::Ulid::from_string(first.as_ref()).is_ok()))
        };
        self.under(prefix).list(None).try_any(in_block).await
    }

    async fn prefix(&self) -> Result<&Path> {
        let Self { exact, encoded, .. } = self;
        if exact == encoded {
            return Ok(exact);
        }
        match self.has_blocks(encoded).await {
            Ok(false) => Ok(exact),
            Ok(true) => {
                tracing::warn!(
                    "using the bucket prefix {encoded}, where an earlier version stored blocks; blocks under {exact} \
                     are not read until you move the objects there and restart"
                );
                Ok(encoded)
            }
            // Listing the percent-encoded prefix was forbidden: an access policy may allow only the prefix as
            // configured.
            Err(error) if Foreign::Forbidden.is_in(&error.to_string()) => {
                self.has_blocks(exact).await?;
                tracing::warn!("cannot check {encoded} for blocks of an earlier version: {error}");
                Ok(exact)
            }
            Err(error) => Err(error),
        }
    }

    async fn inner(&self) -> Result<&Arc<dyn ObjectStore>> {
        self.resolved
            .get_or_try_init(|| self.prefix().map_ok(|prefix| self.under(prefix)))
            .await
    }
}

#[async_trait::async_trait]
impl ObjectStore for Layout {
    async fn put_opts(&self, path: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        self.inner().await?.put_opts(path, payload, options).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        self.parts.begin(self.inner().await?.clone(), path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.inner().await?.get_opts(path, options).await
    }

    async fn get_ranges(&self, path: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.inner().await?.get_ranges(path, ranges).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.clone();
        let deleted = async move {
            let store = this.inner().await?.clone();
            Ok(match this.deletion {
                Deletion::Native => store.delete_stream(paths),
                Deletion::ByHead => {
                    let deletions = paths.map_ok(move |path| Delete::send(store.clone(), path));
                    deletions.try_buffered(DELETIONS_IN_FLIGHT).boxed()
                }
            })
        };
        deleted.try_flatten_stream().boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.clone(), prefix.cloned());
        let listed = async move { Ok(this.inner().await?.list(prefix.as_ref())) };
        listed.try_flatten_stream().boxed()
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix, offset) = (self.clone(), prefix.cloned(), offset.clone());
        let listed = async move { Ok(this.inner().await?.list_with_offset(prefix.as_ref(), &offset)) };
        listed.try_flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner().await?.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner().await?.copy_opts(from, to, options).await
    }
}

impl fmt::Display for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.store, self.exact)
    }
}

impl fmt::Debug for Layout {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}
