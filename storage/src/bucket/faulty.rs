//! An in-memory bucket that injects faults, for tests. The cluster simulation includes this file too.

use futures::{
    StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMode, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory,
    path::Path,
};
use std::{fmt, sync::Arc};

/// A request, as an [`Injector`] sees it.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Request<'a> {
    Put(&'a Path, &'a PutMode),
    Multipart,
    Get(&'a Path),
    Delete(&'a Path),
    List,
    ListDirectory,
    CopyTo(&'a Path),
}

/// The injected outcome of a request.
#[derive(Debug)]
pub(crate) enum Outcome {
    Success,
    /// The request fails with this error and has no effect.
    Failure(Error),
    /// The request takes effect, but the client gets [`unavailable`].
    LostResponse,
    /// An upload is stored with a flipped bit, and a deletion has no effect. Both report success.
    SilentFailure,
}

/// Returns the error of a bucket that is temporarily unavailable.
pub(crate) fn unavailable() -> Error {
    Error::Generic {
        store: "test",
        source: "injected fault: 503 Service Unavailable".into(),
    }
}

/// Chooses the faults of a [`FaultyBucket`].
pub(crate) trait Injector: fmt::Debug + Send + Sync + 'static {
    /// Decides the outcome of a request. Waiting here delays the request.
    fn before(&self, request: Request<'_>) -> impl Future<Output = Outcome> + Send;

    /// Runs before the client gets the response. Waiting here delays the response.
    fn after(&self, _request: Request<'_>, _took_effect: bool) -> impl Future<Output = ()> + Send {
        async {}
    }

    /// Adjusts the metadata of an object that is read or listed.
    fn adjust(&self, _object: &mut ObjectMeta) {}
}

#[derive(Debug)]
pub(crate) struct FaultyBucket<I> {
    pub(crate) objects: Arc<InMemory>,
    pub(crate) injector: Arc<I>,
}

impl<I: Injector> FaultyBucket<I> {
    pub(crate) fn new(objects: &Arc<InMemory>, injector: I) -> Arc<Self> {
        Arc::new(Self {
            objects: Arc::clone(objects),
            injector: Arc::new(injector),
        })
    }

    /// Returns a handle to the same objects and injector. The returned `Stream`s need one because they cannot borrow
    /// `self`.
    fn share(&self) -> Self {
        Self {
            objects: Arc::clone(&self.objects),
            injector: Arc::clone(&self.injector),
        }
    }

    /// Runs `operation` with the outcome that the injector chooses for `request`. `operation` receives `true` if it
    /// must simulate a silent failure.
    async fn call<T, F>(&self, request: Request<'_>, operation: impl FnOnce(bool) -> F) -> Result<T>
    where
        F: Future<Output = Result<T>>,
    {
        let outcome = self.injector.before(request).await;
        let is_lost = matches!(outcome, Outcome::LostResponse);
        let result = match outcome {
            Outcome::Failure(error) => Err(error),
            outcome => operation(matches!(outcome, Outcome::SilentFailure)).await,
        };
        self.injector.after(request, result.is_ok()).await;
        if is_lost { Err(unavailable()) } else { result }
    }
}

impl<I> fmt::Display for FaultyBucket<I> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("s3://faulty")
    }
}

#[async_trait::async_trait]
impl<I: Injector> ObjectStore for FaultyBucket<I> {
    async fn put_opts(&self, path: &Path, mut payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let mode = options.mode.clone();
        let put = |corrupts: bool| {
            if corrupts {
                let mut bytes = bytes::Bytes::from(payload).to_vec();
                bytes[20] ^= 1;
                payload = bytes.into();
            }
            self.objects.put_opts(path, payload, options)
        };
        self.call(Request::Put(path, &mode), put).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        let start = |_| self.objects.put_multipart_opts(path, options);
        self.call(Request::Multipart, start).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let get = |_| async {
            let mut result = self.objects.get_opts(path, options).await?;
            self.injector.adjust(&mut result.meta);
            Ok(result)
        };
        self.call(Request::Get(path), get).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let this = self.share();
        let delete = move |path: Path| {
            let this = this.share();
            async move {
                let (objects, target) = (&this.objects, &path);
                let delete = |ignores: bool| async move { if ignores { Ok(()) } else { objects.delete(target).await } };
                this.call(Request::Delete(target), delete).await?;
                Ok(path)
            }
        };
        paths.and_then(delete).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (this, prefix) = (self.share(), prefix.cloned());
        let listed = async move {
            let list = |_| async {
                let mut objects: Vec<_> = this.objects.list(prefix.as_ref()).try_collect().await?;
                objects.iter_mut().for_each(|object| this.injector.adjust(object));
                Ok(stream::iter(objects).map(Ok))
            };
            this.call(Request::List, list).await
        };
        stream::once(listed).try_flatten().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        let list = |_| async {
            let mut listed = self.objects.list_with_delimiter(prefix).await?;
            (listed.objects.iter_mut()).for_each(|object| self.injector.adjust(object));
            Ok(listed)
        };
        self.call(Request::ListDirectory, list).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        let copy = |_| self.objects.copy_opts(from, to, options);
        self.call(Request::CopyTo(to), copy).await
    }
}
