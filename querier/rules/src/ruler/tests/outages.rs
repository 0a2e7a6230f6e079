//! The wait for senders after an outage, and notifications that are overtaken.

use super::*;
use crate::{
    backend::{Sink as _, float},
    outage::{Lags, Outage, Ring},
};
use futures::future::BoxFuture;
use model::label::Labels;

const RATE: &str = "sum(rate(jobs[1m]))";

#[derive(Default)]
struct FakeRing {
    is_failing: AtomicBool,
    others: Mutex<Vec<Outage>>,
}

impl Ring for FakeRing {
    fn is_writable(&self) -> bool {
        !self.is_failing.load(Relaxed)
    }

    fn is_new(&self) -> bool {
        true
    }

    fn outages(&self) -> BoxFuture<'_, Vec<Outage>> {
        Box::pin(async { self.others.lock().clone() })
    }

    fn lags<'a>(&'a self, _: &'a Tenant, _: &'a std::collections::BTreeSet<String>) -> BoxFuture<'a, Vec<Lags>> {
        Box::pin(async { Vec::new() })
    }
}

/// A node with two senders, whose counters each rise by one a second.
struct Node {
    site: Arc<Site>,
    fs: MemoryFs,
    ring: Arc<FakeRing>,
    ingestion: Ingestion,
    running: Option<(Arc<Ruler>, DropGuard)>,
    /// The second of each sender's last delivered sample.
    delivered: [i64; 2],
}

impl Node {
    /// Starts the node and runs it until the second 300.
    async fn new(offset: &str, is_remote: bool) -> Self {
        Self::with(offset, is_remote, "", "").await
    }

    async fn with(offset: &str, is_remote: bool, more_rules: &str, more_groups: &str) -> Self {
        let (site, fs, ring) = (Site::new(), MemoryFs::new(), Arc::<FakeRing>::default());
        let rules = format!(
            "{{record: rate, expr: '{RATE}'}}, {{alert: Low, expr: '{RATE} < 1.9 and on() vector(time()) > 100'}}, \
             {{alert: Busy, expr: 'jobs{{sender=\"0\"}}', for: 20s, annotations: {{who: '{{{{ $labels.sender }}}}'}}}}"
        );
        let group = format!("{{name: g, interval: 5s, query_offset: {offset}, rules: [{rules}]}}");
        let group = group.replace("]}", &format!("{more_rules}]}}{more_groups}"));
        write(&fs, "a", &group);
        let mut node = Self {
            ingestion: match is_remote {
                true => Ingestion::Remote,
                false => Ingestion::Local(ring.clone()),
            },
            site,
            fs,
            ring,
            running: None,
            delivered: [0; 2],
        };
        node.start().await;
        node.run(300, &[0, 1]).await;
        node
    }

    async fn start(&mut self) {
        let ingestion = self.ingestion.clone();
        self.running = Some(start_on(&self.site, &self.fs, None, (8, 0), None, ingestion).await);
    }

    async fn restart_after(&mut self, seconds: u64) {
        self.running = None;
        pass(seconds).await;
        self.start().await;
    }

    /// Lets time pass, in which `senders` deliver all of their samples.
    async fn run(&mut self, seconds: u64, senders: &[usize]) {
        self.run_at_speed(seconds, senders, 1_000_000).await;
    }

    /// Like [`Self::run`], with at most `speed` samples a second for each sender.
    async fn run_at_speed(&mut self, seconds: u64, senders: &[usize], speed: i64) {
        for _ in 0..seconds {
            for &sender in senders {
                let labels = Labels::new([("__name__", "jobs"), ("sender", &sender.to_string())]).unwrap();
                let first = self.delivered[sender] + 1;
                self.delivered[sender] = (self.site.time.now() / 1000).min(first - 1 + speed);
                let samples = (first..=self.delivered[sender]).map(|at| float(labels.clone(), at * 1000, at as f64));
                let samples = Vec::from_iter(samples);
                self.site.storage.write(&tenant(), &samples, None).await.unwrap();
            }
            pass(1).await;
        }
    }

    fn evaluations(&self) -> u64 {
        self.running.as_ref().unwrap().0.metrics.evaluations.get()
    }

    /// Asserts that each evaluation since the second 100 has recorded the true rate, and that no false alert was sent.
    async fn assert_right(&self) {
        let end = self.site.time.now() - 40_000;
        let range = (end - 100_000) / 5000 * 5000;
        let over = async |function| self.site.value(&format!("{function}(rate[{range}ms])"), end).await;
        assert_eq!(over("count_over_time").await, Some((range / 5000) as f64));
        assert!(over("min_over_time").await.unwrap() > 1.999);
        let sent = self.site.sent.lock();
        assert!(sent.iter().all(|alert| alert.labels.get("alertname") == Some("Busy")));
        assert_eq!(self.running.as_ref().unwrap().0.metrics.late.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_restart_rules_wait_for_the_last_sender_and_catch_up() {
    for outage in [35, 1000] {
        let mut node = Node::new("30s", false).await;
        node.restart_after(outage).await;
        node.run(5, &[]).await;
        node.run(60, &[0]).await;
        assert_eq!(node.evaluations(), 0);
        node.run(4, &[0, 1]).await;
        assert_ne!(node.evaluations(), 0);
        node.run(60, &[0, 1]).await;
        node.assert_right().await;
    }
}

#[tokio::test(start_paused = true)]
async fn rules_wait_until_a_slow_sender_is_within_the_offset() {
    let mut node = Node::new("30s", false).await;
    node.restart_after(120).await;
    node.run_at_speed(200, &[0, 1], 2).await;
    node.assert_right().await;
}

#[tokio::test(start_paused = true)]
async fn rules_wait_after_writes_have_failed_or_the_process_was_paused() {
    for is_pause in [false, true] {
        let mut node = Node::new("30s", false).await;
        if is_pause {
            node.site.time.jumped_ms.store(35_000, Relaxed);
        } else {
            node.ring.is_failing.store(true, Relaxed);
            pass(25).await;
            node.ring.is_failing.store(false, Relaxed);
        }
        node.run(40, &[]).await;
        node.run(60, &[0, 1]).await;
        node.assert_right().await;
    }
}

#[tokio::test(start_paused = true)]
async fn separate_ruler_waits_after_its_queries_have_failed() {
    let mut node = Node::new("30s", true).await;
    node.site.disturb(|_, _| Some(Fault::Fail));
    pass(35).await;
    node.site.disturb(|_, _| None);
    node.run(40, &[]).await;
    node.run(60, &[0, 1]).await;
    node.assert_right().await;
}

#[tokio::test(start_paused = true)]
async fn wait_for_a_sender_that_never_returns_ends_after_two_minutes_even_in_a_crash_loop() {
    let mut node = Node::new("30s", false).await;
    for _ in 0..4 {
        node.restart_after(5).await;
        node.run(25, &[0]).await;
        assert_eq!(node.evaluations(), 0);
    }
    node.restart_after(5).await;
    node.run(7, &[0]).await;
    assert_ne!(node.evaluations(), 0);
    node.restart_after(35).await;
    node.run(119, &[]).await;
    assert_eq!(node.evaluations(), 0, "rules have run, so the wait recurs");
    node.run(2, &[]).await;
    assert_ne!(node.evaluations(), 0);
}

#[tokio::test(start_paused = true)]
async fn rules_do_not_wait_without_an_offset_or_senders_or_if_another_member_could_write() {
    for (offset, silence, others) in [("0s", 0, None), ("30s", 600, None), ("30s", 0, Some(Outage::LONG_AGO))] {
        let mut node = Node::new(offset, false).await;
        node.run(silence, &[]).await;
        node.ring.others.lock().extend(others);
        node.restart_after(35).await;
        node.run(6, &[]).await;
        assert_ne!(node.evaluations(), 0, "{offset} {silence} {others:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn alerts_that_fired_before_a_restart_are_resent_during_the_wait() {
    let mut node = Node::new("30s", false).await;
    let before = node.site.sent.lock().pop().unwrap();
    node.restart_after(35).await;
    node.site.sent.lock().clear();
    node.run(100, &[]).await;
    let sent = std::mem::take(&mut *node.site.sent.lock());
    assert_eq!((sent.len(), node.evaluations()), (2, 0));
    for alert in sent {
        assert_eq!(
            (&alert.labels, &alert.annotations),
            (&before.labels, &before.annotations)
        );
        assert!(!alert.validity.is_overtaken(node.site.time.now()));
    }
    node.run(100, &[0, 1]).await;
    assert!((node.site.sent.lock().iter()).all(|alert| alert.ends_at > node.site.time.now()));
    node.assert_right().await;
}

#[tokio::test(start_paused = true)]
async fn notifications_are_overtaken_once_another_process_may_evaluate_the_group() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    let rules = "{alert: Ended, expr: vector(time()) < 5}, {alert: Firing, expr: vector(1)}";
    write(&fs, "a", &format!("{{name: g, interval: 1s, rules: [{rules}]}}"));
    let (ruler, _running) = start(&site, &fs, None).await;
    // Whether the notifications of `Firing` and of the resolved alert, and any later ones, may still be sent.
    let valid = || {
        let sent = site.sent.lock();
        Vec::from_iter((sent[1..].iter()).map(|alert| !alert.validity.is_overtaken(site.time.now())))
    };
    pass(10).await;
    assert_eq!(valid(), [true, true]);
    site.disturb(|_, _| Some(Fault::Fail));
    pass(10).await;
    assert_eq!(valid(), [true, false], "only an evaluation resolves an alert");
    site.disturb(|_, _| None);
    pass(2).await;
    assert_eq!(valid(), [true, false, true]);
    // This is how a group moves to another member.
    ruler.state.lock().running.clear();
    tokio::time::sleep(Duration::from_millis(1)).await;
    assert_eq!(valid(), [false; 3]);
}

#[tokio::test(start_paused = true)]
async fn rule_that_reads_a_range_of_recorded_output_waits_until_that_has_caught_up() {
    let rules = "{record: chained, expr: 'count_over_time(rate[30s])'}, \
                 {alert: Holey, expr: 'count_over_time(rate[30s]) < 6 and on() vector(time()) > 200'}";
    let (same_group, other_group) = (
        format!(", {rules}"),
        format!(", {{name: h, interval: 5s, query_offset: 30s, rules: [{rules}]}}"),
    );
    for (more_rules, more_groups) in [(&*same_group, ""), ("", &*other_group)] {
        let mut node = Node::with("30s", false, more_rules, more_groups).await;
        node.restart_after(45).await;
        node.run(100, &[0, 1]).await;
        node.assert_right().await;
        let (site, end) = (&node.site, node.site.time.now() - 40_000);
        assert_eq!(site.value("count_over_time(chained[200s])", end).await, Some(40.0));
        assert_eq!(site.value("min_over_time(chained[200s])", end).await, Some(6.0));
    }
}

#[tokio::test(start_paused = true)]
async fn readers_of_a_group_that_waits_for_an_ended_series_do_not_see_its_gap() {
    let source = ", {record: slow, expr: 'sum(jobs)'}";
    // The two groups read each other.
    let others = ", {name: h, interval: 5s, query_offset: 30s, rules: [\
                  {record: counted, expr: 'count_over_time(slow[30s])'}, \
                  {alert: Holey, expr: 'count_over_time(slow[30s]) < 6 and on() vector(time()) > 200'}]}";
    let mut node = Node::with(
        "30s",
        false,
        &format!("{source}, {{record: back, expr: counted}}"),
        others,
    )
    .await;
    let once = float(
        Labels::new([("__name__", "jobs"), ("sender", "ended")]).unwrap(),
        290_000,
        1.0,
    );
    node.site.storage.write(&tenant(), &[once], None).await.unwrap();
    node.restart_after(10).await;
    node.run(190, &[0, 1]).await;
    node.assert_right().await;
    let (site, end) = (&node.site, node.site.time.now() - 40_000);
    assert_eq!(site.value("count_over_time(counted[300s])", end).await, Some(60.0));
    assert_eq!(site.value("min_over_time(counted[300s])", end).await, Some(6.0));
}

#[tokio::test(start_paused = true)]
async fn new_node_does_not_wait_for_a_series_that_was_written_once() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    pass(100).await;
    let once = float(Labels::new([("__name__", "once")]).unwrap(), 50_000, 1.0);
    site.storage.write(&tenant(), &[once], None).await.unwrap();
    write(
        &fs,
        "a",
        "{name: g, interval: 5s, query_offset: 30s, rules: [{record: copy, expr: once}]}",
    );
    let ingestion = Ingestion::Local(Arc::<FakeRing>::default());
    let (ruler, _guard) = start_on(&site, &fs, None, (8, 0), None, ingestion).await;
    pass(10).await;
    assert_ne!(ruler.metrics.evaluations.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn group_whose_output_was_empty_catches_up_and_names_that_read_each_other_do_not_block() {
    let sparse = ", {name: s, interval: 5s, query_offset: 30s, rules: [\
                  {record: sparse, expr: 'sum(jobs) and on() vector(time()) > 300 <= 320'}]}";
    let levels = ", {record: x, expr: sum(jobs), labels: {w: short}}, \
                  {record: y, expr: 'sum(count_over_time(x{w=\"short\"}[30s]))'}, \
                  {record: x, expr: 'min_over_time(y[30s])', labels: {w: long}}";
    let mut node = Node::with("30s", false, levels, sparse).await;
    node.restart_after(70).await;
    node.run(90, &[0, 1]).await;
    let (site, end) = (&node.site, node.site.time.now() - 40_000);
    assert_eq!(site.value("count_over_time(sparse[1h])", end).await, Some(4.0));
    assert_eq!(site.value("count_over_time(x{w='long'}[200s])", end).await, Some(40.0));
    assert_eq!(site.value("min_over_time(x{w='long'}[200s])", end).await, Some(6.0));
}

#[tokio::test(start_paused = true)]
async fn alert_keeps_firing_while_a_rule_behind_it_is_refused() {
    let others = ", {name: h, interval: 5s, rules: [{record: doubled, expr: 2 * total}]}, \
                  {name: i, interval: 5s, rules: [{alert: High, expr: doubled > 0}]}";
    let mut node = Node::with("30s", false, ", {record: total, expr: max(jobs)}", others).await;
    let site = node.site.clone();
    let is_resolved = || {
        let sent = site.sent.lock();
        let mut own = sent
            .iter()
            .filter(|alert| alert.labels.get("alertname") == Some("High"));
        own.next_back().unwrap().ends_at <= site.time.now()
    };
    site.disturb(|expr, _| (expr == "max(jobs)").then_some(Fault::Refuse));
    node.run(900, &[0, 1]).await;
    assert!(!is_resolved());
    assert_eq!(site.value("doubled", site.time.now()).await, None);
    site.disturb(|_, _| None);
    node.run(60, &[0, 1]).await;
    assert!(site.value("doubled", site.time.now()).await.is_some());
}
