//! Simulated storage, time and files for the tests of this crate.

use crate::{
    backend::{self, Failure, Sink, Source},
    group::{Context, Notification, Options},
    unit_test::Storage,
};
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env, Rng, memory::MemoryFs, testing::TestSpawn},
    error::ErrorKind,
    metadata::Metadata,
    tenant::Tenant,
    time::Timestamp,
};
use promql::value::{Point, Value, VectorSample};
use std::{
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// A clock that starts at the Unix epoch and advances with Tokio's time, which a test may pause.
pub(crate) struct Time {
    started: Instant,
    pub(crate) jumped_ms: AtomicI64,
}

impl Clock for Time {
    fn now(&self) -> Timestamp {
        self.started.elapsed().as_millis() as i64 + self.jumped_ms.load(Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl Rng for Time {
    fn next_u64(&self) -> u64 {
        0
    }
}

impl Time {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            started: Instant::now(),
            jumped_ms: 0.into(),
        })
    }

    pub(crate) fn env(self: &Arc<Self>, fs: MemoryFs) -> Env {
        Env {
            clock: self.clone(),
            rng: self.clone(),
            fs: Arc::new(fs),
            spawn: Arc::new(TestSpawn::Deterministic),
        }
    }
}

pub(crate) enum Fault {
    Fail,
    Hang,
    Refuse,
}

type Faults = Box<dyn Fn(&str, Timestamp) -> Option<Fault> + Send>;

/// Storage for one or more rulers. Tenants are not kept apart.
pub(crate) struct Site {
    pub(crate) storage: Arc<Storage>,
    pub(crate) time: Arc<Time>,
    pub(crate) sent: Mutex<Vec<Notification>>,
    /// The metadata of each write that had some.
    pub(crate) metadata: Mutex<Vec<Metadata>>,
    /// Labels that are added to every written series.
    pub(crate) added: Mutex<Vec<(&'static str, &'static str)>>,
    faults: Mutex<Faults>,
}

impl Site {
    pub(crate) fn new() -> Arc<Self> {
        Arc::new(Self {
            storage: Storage::new(Default::default()),
            time: Time::new(),
            sent: Mutex::default(),
            metadata: Mutex::default(),
            added: Mutex::default(),
            faults: Mutex::new(Box::new(|_, _| None)),
        })
    }

    /// Sets the function that decides, from a query's text and time, whether it fails or hangs.
    pub(crate) fn disturb(&self, faults: impl Fn(&str, Timestamp) -> Option<Fault> + Send + 'static) {
        *self.faults.lock() = Box::new(faults);
    }

    pub(crate) fn context(self: &Arc<Self>) -> Context {
        let this = self.clone();
        Context {
            source: self.clone(),
            sink: self.clone(),
            notify: Arc::new(move |_, alerts| this.sent.lock().extend(alerts)),
            clock: self.time.clone(),
            options: Options::default(),
        }
    }

    pub(crate) async fn value(&self, expr: &str, at: Timestamp) -> Option<f64> {
        let value = self.storage.query(&Tenant::default(), expr, at, false).await.unwrap();
        backend::vector(value).unwrap().pop().map(|sample| match sample.value {
            Point::Float(value) => value,
            Point::Histogram(_) => f64::NAN,
        })
    }
}

impl Source for Site {
    fn query<'a>(
        &'a self,
        tenant: &'a Tenant,
        expr: &'a str,
        at: Timestamp,
        partial: bool,
    ) -> BoxFuture<'a, Result<Value, Failure>> {
        match self.faults.lock()(expr, at) {
            Some(Fault::Fail) => Box::pin(async { Err(Failure::Temporary("unavailable".to_owned())) }),
            Some(Fault::Refuse) => Box::pin(async { Err(Failure::permanent(ErrorKind::Incomplete.because("cut"))) }),
            Some(Fault::Hang) => Box::pin(std::future::pending()),
            None => self.storage.query(tenant, expr, at, partial),
        }
    }
}

impl Sink for Site {
    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        metadata: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        let mut samples = samples.to_vec();
        self.metadata.lock().extend(metadata.cloned());
        for (name, value) in self.added.lock().iter() {
            (samples.iter_mut()).for_each(|sample| sample.labels = sample.labels.with(name, value));
        }
        Box::pin(async move { self.storage.write(tenant, &samples, metadata).await })
    }
}

/// Serves `routes` on loopback, and returns the address.
#[expect(clippy::disallowed_methods, reason = "a mock server in a test")]
pub(crate) async fn serve(routes: axum::Router) -> String {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap().to_string();
    tokio::spawn(async { axum::serve(listener, routes).await });
    address
}

/// Waits in real time until `holds` returns true. Panics after about 20 seconds.
pub(crate) async fn until(what: &str, holds: impl Fn() -> bool) {
    for _ in 0..2000 {
        if holds() {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("timed out waiting until {what}");
}
