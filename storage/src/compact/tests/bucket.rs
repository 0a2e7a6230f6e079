//! A bucket in memory that fails on demand.

use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, memory::InMemory, path::Path,
};
use std::{
    fmt,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    task::Poll,
};

/// What happens at the chosen request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fault {
    /// It fails without effect.
    Error,
    /// It takes effect, but the response is an error.
    LostResponse,
    /// An uploaded chunk segment or index is stored with a flipped bit.
    Corruption,
    /// It never completes, and neither does any later one.
    Hang,
    /// From then on, every `meta.json` is listed but cannot be found.
    MetaNotFound,
    /// From then on, deletions succeed without effect.
    DeletionIgnored,
}

#[derive(Debug)]
pub(super) struct FaultyBucket {
    inner: Arc<InMemory>,
    fault: Fault,
    at: usize,
    pub(super) requests: AtomicUsize,
}

impl FaultyBucket {
    pub(super) fn new(inner: &Arc<InMemory>, fault: Fault, at: usize) -> Arc<Self> {
        Arc::new(Self {
            inner: Arc::clone(inner),
            fault,
            at,
            requests: AtomicUsize::new(0),
        })
    }

    fn next_fault(&self) -> Option<Fault> {
        let number = self.requests.fetch_add(1, Ordering::Relaxed);
        let lasts = matches!(self.fault, Fault::Hang | Fault::MetaNotFound | Fault::DeletionIgnored);
        (number == self.at || (number > self.at && lasts)).then_some(self.fault)
    }
}

/// Yields once first, so that concurrent compactors interleave.
async fn inject<T>(fault: Option<Fault>, request: impl Future<Output = Result<T>>) -> Result<T> {
    let mut yielded = false;
    futures::future::poll_fn(|context| {
        context.waker().wake_by_ref();
        if std::mem::replace(&mut yielded, true) {
            Poll::Ready(())
        } else {
            Poll::Pending
        }
    })
    .await;
    match fault {
        None | Some(Fault::Corruption | Fault::MetaNotFound | Fault::DeletionIgnored) => return request.await,
        Some(Fault::Hang) => std::future::pending().await,
        Some(Fault::LostResponse) => drop(request.await),
        Some(Fault::Error) => {}
    }
    Err(Error::Generic {
        store: "test",
        source: "injected fault".into(),
    })
}

impl fmt::Display for FaultyBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("faulty bucket")
    }
}

#[async_trait::async_trait]
impl ObjectStore for FaultyBucket {
    async fn put_opts(&self, path: &Path, mut payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let fault = self.next_fault();
        if fault == Some(Fault::Corruption) && matches!(path.filename(), Some("index" | "000001")) {
            let mut bytes = bytes::Bytes::from(payload).to_vec();
            bytes[20] ^= 1;
            payload = bytes.into();
        }
        inject(fault, self.inner.put_opts(path, payload, options)).await
    }

    async fn put_multipart_opts(&self, path: &Path, options: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        inject(self.next_fault(), self.inner.put_multipart_opts(path, options)).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let (fault, absent) = (self.next_fault(), Path::from("absent"));
        let is_hidden = fault == Some(Fault::MetaNotFound) && path.filename() == Some("meta.json");
        inject(
            fault,
            self.inner.get_opts(if is_hidden { &absent } else { path }, options),
        )
        .await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (fault, inner) = (self.next_fault(), Arc::clone(&self.inner));
        if fault == Some(Fault::DeletionIgnored) {
            return paths;
        }
        let delete = async move { inner.delete_stream(paths).next().await.unwrap() };
        stream::once(inject(fault, delete)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let objects = self.inner.list(prefix);
        let listed = stream::once(inject(self.next_fault(), async { Ok(objects) }));
        futures::TryStreamExt::try_flatten(listed).boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.inner.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.inner.copy_opts(from, to, options).await
    }
}
