//! Tests that damage to the WAL becomes a recorded loss: it covers every missing sample and little else, lasts until it
//! is accepted, and reaches the bucket.

use crate::support::*;
use ingest::Ingester;
use model::{
    env::{Fs as _, memory::MemoryFs},
    select::{Select, SelectRequest, SelectTenants as _},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use prometheus_client::registry::Registry;
use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};
use storage::gateway::{Gateway, GatewaySettings};

const MINUTE: i64 = 60_000;
const STEP: i64 = 15_000;
const SERIES: usize = 20;
const SCRAPES: i64 = 200;
const BEGIN: Timestamp = NOW - SCRAPES * STEP;
const QUARANTINE: &str = "/data/blocks/quarantine";

/// Returns a gateway that has listed the bucket.
pub(crate) async fn gateway(world: &World) -> Gateway {
    let mut env = world.env.clone();
    env.fs = Arc::new(MemoryFs::new());
    let settings = GatewaySettings::new("/cache");
    let gateway = Gateway::new(env, world.bucket.clone(), settings, &mut Registry::default());
    gateway.sync().await.unwrap();
    gateway
}

async fn warnings(source: Arc<dyn Select>, range: TimeRange) -> Vec<String> {
    let matchers = vec![model::matcher::Matcher::equal("job", "test")];
    let mut set = source.select(SelectRequest::new(matchers, range)).await.unwrap();
    while set.next().await.is_some() {}
    assert!(set.warnings().iter().all(|warning| warning.is_gap()));
    set.warnings().into_iter().map(|warning| warning.text).collect()
}

fn tenant(name: &str) -> Tenant {
    Tenant::new(name).unwrap()
}

struct Node {
    world: World,
    fs: MemoryFs,
    ingester: Arc<Ingester>,
}

impl Node {
    async fn new(change: impl FnOnce(&mut World)) -> Self {
        let fs = MemoryFs::new();
        let mut world = World::in_memory(&fs);
        world.settings.log_ahead_bytes_max = 0;
        change(&mut world);
        let ingester = world.open().await;
        Self { world, fs, ingester }
    }

    /// Starts a node whose tenant `a` has sent 50 minutes of samples.
    async fn with_samples() -> Self {
        let node = Self::new(|_| {}).await;
        node.scrape("a", 0..SCRAPES).await;
        node
    }

    async fn scrape(&self, tenant: &str, scrapes: std::ops::Range<i64>) {
        for scrape in scrapes {
            let sample = |number| [(BEGIN + scrape * STEP, (scrape as f64 + number as f64).sqrt())];
            let samples = Vec::from_iter((0..SERIES).map(sample));
            let all = Vec::from_iter((0..SERIES).map(|number| (series(number), &samples[number][..])));
            push(&self.ingester, &batch_of(tenant, &all)).await;
        }
    }

    async fn restart(&mut self) {
        self.fs = self.fs.kill();
        self.world.next_process(&self.fs);
        self.ingester = self.world.open().await;
    }

    fn files(&self, dir: &str, suffix: &str) -> Vec<PathBuf> {
        let entries = self.fs.list(Path::new(dir)).unwrap_or_default().into_iter();
        let entries = entries.filter(|entry| entry.name.ends_with(suffix));
        entries.map(|entry| Path::new(dir).join(entry.name)).collect()
    }

    fn segments(&self) -> Vec<PathBuf> {
        self.files("/data/wal", ".wal")
    }

    fn erase(&self, file: &Path, bytes: std::ops::Range<usize>) {
        self.fs.tamper(file, |all| all[bytes].fill(0)).unwrap();
    }

    async fn warnings(&self, name: &str, range: TimeRange) -> Vec<String> {
        warnings(self.ingester.tenant(&tenant(name)), range).await
    }

    /// Asserts that each incomplete scrape has a warning. Returns the numbers of incomplete and of reported scrapes.
    async fn lost(&self, name: &str) -> (i64, i64) {
        let (found, mut incomplete, mut reported) = (content(&self.ingester, name).await, 0, 0);
        for at in (0..SCRAPES).map(|scrape| BEGIN + scrape * STEP) {
            let is_whole = found.values().filter(|samples| samples.contains_key(&at)).count() == SERIES;
            let warns = !self.warnings(name, TimeRange::new(at, at)).await.is_empty();
            assert!(
                is_whole || warns,
                "scrape {} is silently incomplete",
                (at - BEGIN) / STEP
            );
            (incomplete, reported) = (incomplete + i64::from(!is_whole), reported + i64::from(warns));
        }
        (incomplete, reported)
    }

    async fn bucket_warnings(&self, name: &str, range: TimeRange) -> Vec<String> {
        warnings(gateway(&self.world).await.tenant(&tenant(name)), range).await
    }
}

#[tokio::test(start_paused = true)]
async fn damage_anywhere_costs_at_most_15_minutes_and_is_reported_for_little_more() {
    for segment in 0..4 {
        // The first two offsets hit the header and the labels.
        for offset in [0, 40, 700, 2000] {
            let mut node = Node::with_samples().await;
            node.erase(&node.segments()[segment], offset..offset + 512);
            for _ in 0..2 {
                node.restart().await;
                let (incomplete, reported) = node.lost("a").await;
                let case = format!("segment {segment}, byte {offset}: {incomplete} lost, {reported} reported");
                assert!((1..=61).contains(&incomplete) && reported <= incomplete + 5, "{case}");
                assert_eq!(node.warnings("a", TimeRange::ALL).await.len(), 1, "{case}");
                assert_eq!(node.warnings("a", TimeRange::new(NOW + 1, i64::MAX)).await, [""; 0]);
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn missing_segment_is_a_loss() {
    for segment in 0..3 {
        let mut node = Node::with_samples().await;
        node.fs.remove_file(&node.segments()[segment]).unwrap();
        node.restart().await;
        let (incomplete, reported) = node.lost("a").await;
        assert!(
            incomplete <= 61 && reported <= incomplete + 5,
            "{incomplete}, {reported}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn labels_that_an_earlier_process_logged_once_are_repeated() {
    let mut node = Node::new(|_| {}).await;
    node.scrape("a", 0..10).await;
    node.restart().await;
    node.scrape("a", 10..SCRAPES).await;
    node.erase(&node.segments()[0], 40..100);
    node.restart().await;
    assert_eq!(node.lost("a").await.0, 10);
}

#[tokio::test(start_paused = true)]
async fn loss_spares_the_tenants_and_times_that_it_cannot_have_hit() {
    let mut node = Node::new(|_| {}).await;
    node.scrape("earlier", 0..4).await;
    node.scrape("a", 0..SCRAPES).await;
    node.scrape("later", 0..SCRAPES).await;
    node.erase(&node.segments()[2], 1000..1512);
    node.restart().await;
    assert!(node.lost("a").await.0 > 0);
    assert_eq!(node.lost("later").await, (0, 0));
    assert_eq!(node.warnings("unknown", TimeRange::ALL).await, [""; 0]);
    let written = TimeRange::new(i64::MIN, BEGIN + 3 * STEP);
    assert_eq!(node.warnings("earlier", written).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn lost_backfill_is_reported_for_its_own_time() {
    let backfill =
        |world: &mut World| world.settings.out_of_order = world.settings.out_of_order.clone().with_backfill();
    let (mut node, week_ago) = (Node::new(backfill).await, NOW - 7 * 24 * 60 * MINUTE);
    node.scrape("a", 0..1).await;
    for step in 0..100 {
        push(
            &node.ingester,
            &batch_of("a", &[(series(0), &[(week_ago + step, 1.0)])]),
        )
        .await;
    }
    node.erase(node.segments().last().unwrap(), 2000..2200);
    node.restart().await;
    let found = &content(&node.ingester, "a").await[&series(0).to_string()];
    let lost = (week_ago..week_ago + 100).find(|at| !found.contains_key(at)).unwrap();
    assert_eq!(node.warnings("a", TimeRange::new(lost, lost)).await.len(), 1);
    assert_eq!(
        node.warnings("a", TimeRange::new(week_ago + 100, BEGIN - 1)).await,
        [""; 0]
    );
}

#[tokio::test(start_paused = true)]
async fn lost_backfill_between_current_samples_is_reported_for_its_own_time() {
    let week_ago = NOW - 7 * 24 * 60 * MINUTE;
    for erased in [2000..2512, 40..8000] {
        let node = Node::new(|world| world.settings.out_of_order = world.settings.out_of_order.clone().with_backfill());
        let mut node = node.await;
        node.scrape("a", 0..1).await;
        let old = Vec::from_iter((0..500).map(|step| (week_ago + step, 1.0)));
        push(&node.ingester, &batch_of("a", &[(series(0), &old)])).await;
        node.scrape("a", 1..50).await;
        let intact = week_ago + 600 * MINUTE;
        node.erase(node.segments().last().unwrap(), erased);
        node.restart().await;
        assert_eq!(node.warnings("a", TimeRange::new(week_ago, week_ago)).await.len(), 1);
        assert_eq!(node.warnings("a", TimeRange::new(intact, intact)).await, [""; 0]);
    }
}

#[tokio::test(start_paused = true)]
async fn loss_outlasts_checkpoints_and_uploads_until_it_is_accepted() {
    let mut node = Node::with_samples().await;
    node.erase(&node.segments()[1], 3000..3512);
    node.restart().await;
    let (lost, text) = (node.lost("a").await, node.warnings("a", TimeRange::ALL).await);
    assert!(text[0].contains("between 2023-") && text[0].contains("`narthex tools ring accept-loss`"));
    node.ingester.cut_now().await.unwrap();
    assert_eq!(node.files("/data/wal", ".image").len(), 1);
    node.restart().await;
    assert_eq!(
        (node.lost("a").await, node.warnings("a", TimeRange::ALL).await),
        (lost, text)
    );
    let in_bucket = node.bucket_warnings("a", TimeRange::ALL).await;
    assert!(
        in_bucket.len() == 1 && in_bucket[0].contains("accept-loss"),
        "{in_bucket:?}"
    );
    assert_eq!(
        node.bucket_warnings("a", TimeRange::new(NOW - 5 * MINUTE, NOW)).await,
        [""; 0]
    );

    node.ingester.accept_losses().await.unwrap();
    for _ in 0..2 {
        assert_eq!(node.warnings("a", TimeRange::ALL).await, [""; 0]);
        assert_eq!(node.bucket_warnings("a", TimeRange::ALL).await, [""; 0]);
        node.restart().await;
    }
}

#[tokio::test(start_paused = true)]
async fn accepted_loss_stays_closed_while_the_damaged_segment_exists_but_new_damage_is_reported() {
    let mut node = Node::with_samples().await;
    node.erase(&node.segments()[0], 3000..3512);
    node.restart().await;
    node.ingester.accept_losses().await.unwrap();
    node.restart().await;
    assert_eq!(node.warnings("a", TimeRange::ALL).await, [""; 0]);
    node.erase(&node.segments()[2], 3000..3512);
    node.restart().await;
    assert_eq!(node.warnings("a", TimeRange::ALL).await.len(), 1);
    assert_eq!(
        node.warnings("a", TimeRange::new(BEGIN, BEGIN + 20 * MINUTE)).await,
        [""; 0]
    );
    node.ingester.accept_losses().await.unwrap();
    node.ingester.cut_now().await.unwrap();
    assert_eq!(node.bucket_warnings("a", TimeRange::ALL).await, [""; 0]);
    assert_eq!(node.files(QUARANTINE, ".lost"), [""; 0].map(PathBuf::from));
}

#[tokio::test(start_paused = true)]
async fn loss_is_reported_on_a_full_disk_and_recorded_before_a_checkpoint_replaces_the_damage() {
    let mut node = Node::with_samples().await;
    node.erase(&node.segments()[1], 3000..3512);
    node.fs.set_capacity(Some(1));
    node.restart().await;
    let lost = node.lost("a").await;
    assert!(node.files(QUARANTINE, ".lost").is_empty());
    node.fs.set_capacity(None);
    tokio::time::sleep(Duration::from_secs(5)).await;
    node.ingester.cut_now().await.unwrap();
    node.restart().await;
    assert_eq!(node.lost("a").await, lost);
}

#[tokio::test(start_paused = true)]
async fn malformed_record_counts_as_a_loss_and_can_be_accepted() {
    let mut node = Node::with_samples().await;
    node.erase(&node.segments()[1], 3000..3512);
    node.restart().await;
    node.ingester.cut_now().await.unwrap();
    node.erase(&node.files(QUARANTINE, ".lost")[0], 0..8);
    node.restart().await;
    node.lost("a").await;
    node.ingester.accept_losses().await.unwrap();
    node.restart().await;
    assert_eq!(node.warnings("a", TimeRange::ALL).await, [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn torn_write_is_no_loss_even_if_a_later_part_of_it_reached_the_disk() {
    for has_later_part in [false, true] {
        let mut node = Node::with_samples().await;
        let last = node.segments().pop().unwrap();
        let begin = node.fs.size(&last).unwrap() as usize;
        // One write with a record of labels and one of samples.
        push(&node.ingester, &batch_of("a", &[(series(99), &[(NOW, 1.0)])])).await;
        let end = node.fs.size(&last).unwrap() as usize;
        node.erase(
            &last,
            if has_later_part {
                begin..begin + 30
            } else {
                end - 20..end
            },
        );
        for start in 0..3 {
            node.restart().await;
            assert_eq!(node.warnings("a", TimeRange::ALL).await, [""; 0], "start {start}");
            node.scrape("a", SCRAPES + start..SCRAPES + start + 1).await;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn damage_to_the_last_records_before_a_shutdown_is_a_loss() {
    let mut node = Node::with_samples().await;
    let last = node.segments().pop().unwrap();
    node.ingester.shutdown().await;
    let end = node.fs.size(&last).unwrap() as usize;
    node.erase(&last, end - 512..end);
    node.restart().await;
    let lost = node.lost("a").await;
    assert!(lost.0 > 0 && lost.0 == lost.1, "{lost:?}");
    // The block reaches beyond its last sample, to the end of the loss.
    node.ingester.cut_now().await.unwrap();
    assert_eq!(
        node.bucket_warnings("a", TimeRange::new(NOW - STEP, NOW)).await.len(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn checkpoint_damage_is_a_loss_unless_parity_repairs_it() {
    for has_parity in [true, false] {
        let mut node = Node::new(|world| {
            world.settings.image_bytes = 1;
            world.settings.maintenance_interval = Duration::from_secs(30);
        })
        .await;
        node.scrape("a", 0..100).await;
        tokio::time::sleep(Duration::from_secs(31)).await;
        node.scrape("a", 100..SCRAPES).await;
        if !has_parity {
            node.fs.remove_file(&node.files("/data/wal", ".parity")[0]).unwrap();
        }
        node.erase(&node.files("/data/wal", ".image")[0], 3000..3512);
        node.restart().await;
        let (incomplete, reported) = node.lost("a").await;
        assert_eq!(incomplete, if has_parity { 0 } else { 100 });
        assert!(reported <= incomplete * 5 / 4, "{reported}");
        assert_eq!(
            node.warnings("a", TimeRange::new(0, BEGIN - 360 * MINUTE)).await,
            [""; 0]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn loss_that_other_copies_cover_is_left_to_the_ring() {
    let mut node = Node::with_samples().await;
    node.erase(&node.segments()[1], 3000..3512);
    node.restart().await;
    node.ingester.set_replicated(Some(TimeRange::new(NOW, i64::MAX)));
    assert!(node.ingester.replicated_losses().is_none(), "the copies began later");
    node.lost("a").await;
    node.ingester.set_replicated(Some(TimeRange::ALL));
    assert_eq!(node.warnings("a", TimeRange::ALL).await, [""; 0]);
    node.ingester
        .close_losses(node.ingester.replicated_losses().unwrap())
        .await;
    node.restart().await;
    node.ingester.cut_now().await.unwrap();
    assert_eq!(node.warnings("a", TimeRange::ALL).await, [""; 0]);
    assert_eq!(node.bucket_warnings("a", TimeRange::ALL).await, [""; 0]);
}
