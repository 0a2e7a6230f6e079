//! Shared test helpers: a receiver over an in-memory sink, request builders, and an environment without I/O.
#![allow(dead_code, reason = "each test file uses its own part")]

use bytes::Bytes;
use futures::{executor::block_on, future::BoxFuture};
use http::{HeaderMap, HeaderName, HeaderValue};
use model::env::testing::{Sleep, TestClock};
use model::env::{Entry, Env, File, Fs, Mapped, Rng, Spawn};
use model::label::Labels;
use model::push::memory::MemorySink;
use model::sample::FloatSample;
use model::tenant::Tenant;
use model::time::Timestamp;
use prometheus_client::registry::Registry;
use proto::compression::snappy;
use proto::remote_write::encode::{Points, V1Encoder};
use receiver::{Receiver, ReceiverParts, ReceiverSettings, WriteRequest, WriteResponse, limits::LimitSource};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{io, path::Path};

/// The fixed current time of all tests.
pub(crate) const NOW: Timestamp = 1_700_000_000_000;

pub(crate) const V1: &str = "application/x-protobuf;proto=prometheus.WriteRequest";
pub(crate) const V2: &str = "application/x-protobuf;proto=io.prometheus.write.v2.Request";

pub(crate) fn env() -> Env {
    let world = Arc::new(TestEnv {
        random: AtomicU64::new(0x1234_5678_9abc_def1),
    });
    Env {
        clock: TestClock::with(NOW, Sleep::Frozen),
        rng: world.clone(),
        fs: world.clone(),
        spawn: world,
    }
}

/// A test environment with a seeded random number generator. It supports neither files nor tasks, which the receiver
/// does not need.
struct TestEnv {
    random: AtomicU64,
}

impl Rng for TestEnv {
    fn next_u64(&self) -> u64 {
        let mut x = self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }
}

fn no_files<T>() -> io::Result<T> {
    Err(io::Error::from(io::ErrorKind::Unsupported))
}

impl Fs for TestEnv {
    fn create(&self, _: &Path) -> io::Result<Box<dyn File>> {
        no_files()
    }
    fn open_append(&self, _: &Path) -> io::Result<Box<dyn File>> {
        no_files()
    }
    fn read(&self, _: &Path) -> io::Result<Vec<u8>> {
        no_files()
    }
    fn map(&self, _: &Path) -> io::Result<Mapped> {
        no_files()
    }
    fn list(&self, _: &Path) -> io::Result<Vec<Entry>> {
        no_files()
    }
    fn size(&self, _: &Path) -> io::Result<u64> {
        no_files()
    }
    fn rename(&self, _: &Path, _: &Path) -> io::Result<()> {
        no_files()
    }
    fn remove_file(&self, _: &Path) -> io::Result<()> {
        no_files()
    }
    fn remove_dir(&self, _: &Path) -> io::Result<()> {
        no_files()
    }
    fn create_dir(&self, _: &Path) -> io::Result<()> {
        no_files()
    }
    fn sync_dir(&self, _: &Path) -> io::Result<()> {
        no_files()
    }
    fn free_space(&self, _: &Path) -> io::Result<u64> {
        no_files()
    }
    fn lock(&self, _: &Path) -> io::Result<Box<dyn Send + Sync>> {
        no_files()
    }
}

impl Spawn for TestEnv {
    fn task(&self, name: &str, _: BoxFuture<'static, ()>) {
        panic!("the receiver started the task {name}");
    }

    fn blocking(&self, name: &str, _: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        panic!("the receiver started the work {name}");
    }

    fn thread(&self, name: &str, _: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        panic!("the receiver started the thread {name}");
    }
}

/// A receiver with its in-memory sink and its metrics.
pub(crate) struct Fixture {
    pub(crate) receiver: Arc<Receiver>,
    pub(crate) sink: Arc<MemorySink>,
    pub(crate) registry: Registry,
}

impl Default for Fixture {
    fn default() -> Self {
        Self::new(ReceiverSettings::default(), MemorySink::new())
    }
}

impl Fixture {
    pub(crate) fn new(settings: ReceiverSettings, sink: MemorySink) -> Self {
        Self::with_parts(settings, sink, ReceiverParts::default())
    }

    pub(crate) fn limited_by(limits: impl LimitSource + 'static) -> Self {
        let parts = ReceiverParts {
            limits: Some(Arc::new(limits)),
            ..ReceiverParts::default()
        };
        Self::with_parts(ReceiverSettings::default(), MemorySink::new(), parts)
    }

    pub(crate) fn with_parts(settings: ReceiverSettings, sink: MemorySink, parts: ReceiverParts) -> Self {
        let sink = Arc::new(sink);
        let mut registry = Registry::default();
        let receiver = Receiver::with_parts(env(), settings, sink.clone(), parts, &mut registry);
        Self {
            receiver,
            sink,
            registry,
        }
    }

    pub(crate) fn write(&self, request: WriteRequest) -> WriteResponse {
        block_on(self.receiver.write(request))
    }

    /// Sends `message`, compressed with snappy, as remote write 1.0.
    pub(crate) fn v1(&self, message: &[u8]) -> WriteResponse {
        self.write(request(V1, "snappy", snappy(message)))
    }

    /// Sends `message`, compressed with snappy, as remote write 2.0.
    pub(crate) fn v2(&self, message: &[u8]) -> WriteResponse {
        self.write(request(V2, "snappy", snappy(message)))
    }

    /// Returns the float samples of a series of the default tenant.
    pub(crate) fn floats(&self, pairs: &[(&str, &str)]) -> Vec<(Timestamp, f64)> {
        self.floats_of("default-tenant", pairs)
    }

    pub(crate) fn floats_of(&self, tenant: &str, pairs: &[(&str, &str)]) -> Vec<(Timestamp, f64)> {
        let labels = Labels::new(pairs.iter().copied()).unwrap();
        let Some(series) = self.sink.series(&Tenant::new(tenant).unwrap(), &labels) else {
            return Vec::new();
        };
        let value = |stored: &model::push::memory::Stored| match stored {
            model::push::memory::Stored::Float(bits) => f64::from_bits(*bits),
            histogram => panic!("{histogram:?} is no float"),
        };
        series.samples.iter().map(|(at, stored)| (*at, value(stored))).collect()
    }

    /// Returns the value of the first metric line that starts with `prefix`, or 0 if there is none.
    pub(crate) fn metric(&self, prefix: &str) -> f64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.registry).unwrap();
        let line = text.lines().find(|line| line.starts_with(prefix));
        line.map_or(0.0, |line| line.rsplit(' ').next().unwrap().parse().unwrap())
    }
}

/// Builds a request with the given content type and encoding. An empty string omits the header.
pub(crate) fn request(content_type: &str, encoding: &str, body: impl Into<Bytes>) -> WriteRequest {
    let mut headers = HeaderMap::new();
    for (name, value) in [("content-type", content_type), ("content-encoding", encoding)] {
        if !value.is_empty() {
            headers.insert(HeaderName::from_static(name), HeaderValue::from_str(value).unwrap());
        }
    }
    WriteRequest {
        headers,
        body: body.into(),
        ..WriteRequest::default()
    }
}

pub(crate) fn float(at: Timestamp, value: f64) -> FloatSample {
    FloatSample { at, value, start: 0 }
}

/// The labels of a series and its float samples.
pub(crate) type FloatSeries<'a> = (&'a [(&'a str, &'a str)], &'a [(Timestamp, f64)]);

/// Encodes series with float samples as a remote write 1.0 message.
pub(crate) fn v1_floats(series: &[FloatSeries<'_>]) -> Vec<u8> {
    let mut encoder = V1Encoder::default();
    for (labels, samples) in series {
        let floats: Vec<FloatSample> = samples.iter().map(|(at, value)| float(*at, *value)).collect();
        encoder.series(
            labels.iter().copied(),
            Points {
                floats: &floats,
                ..Points::default()
            },
        );
    }
    encoder.finish()
}

/// Returns a response's written counts of samples, histograms and exemplars. `None` means that the header is absent.
pub(crate) fn written(response: &WriteResponse) -> [Option<u64>; 3] {
    ["samples", "histograms", "exemplars"].map(|kind| {
        let value = response
            .headers
            .get(format!("x-prometheus-remote-write-{kind}-written"))?;
        Some(value.to_str().unwrap().parse().unwrap())
    })
}
