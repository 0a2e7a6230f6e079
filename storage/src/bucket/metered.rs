//! An object store wrapper that exports request counts, failures, latencies and bytes as metrics.
//!
//! It wraps the store's client, so the client's internal retries are not counted as separate operations. It also
//! holds back the requests of background features that [lack a permission](super::denials).

use super::{
    ObjectStore,
    denials::{Denials, Need, Permission},
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream::BoxStream};
use model::env::Clock;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, RenameOptions, Result, UploadPart,
    path::Path,
};
use prometheus_client::{
    metrics::{counter::Counter, family::Family, gauge::Gauge, histogram::Histogram},
    registry::{Registry, Unit},
};
use std::{fmt, ops::Range, sync::Arc, time::Duration};

/// Maximum number of concurrent deletions of one call.
const DELETIONS_IN_FLIGHT: usize = 10;

/// The `operation` label of a metric family.
type Operation = [(&'static str, &'static str); 1];

/// The bucket metrics.
#[derive(Clone)]
struct Metrics {
    clock: Arc<dyn Clock>,
    operations: Family<Operation, Counter>,
    failures: Family<Operation, Counter>,
    durations: Family<Operation, Histogram, fn() -> Histogram>,
    read_bytes: Counter,
    written_bytes: Counter,
    /// Time of the last successful upload, in Unix seconds.
    last_upload: Gauge,
    denials: Denials,
}

/// An [`ObjectStore`] that records metrics for every operation.
pub struct MeteredBucket {
    inner: Arc<dyn ObjectStore>,
    metrics: Metrics,
}

impl MeteredBucket {
    /// Wraps `inner` and registers the `narthex_bucket_*` metrics in `registry`.
    pub fn wrap(inner: Arc<dyn ObjectStore>, clock: Arc<dyn Clock>, registry: &mut Registry) -> Arc<dyn ObjectStore> {
        let metrics = Metrics::new(clock, registry);
        Arc::new(Self { inner, metrics })
    }
}

impl Metrics {
    fn new(clock: Arc<dyn Clock>, registry: &mut Registry) -> Self {
        let buckets: fn() -> Histogram =
            || Histogram::new([0.001, 0.005, 0.02, 0.05, 0.1, 0.25, 0.5, 1.0, 2.0, 3.0, 10.0, 60.0]);
        let metrics = Self {
            denials: Denials::new(clock.clone()),
            clock,
            operations: Family::default(),
            failures: Family::default(),
            durations: Family::new_with_constructor(buckets),
            read_bytes: Counter::default(),
            written_bytes: Counter::default(),
            last_upload: Gauge::default(),
        };
        registry.register_collector(Box::new(metrics.denials.clone()));
        let registry = registry.sub_registry_with_prefix("narthex_bucket");
        let m = &metrics;
        registry.register("operations", "Bucket operations", m.operations.clone());
        let help = "Failed bucket operations; a missing object is not a failure";
        registry.register("operation_failures", help, m.failures.clone());
        let help = "Duration of bucket operations, without reading the body";
        registry.register_with_unit("operation_duration", help, Unit::Seconds, m.durations.clone());
        registry.register_with_unit("read", "Bytes of objects read", Unit::Bytes, m.read_bytes.clone());
        registry.register_with_unit(
            "written",
            "Bytes of objects written",
            Unit::Bytes,
            m.written_bytes.clone(),
        );
        let help = "Time of the last successful upload";
        registry.register_with_unit("last_upload_timestamp", help, Unit::Seconds, m.last_upload.clone());
        metrics
    }

    /// Awaits an operation and records its duration and outcome.
    async fn count<T>(&self, name: &'static str, operation: impl Future<Output = Result<T>>) -> Result<T> {
        let started = self.clock.monotonic();
        let result = operation.await;
        self.record(
            name,
            self.clock.monotonic().saturating_sub(started),
            result.as_ref().err(),
        );
        result
    }

    /// Like [`Self::count`], for a write or a deletion. If a background feature lacks the permission, that is reported
    /// as a denial and not counted as a failure.
    async fn change<T>(
        &self,
        store: &dyn ObjectStore,
        permission: Permission,
        path: &Path,
        operation: impl Future<Output = Result<T>>,
    ) -> Result<T> {
        let (need, started) = (Need::of(permission, path), self.clock.monotonic());
        need.map_or(Ok(()), |need| self.denials.check(need, path))?;
        let result = operation.await;
        let (elapsed, error) = (self.clock.monotonic().saturating_sub(started), result.as_ref().err());
        let is_denied = match need {
            Some(need) => self.denials.record(store, need, path, error).await,
            None => false,
        };
        let name = if permission == Permission::Write {
            "put"
        } else {
            "delete"
        };
        self.record(name, elapsed, error.filter(|_| !is_denied));
        result
    }

    fn record(&self, name: &'static str, elapsed: Duration, error: Option<&Error>) {
        let operation = [("operation", name)];
        self.operations.get_or_create(&operation).inc();
        self.durations.get_or_create(&operation).observe(elapsed.as_secs_f64());
        let is_success = matches!(
            error,
            None | Some(
                Error::NotFound { .. }
                    | Error::NotModified { .. }
                    | Error::AlreadyExists { .. }
                    | Error::Precondition { .. }
                    // These are expected responses to a probe for conditional writes.
                    | Error::NotImplemented { .. }
                    | Error::NotSupported { .. }
            )
        );
        if !is_success {
            self.failures.get_or_create(&operation).inc();
        }
    }

    fn written(&self, bytes: usize) {
        self.written_bytes.inc_by(bytes as u64);
        self.last_upload.set(self.clock.now() / 1000);
    }
}

/// Records the first item of a listing as an operation, and any errors.
fn counted(metrics: &Metrics, items: BoxStream<'static, Result<ObjectMeta>>) -> BoxStream<'static, Result<ObjectMeta>> {
    let (metrics, mut last) = (metrics.clone(), metrics.clock.monotonic());
    let mut recorded = false;
    let count = move |item: &Result<ObjectMeta>| {
        let now = metrics.clock.monotonic();
        if !recorded || item.is_err() {
            metrics.record("list", now.saturating_sub(last), item.as_ref().err());
        }
        (last, recorded) = (now, true);
    };
    items.inspect(count).boxed()
}

#[async_trait::async_trait]
impl ObjectStore for MeteredBucket {
    async fn put_opts(&self, location: &Path, payload: PutPayload, options: PutOptions) -> Result<PutResult> {
        let bytes = payload.content_length();
        let put = self.inner.put_opts(location, payload, options);
        let result = self
            .metrics
            .change(&*self.inner, Permission::Write, location, put)
            .await?;
        self.metrics.written(bytes);
        Ok(result)
    }

    async fn put_multipart_opts(
        &self,
        location: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let begin = self.inner.put_multipart_opts(location, options);
        let inner = self.metrics.count("put_begin", begin).await?;
        let metrics = self.metrics.clone();
        Ok(Box::new(MeteredUpload { inner, metrics }))
    }

    async fn get_opts(&self, location: &Path, options: GetOptions) -> Result<GetResult> {
        let name = match (options.head, &options.range) {
            (true, _) => "head",
            (false, Some(_)) => "get_range",
            (false, None) => "get",
        };
        let head = options.head;
        let mut result = self.metrics.count(name, self.inner.get_opts(location, options)).await?;
        let read = self.metrics.read_bytes.clone();
        result.payload = match result.payload {
            GetResultPayload::Stream(bytes) => {
                let count = move |piece: &Result<Bytes>| {
                    read.inc_by(piece.as_ref().map_or(0, Bytes::len) as u64);
                };
                GetResultPayload::Stream(bytes.inspect(count).boxed())
            }
            file => {
                read.inc_by(if head { 0 } else { result.range.end - result.range.start });
                file
            }
        };
        Ok(result)
    }

    async fn get_ranges(&self, location: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        let get = self.inner.get_ranges(location, ranges);
        let read = self.metrics.count("get_ranges", get).await?;
        let bytes: usize = read.iter().map(Bytes::len).sum();
        self.metrics.read_bytes.inc_by(bytes as u64);
        Ok(read)
    }

    fn delete_stream(&self, locations: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let (inner, metrics) = (self.inner.clone(), self.metrics.clone());
        let delete = move |path: Path| {
            let (inner, metrics) = (inner.clone(), metrics.clone());
            async move {
                (metrics
                    .change(&*inner, Permission::Delete, &path, inner.delete(&path))
                    .await)
                    .map(|()| path)
            }
        };
        locations.map_ok(delete).try_buffered(DELETIONS_IN_FLIGHT).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        counted(&self.metrics, self.inner.list(prefix))
    }

    fn list_with_offset(&self, prefix: Option<&Path>, offset: &Path) -> BoxStream<'static, Result<ObjectMeta>> {
        counted(&self.metrics, self.inner.list_with_offset(prefix, offset))
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.metrics.count("list", self.inner.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.metrics
            .count("copy", self.inner.copy_opts(from, to, options))
            .await
    }

    async fn rename_opts(&self, from: &Path, to: &Path, options: RenameOptions) -> Result<()> {
        self.metrics
            .count("rename", self.inner.rename_opts(from, to, options))
            .await
    }
}

/// A multipart upload that records metrics.
#[derive(Debug)]
struct MeteredUpload {
    inner: Box<dyn MultipartUpload>,
    metrics: Metrics,
}

#[async_trait::async_trait]
impl MultipartUpload for MeteredUpload {
    fn put_part(&mut self, data: PutPayload) -> UploadPart {
        let (bytes, metrics) = (data.content_length(), self.metrics.clone());
        let part = self.inner.put_part(data);
        Box::pin(async move {
            metrics.count("put_part", part).await?;
            metrics.written(bytes);
            Ok(())
        })
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.metrics.count("put_complete", self.inner.complete()).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.metrics.count("put_abort", self.inner.abort()).await
    }
}

impl fmt::Debug for Metrics {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Metrics")
    }
}

impl fmt::Debug for MeteredBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.inner, f)
    }
}

impl fmt::Display for MeteredBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.inner, f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::testing::{Sleep, TestClock};

    use object_store::memory::InMemory;

    fn shown(registry: &Registry) -> String {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, registry).unwrap();
        text
    }

    #[tokio::test]
    async fn operations_bytes_and_failures_are_counted() {
        let mut registry = Registry::default();
        let bucket = MeteredBucket::wrap(
            Arc::new(InMemory::new()),
            TestClock::with(5_000, Sleep::Forever),
            &mut registry,
        );
        let (path, missing) = (Path::from("a/b"), Path::from("no"));
        bucket.put(&path, PutPayload::from_static(b"0123456789")).await.unwrap();
        let mut upload = bucket.put_multipart(&Path::from("a/c")).await.unwrap();
        upload.put_part(PutPayload::from_static(b"123")).await.unwrap();
        upload.complete().await.unwrap();
        assert_eq!(bucket.get(&path).await.unwrap().bytes().await.unwrap(), "0123456789");
        assert_eq!(bucket.get_range(&path, 2..4).await.unwrap(), "23");
        assert_eq!(bucket.get_ranges(&path, &[0..1, 5..7]).await.unwrap().len(), 2);
        assert_eq!(bucket.head(&path).await.unwrap().size, 10);
        assert!(bucket.get(&missing).await.is_err());
        assert_eq!(bucket.list(None).try_collect::<Vec<_>>().await.unwrap().len(), 2);
        assert!(bucket.get_range(&path, 40..50).await.is_err(), "a range behind the end");
        bucket.delete(&path).await.unwrap();

        let text = shown(&registry);
        for line in [
            "narthex_bucket_operations_total{operation=\"put\"} 1",
            "narthex_bucket_operations_total{operation=\"put_part\"} 1",
            "narthex_bucket_operations_total{operation=\"put_complete\"} 1",
            "narthex_bucket_operations_total{operation=\"get\"} 2",
            "narthex_bucket_operations_total{operation=\"head\"} 1",
            "narthex_bucket_operations_total{operation=\"list\"} 1",
            "narthex_bucket_operations_total{operation=\"delete\"} 1",
            "narthex_bucket_operation_failures_total{operation=\"get_range\"} 1",
            "narthex_bucket_written_bytes_total 13",
            "narthex_bucket_read_bytes_total 15",
            "narthex_bucket_last_upload_timestamp_seconds 5",
        ] {
            assert!(text.contains(line), "{line} is not in\n{text}");
        }
        assert!(!text.contains("failures_total{operation=\"get\"}"), "{text}");
    }

    #[test]
    fn unsupported_put_option_is_not_counted_as_a_failure() {
        let mut registry = Registry::default();
        let metrics = Metrics::new(TestClock::with(0, Sleep::Forever), &mut registry);
        let error = Error::NotImplemented {
            operation: "conditional put".into(),
            implementer: "a directory".into(),
        };
        metrics.record("put", Duration::ZERO, Some(&error));
        assert!(!shown(&registry).contains("failures_total{"));
    }
}
