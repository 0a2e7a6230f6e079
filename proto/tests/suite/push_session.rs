//! Push sessions over real sockets: conformance, and peers that crash, hang, restart or misbehave.
#![expect(clippy::disallowed_methods, reason = "tests live in real time and on real sockets")]

use futures::future::BoxFuture;
use model::env::testing::{TestClock, TestSpawn};
use model::{
    env::{Env, Rng, memory::MemoryFs},
    label::Labels,
    push::{Push, PushError, SeriesId, SeriesRef, WriteBatch, WriteOutcome, conformance, memory::MemorySink},
    sample::FloatSample,
    time::Timestamp,
};
use proto::grpc::{
    Routes,
    push_client::{BY_LABELS, PushClient, PushClientSettings, SessionEpochs},
    push_server::PushService,
    security::Security,
    serve,
};
use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::watch,
};

const NOW: Timestamp = 1_790_000_000_000;

struct FixedRng;

impl Rng for FixedRng {
    fn next_u64(&self) -> u64 {
        7
    }
}

fn env() -> Env {
    Env {
        clock: TestClock::new(NOW),
        rng: Arc::new(FixedRng),
        fs: Arc::new(MemoryFs::new()),
        spawn: Arc::new(TestSpawn::Tokio),
    }
}

/// A push server that stops when dropped.
struct Node {
    address: SocketAddr,
    /// The node's own runtime. Shutting it down breaks all connections.
    runtime: Option<tokio::runtime::Runtime>,
}

impl Node {
    async fn start(sink: Arc<dyn Push>, address: &str) -> Self {
        Self::serve(PushService::new(sink, 11), address).await
    }

    async fn serve(service: PushService, address: &str) -> Self {
        let deadline = Instant::now() + Duration::from_secs(10);
        let listener = loop {
            match std::net::TcpListener::bind(address) {
                Ok(listener) => break listener,
                Err(error) => assert!(Instant::now() < deadline, "bind {address}: {error}"),
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        };
        let address = listener.local_addr().unwrap();
        listener.set_nonblocking(true).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.spawn(async move {
            let routes = Routes::default().add_service(service);
            let (_ready, watched) = watch::channel(true);
            let listener = TcpListener::from_std(listener).unwrap();
            serve(listener, watched, routes, &Security::default(), std::future::pending())
                .await
                .unwrap();
        });
        Self {
            address,
            runtime: Some(runtime),
        }
    }

    /// Stops the node abruptly, breaking its connections.
    fn kill(self) {}
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

fn settings() -> PushClientSettings {
    PushClientSettings {
        silence_max: Duration::from_millis(600),
        session_silence_max: Duration::from_secs(5),
        pause_last: Duration::from_millis(100),
        answer_time: (Duration::from_millis(1500), Duration::from_secs(5)),
        ..PushClientSettings::default()
    }
}

pub(crate) fn client(address: impl ToString) -> PushClient {
    PushClient::new(
        address.to_string(),
        Arc::new(SessionEpochs::default()),
        &env(),
        settings(),
    )
}

fn labels(name: &str) -> Labels {
    Labels::new([("__name__", name)]).unwrap()
}

fn one(id: SeriesId, at: Timestamp) -> WriteBatch {
    let mut batch = WriteBatch::default();
    batch.floats.push(FloatSample {
        at,
        value: 1.0,
        start: 0,
    });
    batch.finish_series(id);
    batch
}

async fn until(what: &str, holds: impl Fn() -> bool) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while !holds() {
        assert!(Instant::now() < deadline, "waited too long until {what}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn push_client_passes_the_conformance_suite() {
    let sink = Arc::new(MemorySink::new());
    let node = Node::start(sink.clone(), "127.0.0.1:0").await;
    let client = client(node.address);
    conformance::check(&client, NOW).await;
    assert!(sink.sample_count() > 0);
}

#[tokio::test]
async fn client_of_another_ring_is_rejected() {
    let sink = Arc::new(MemorySink::new());
    let service = PushService::new(sink.clone(), 11).for_rings(|ring| match ring {
        Some(6) => Err("another ring".to_owned()),
        _ => Ok(()),
    });
    let node = Node::serve(service, "127.0.0.1:0").await;
    let push = async |ring| {
        let settings = PushClientSettings { ring, ..settings() };
        let client = PushClient::new(node.address.to_string(), Arc::default(), &env(), settings);
        client.push(&one(SeriesId::New(labels("a")), NOW), NOW).await
    };
    let refused = push(Some(6)).await.unwrap_err().to_string();
    assert!(refused.contains("another ring"), "{refused}");
    assert_eq!(sink.sample_count(), 0);
    for ring in [Some(5), None] {
        assert!(push(ring).await.is_ok(), "{ring:?}");
    }
}

#[tokio::test]
async fn series_refs_from_before_a_reconnect_are_reported_as_unknown() {
    let sink = Arc::new(MemorySink::new());
    let node = Node::start(sink.clone(), "127.0.0.1:0").await;
    let client = client(node.address);
    let outcome = client.push(&one(SeriesId::New(labels("a")), NOW), NOW).await.unwrap();
    let number = outcome.refs[0].1;
    assert_eq!(PushClient::epoch_of(number), client.epoch());
    let again = client.push(&one(SeriesId::Known(number), NOW + 1), NOW).await.unwrap();
    assert_eq!(again, WriteOutcome::default());

    let address = node.address.to_string();
    node.kill();
    until("the loss is noticed", || !client.is_up()).await;
    let batch = one(SeriesId::Known(number), NOW + 2);
    let at_once = futures::FutureExt::now_or_never(client.push(&batch, NOW));
    assert!(matches!(at_once, Some(Err(_))), "{at_once:?}");

    let _node = Node::start(sink.clone(), &address).await;
    until("the session is back", || client.is_open()).await;
    let outcome = client.push(&one(SeriesId::Known(number), NOW + 3), NOW).await.unwrap();
    assert_eq!((outcome.unknown, sink.sample_count()), (vec![0], 2));
    assert_eq!(client.counts().sessions.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn sink_errors_reach_the_client_without_marking_the_peer_down() {
    let sink = Arc::new(MemorySink::new());
    let node = Node::start(sink.clone(), "127.0.0.1:0").await;
    let client = client(node.address);
    sink.fail(Some(PushError::Unavailable {
        reason: "disk full".into(),
        retry_after: Duration::from_secs(4),
    }));
    let error = client
        .push(&one(SeriesId::New(labels("a")), NOW), NOW)
        .await
        .unwrap_err();
    let PushError::Unavailable { reason, retry_after } = error;
    assert_eq!((reason.as_str(), retry_after), ("disk full", Duration::from_secs(4)));
    assert!(client.is_up(), "a full disk is no dead node");
}

/// Returns a batch with one sample for each of `series` new series.
fn many(series: usize, at: Timestamp) -> WriteBatch {
    let mut batch = WriteBatch::default();
    for number in 0..series {
        batch.floats.push(FloatSample {
            at,
            value: number as f64,
            start: 0,
        });
        batch.finish_series(SeriesId::New(labels(&format!("m{number}"))));
    }
    batch
}

#[tokio::test]
async fn push_part_sends_all_series_immediately_or_none() {
    let sink = Arc::new(MemorySink::new());
    let node = Node::start(sink.clone(), "127.0.0.1:0").await;
    let client = client(node.address);
    let (batch, part) = (many(5, NOW), [1, 4]);
    assert!(
        client.push_part(&batch, &part, &[BY_LABELS; 2], NOW).is_none(),
        "no session is open"
    );
    until("a session is open", || client.is_open()).await;
    let response = client.push_part(&batch, &part, &[BY_LABELS; 2], NOW).unwrap();
    // The response does not borrow the batch.
    drop(batch);
    let outcome = response.await.unwrap();
    let positions: Vec<u32> = outcome.refs.iter().map(|(position, _)| *position).collect();
    assert_eq!((positions, sink.sample_count()), (vec![0, 1], 2));
    let [one, four] = [outcome.refs[0].1, outcome.refs[1].1];

    // Push two known series, in reverse order, together with a new one. When the known ones are pushed again, the
    // duplicates are reported by their position in the pushed subset.
    let batch = many(5, NOW + 1);
    let response = client
        .push_part(&batch, &[4, 0, 1], &[four, BY_LABELS, one], NOW)
        .unwrap();
    assert_eq!(response.await.unwrap().refs.len(), 1);
    let stored = |name: &str| {
        let series = sink.series(&batch.tenant, &labels(name)).unwrap();
        series.samples.len()
    };
    assert_eq!(["m0", "m1", "m4"].map(stored), [1, 2, 2]);
    let again = client
        .push_part(&batch, &[4, 1], &[four, one], NOW)
        .unwrap()
        .await
        .unwrap();
    let positions: Vec<_> = again
        .exceptions
        .iter()
        .map(|exception| (exception.series, exception.sample))
        .collect();
    assert_eq!(positions, [(0, 0), (1, 1)]);

    // If one series has a ref from another session, the message cannot include it, so `push_part` sends nothing at all.
    let (sent, stale) = (
        client.counts().samples.load(Ordering::Relaxed),
        SeriesRef(one.0 + (1 << 32)),
    );
    assert!(client.push_part(&batch, &[4, 1], &[four, stale], NOW).is_none());
    assert_eq!(client.counts().samples.load(Ordering::Relaxed), sent);
    // Nothing is sent either if the part does not fit in one message.
    let mut wide = WriteBatch::default();
    for number in 0..50 {
        let name = format!("m{number}");
        let long = "x".repeat(100_000);
        wide.finish_series(SeriesId::New(
            Labels::new([("__name__", name.as_str()), ("wide", &long)]).unwrap(),
        ));
    }
    let all: Vec<u32> = (0..50).collect();
    assert!(client.push_part(&wide, &all, &[BY_LABELS; 50], NOW).is_none());
    assert_eq!(sent, 7);
}

/// A sink that panics on batches with fewer than two floats.
struct Faulty(MemorySink);

impl Push for Faulty {
    fn push<'a>(&'a self, batch: &'a WriteBatch, at: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            assert!(batch.floats.len() > 1, "as the test wants it");
            self.0.push(batch, at).await
        })
    }
}

#[tokio::test]
async fn sink_panic_fails_one_batch_and_keeps_the_session() {
    let node = Node::start(Arc::new(Faulty(MemorySink::new())), "127.0.0.1:0").await;
    let client = client(node.address);
    for round in 0..3 {
        let (good, bad) = (many(2, NOW + round), many(1, NOW + round));
        let (good, bad) = tokio::join!(client.push(&good, NOW), client.push(&bad, NOW));
        assert!(good.is_ok(), "{good:?}");
        let error = bad.unwrap_err().to_string();
        assert!(error.contains("internal ingester error"), "{error}");
    }
    assert_eq!(client.counts().sessions.load(Ordering::Relaxed), 1);
}

/// Many batches are in flight at once, and the sink may complete them in any order.
#[tokio::test]
async fn concurrent_batches_all_get_a_response() {
    let slow = Arc::new(Slow::default());
    slow.delay_ms.store(20, Ordering::Relaxed);
    let node = Node::start(slow.clone(), "127.0.0.1:0").await;
    let client = client(node.address);
    let batches: Vec<WriteBatch> = (0..300).map(|round| many(3, NOW + round)).collect();
    let responses = batches.iter().map(|batch| client.push(batch, NOW));
    for response in futures::future::join_all(responses).await {
        assert_eq!(response.unwrap().refs.len(), 3);
    }
    assert_eq!(slow.sink.sample_count(), 900);
}

/// A sink that never responds.
struct Hung;

impl Push for Hung {
    fn push<'a>(&'a self, _: &'a WriteBatch, _: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(std::future::pending())
    }
}

/// A sink with a configurable delay.
#[derive(Default)]
struct Slow {
    sink: MemorySink,
    delay_ms: AtomicU64,
}

impl Push for Slow {
    fn push<'a>(
        &'a self,
        batch: &'a WriteBatch,
        received: Timestamp,
    ) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            tokio::time::sleep(Duration::from_millis(self.delay_ms.load(Ordering::Relaxed))).await;
            self.sink.push(batch, received).await
        })
    }
}

/// The hedge delay, the slow threshold and the timeout all follow the peer's usual latency.
#[tokio::test]
#[ignore = "bounds latency: make test-release"]
async fn timeouts_adapt_to_the_latency_of_the_peer() {
    let slow = Arc::new(Slow::default());
    let node = Node::start(slow.clone(), "127.0.0.1:0").await;
    let settings = PushClientSettings {
        answer_time: (Duration::from_millis(600), Duration::from_secs(10)),
        ..settings()
    };
    let most = settings.patience.1;
    let client = PushClient::new(
        node.address.to_string(),
        Arc::new(SessionEpochs::default()),
        &env(),
        settings,
    );
    assert_eq!(client.hedge_delay(), most, "nothing is known of it yet");
    let push = async |step: i64| client.push(&one(SeriesId::New(labels("a")), NOW + step), NOW).await;
    for step in 0..30 {
        push(step).await.unwrap();
    }
    let quick = client.hedge_delay();
    assert!(quick < Duration::from_millis(400), "{quick:?}");
    // The peer hangs. It soon counts as slow although its session stays open, and the push times out.
    slow.delay_ms.store(7_000, Ordering::Relaxed);
    let begun = Instant::now();
    let late = async {
        until("it is slow", || client.is_slow()).await;
        begun.elapsed()
    };
    let (given_up, late) = tokio::join!(push(40), late);
    let (given_up_after, error) = (begun.elapsed(), given_up.unwrap_err());
    assert!(late < Duration::from_millis(1200) && client.is_up(), "{late:?}");
    assert!(given_up_after < Duration::from_secs(5), "{given_up_after:?}: {error}");
    until("it is slow, with a push that nobody waits for", || client.is_slow()).await;
    until("the push is answered", || !client.is_slow()).await;
    // A consistently slow peer gets a longer timeout.
    slow.delay_ms.store(200, Ordering::Relaxed);
    for step in 50..70 {
        push(step).await.unwrap();
    }
    assert!(
        client.hedge_delay() > Duration::from_millis(350).max(quick),
        "{:?}",
        client.hedge_delay()
    );
    slow.delay_ms.store(900, Ordering::Relaxed);
    push(80).await.unwrap();
}

#[tokio::test]
async fn push_times_out_if_the_peer_only_responds_to_pings() {
    push_to_a_hung_peer().await;
}

#[tokio::test]
#[ignore = "bounds latency: make test-release"]
async fn push_to_a_peer_that_only_responds_to_pings_ends_soon_after_its_timeout() {
    let (took, error) = push_to_a_hung_peer().await;
    assert!(took < Duration::from_secs(8), "{error}");
}

async fn push_to_a_hung_peer() -> (Duration, PushError) {
    let node = Node::start(Arc::new(Hung), "127.0.0.1:0").await;
    let client = client(node.address);
    let begun = Instant::now();
    let error = client
        .push(&one(SeriesId::New(labels("a")), NOW), NOW)
        .await
        .unwrap_err();
    (begun.elapsed(), error)
}

/// Starts a TCP proxy that pauses while `hold` is true.
async fn proxy(to: SocketAddr, hold: watch::Receiver<bool>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut inbound, _) = listener.accept().await.unwrap();
            let mut outbound = TcpStream::connect(to).await.unwrap();
            let mut hold = hold.clone();
            tokio::spawn(async move {
                let (mut inbound_read, mut inbound_write) = inbound.split();
                let (mut outbound_read, mut outbound_write) = outbound.split();
                let passing = async {
                    tokio::join!(
                        tokio::io::copy(&mut inbound_read, &mut outbound_write),
                        tokio::io::copy(&mut outbound_read, &mut inbound_write)
                    )
                };
                tokio::pin!(passing);
                loop {
                    hold.wait_for(|hold| !hold).await.unwrap();
                    tokio::select! {
                        _ = &mut passing => return,
                        held = hold.wait_for(|hold| *hold) => drop(held.unwrap()),
                    }
                }
            });
        }
    });
    address
}

#[tokio::test]
async fn paused_peer_counts_as_down_and_its_series_refs_stay_valid_after_it_resumes() {
    let sink = Arc::new(MemorySink::new());
    let node = Node::start(sink.clone(), "127.0.0.1:0").await;
    let (hold, held) = watch::channel(false);
    let client = client(proxy(node.address, held).await);
    let outcome = client.push(&one(SeriesId::New(labels("a")), NOW), NOW).await.unwrap();
    let number = outcome.refs[0].1;

    hold.send_replace(true);
    let error = client
        .push(&one(SeriesId::Known(number), NOW + 1), NOW)
        .await
        .unwrap_err();
    assert!(error.to_string().contains("does not respond"), "{error}");
    until("it counts as down", || !client.is_up()).await;
    let batch = one(SeriesId::Known(number), NOW + 2);
    let at_once = futures::FutureExt::now_or_never(client.push(&batch, NOW));
    assert!(matches!(at_once, Some(Err(_))), "{at_once:?}");

    hold.send_replace(false);
    until("it is back", || client.is_up()).await;
    let outcome = client.push(&one(SeriesId::Known(number), NOW + 3), NOW).await.unwrap();
    assert_eq!(outcome, WriteOutcome::default());
    assert_eq!(client.counts().sessions.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn pushes_are_rejected_while_unanswered_bytes_exceed_the_queue_limit() {
    let node = Node::start(Arc::new(Hung), "127.0.0.1:0").await;
    let settings = PushClientSettings {
        queue_bytes_max: 1000,
        unanswered_max: Duration::from_secs(7),
        ..settings()
    };
    let client = PushClient::new(
        node.address.to_string(),
        Arc::new(SessionEpochs::default()),
        &env(),
        settings,
    );
    let long = labels(&"x".repeat(800));
    let batch = one(SeriesId::New(long), NOW);
    let (first, second) = tokio::join!(client.push(&batch, NOW), async {
        tokio::time::sleep(Duration::from_millis(300)).await;
        client.push(&batch, NOW).await
    });
    assert!(first.unwrap_err().to_string().contains("timed out"));
    assert!(second.unwrap_err().to_string().contains("bytes are queued"));
    // The first push has timed out, but its message still counts against the limit.
    let third = client.push(&batch, NOW).await;
    assert!(third.unwrap_err().to_string().contains("bytes are queued"));
    // The client eventually closes the session, which frees the queue space of the unanswered message.
    for _ in 0..100 {
        if client.counts().sessions.load(Ordering::Relaxed) == 2 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert_eq!(client.counts().sessions.load(Ordering::Relaxed), 2);
    let again = client.push(&batch, NOW).await;
    assert!(again.unwrap_err().to_string().contains("timed out"));
}

/// A response after the timeout frees its queue space, and a consistently slow peer gets a longer timeout.
#[tokio::test]
async fn timeout_grows_for_a_peer_that_became_slow() {
    let slow = Arc::new(Slow::default());
    let node = Node::start(slow.clone(), "127.0.0.1:0").await;
    let settings = PushClientSettings {
        queue_bytes_max: 1000,
        answer_time: (Duration::from_millis(600), Duration::from_secs(5)),
        ..settings()
    };
    let client = PushClient::new(
        node.address.to_string(),
        Arc::new(SessionEpochs::default()),
        &env(),
        settings,
    );
    let long = labels(&"x".repeat(800));
    let push = async |step: i64| client.push(&one(SeriesId::New(long.clone()), NOW + step), NOW).await;
    for step in 0..20 {
        push(step).await.unwrap();
    }
    slow.delay_ms.store(2_000, Ordering::Relaxed);
    let error = push(30).await.unwrap_err();
    assert!(error.to_string().contains("timed out"), "{error}");
    until("it is slow", || client.is_slow()).await;
    until("the delayed response arrives", || !client.is_slow()).await;
    for step in 40..43 {
        push(step).await.unwrap();
    }
}

#[tokio::test]
async fn non_grpc_peer_gives_an_error_with_its_address() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move {
        loop {
            let (mut stream, _) = listener.accept().await.unwrap();
            use tokio::io::AsyncWriteExt;
            let _ = stream.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await;
        }
    });
    let client = client(address);
    let error = client
        .push(&one(SeriesId::Known(SeriesRef(1)), NOW), NOW)
        .await
        .unwrap_err();
    assert!(error.to_string().starts_with(&address.to_string()), "{error}");
    assert!(!client.is_open());
}
