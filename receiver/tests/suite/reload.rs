//! Tests rules and limits that change during a request: it finishes under the old ones, and the next request uses the
//! new ones.

use crate::common::{self, NOW, V1, env, request, v1_floats};
use cluster::limits::Limits;
use futures::{executor::block_on, future::BoxFuture};
use model::{
    label::Labels,
    push::{Push, PushError, WriteBatch, WriteOutcome, memory::MemorySink},
    tenant::Tenant,
    time::Timestamp,
};
use prometheus_client::registry::Registry;
use proto::compression::snappy;
use receiver::{
    Receiver, ReceiverParts, ReceiverSettings, WriteResponse,
    limits::LimitSource,
    series::relabel::{Relabel, RelabelRule},
    series::rewrite::RewriteRules,
};
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

/// Series per request, more than fit in one push.
const SERIES: usize = 80_000;

/// An action to run during a push.
type Event = Box<dyn FnOnce(&MemorySink) + Send>;

/// A sink that runs the action given to [`HookedSink::during_next`] during its next push.
#[derive(Default)]
struct HookedSink {
    sink: MemorySink,
    event: Mutex<Option<Event>>,
}

impl HookedSink {
    fn during_next(&self, event: impl FnOnce(&MemorySink) + Send + 'static) {
        *self.event.lock() = Some(Box::new(event));
    }
}

impl Push for HookedSink {
    fn push<'a>(&'a self, batch: &'a WriteBatch, at: Timestamp) -> BoxFuture<'a, Result<WriteOutcome, PushError>> {
        Box::pin(async move {
            let outcome = self.sink.push(batch, at).await;
            let event = self.event.lock().take();
            if let Some(event) = event {
                event(&self.sink);
            }
            outcome
        })
    }
}

fn fixture() -> (Arc<HookedSink>, Arc<Receiver>) {
    fixture_with(ReceiverParts::default())
}

fn fixture_with(parts: ReceiverParts) -> (Arc<HookedSink>, Arc<Receiver>) {
    let hooked = Arc::new(HookedSink::default());
    let receiver = Receiver::with_parts(
        env(),
        ReceiverSettings::default(),
        hooked.clone(),
        parts,
        &mut Registry::default(),
    );
    (hooked, receiver)
}

fn send(receiver: &Receiver, at: Timestamp) -> WriteResponse {
    let names: Vec<String> = (0..SERIES).map(|number| format!("m{number}")).collect();
    let labels: Vec<[(&str, &str); 2]> = names
        .iter()
        .map(|name| [("__name__", name.as_str()), ("pod", "x")])
        .collect();
    let samples = [(at, 1.0)];
    let series: Vec<common::FloatSeries<'_>> = labels.iter().map(|labels| (&labels[..], &samples[..])).collect();
    block_on(receiver.write(request(V1, "snappy", snappy(&v1_floats(&series)))))
}

/// Returns the sample counts of the first and the last series, with or without the `pod` label.
fn first_and_last(sink: &MemorySink, with_pod: bool) -> [usize; 2] {
    [0, SERIES - 1].map(|number| {
        let name = format!("m{number}");
        let mut pairs = vec![("__name__", name.as_str())];
        pairs.extend(with_pod.then_some(("pod", "x")));
        let labels = Labels::new(pairs).unwrap();
        let series = sink.series(&Tenant::default(), &labels);
        series.map_or(0, |series| series.samples.len())
    })
}

fn without_pods() -> RewriteRules {
    let rules: Vec<RelabelRule> = serde_json::from_str(r#"[{"regex":"pod","action":"labeldrop"}]"#).unwrap();
    RewriteRules {
        relabel: Relabel::new(rules).unwrap(),
        tenant_label: None,
    }
}

#[test]
fn new_rules_apply_from_the_next_request() {
    let (hooked, receiver) = fixture();
    let handle = receiver.clone();
    hooked.during_next(move |_| handle.set_rewrite_rules(without_pods()));
    assert_eq!(send(&receiver, NOW).status, 204);
    assert!(hooked.sink.batches() > 1, "one push was enough");
    assert_eq!(
        (first_and_last(&hooked.sink, true), first_and_last(&hooked.sink, false)),
        ([1, 1], [0, 0])
    );
    assert_eq!(send(&receiver, NOW + 1).status, 204);
    assert_eq!(
        (first_and_last(&hooked.sink, true), first_and_last(&hooked.sink, false)),
        ([1, 1], [1, 1])
    );
    assert_eq!(hooked.sink.sample_count(), 2 * SERIES);
}

/// The rules change and the sink restarts during a request. The rest of the request is resent with labels, and must be
/// rewritten by the rules that the request started with.
#[test]
fn series_resent_with_labels_use_the_rules_from_the_start_of_their_request() {
    let (hooked, receiver) = fixture();
    assert_eq!(send(&receiver, NOW).status, 204);
    let handle = receiver.clone();
    hooked.during_next(move |sink| {
        sink.restart();
        handle.set_rewrite_rules(without_pods());
    });
    assert_eq!(send(&receiver, NOW + 1).status, 204);
    assert_eq!(
        (first_and_last(&hooked.sink, true), first_and_last(&hooked.sink, false)),
        ([2, 2], [0, 0])
    );
    // The reverse case: rules are removed.
    hooked.during_next(move |sink| sink.restart());
    assert_eq!(send(&receiver, NOW + 2).status, 204);
    assert_eq!(
        (first_and_last(&hooked.sink, true), first_and_last(&hooked.sink, false)),
        ([2, 2], [1, 1])
    );
    let handle = receiver.clone();
    hooked.during_next(move |_| handle.set_rewrite_rules(RewriteRules::default()));
    assert_eq!(send(&receiver, NOW + 3).status, 204);
    assert_eq!(send(&receiver, NOW + 4).status, 204);
    assert_eq!(
        (first_and_last(&hooked.sink, true), first_and_last(&hooked.sink, false)),
        ([3, 3], [2, 2])
    );
    assert_eq!(hooked.sink.sample_count(), 5 * SERIES);
}

/// A source of the same limits for all tenants.
#[derive(Default)]
struct SharedLimits(Mutex<Limits>);

impl LimitSource for SharedLimits {
    fn limits(&self, _: &Tenant) -> Limits {
        self.0.lock().clone()
    }

    fn nodes(&self) -> usize {
        1
    }
}

#[test]
fn new_limits_apply_from_the_next_request() {
    let limits = [
        (
            Limits {
                request_samples_max: Some(1_000),
                ..Limits::default()
            },
            400,
        ),
        (
            Limits {
                request_series_max: Some(1_000),
                ..Limits::default()
            },
            400,
        ),
        (
            Limits {
                samples_per_second_max: Some(1),
                ..Limits::default()
            },
            204,
        ),
    ];
    for (narrow, next) in limits {
        let source = Arc::new(SharedLimits::default());
        let (hooked, receiver) = fixture_with(ReceiverParts {
            limits: Some(source.clone()),
            ..ReceiverParts::default()
        });
        let (handle, narrowed) = (source.clone(), narrow.clone());
        hooked.during_next(move |_| *handle.0.lock() = narrowed);
        assert_eq!(send(&receiver, NOW).status, 204, "{narrow:?}");
        assert_eq!(hooked.sink.sample_count(), SERIES, "{narrow:?}");
        // A rate limit admits a request while any tokens remain, even if that overdraws the bucket. Only the request
        // after that is rejected.
        assert_eq!(send(&receiver, NOW + 1).status, next, "{narrow:?}");
        let then = if next == 204 { 503 } else { next };
        assert_eq!(send(&receiver, NOW + 2).status, then, "{narrow:?}");
        // With the limits lifted, the rejected request succeeds.
        *source.0.lock() = Limits::default();
        assert_eq!(send(&receiver, NOW + 2).status, 204, "{narrow:?}");
    }
}
