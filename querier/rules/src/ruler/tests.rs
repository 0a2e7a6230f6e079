//! Scheduling, tenants and the bucket, in simulated time.

mod outages;

use super::*;
use crate::group::next_time;
use crate::{
    notifier::NotifierSettings,
    store,
    testing::{Fault, Site},
};
use model::{
    env::{Clock as _, Fs as _, memory::MemoryFs},
    memory::Budget,
    rules::{AlertState, RuleSource as _},
};
use object_store::{
    ObjectStore, ObjectStoreExt as _,
    memory::InMemory,
    throttle::{ThrottleConfig, ThrottledStore},
};
use std::{path::Path, sync::atomic::Ordering::Relaxed};
use tokio_util::sync::DropGuard;

async fn pass(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

fn write(fs: &MemoryFs, tenant: &str, groups: &str) {
    let dir = Path::new("/rules").join(tenant);
    fs.create_dir(&dir).unwrap();
    storage::file::replace(fs, &dir.join("r.yml"), format!("groups: [{groups}]").as_bytes()).unwrap();
}

async fn start(site: &Arc<Site>, fs: &MemoryFs, bucket: Option<Arc<dyn ObjectStore>>) -> (Arc<Ruler>, DropGuard) {
    start_with(site, fs, bucket, (8, 0), None).await
}

async fn start_with(
    site: &Arc<Site>,
    fs: &MemoryFs,
    bucket: Option<Arc<dyn ObjectStore>>,
    slots: (usize, usize),
    peers: Option<Arc<dyn Peers>>,
) -> (Arc<Ruler>, DropGuard) {
    start_on(site, fs, bucket, slots, peers, Ingestion::Remote).await
}

async fn start_on(
    site: &Arc<Site>,
    fs: &MemoryFs,
    bucket: Option<Arc<dyn ObjectStore>>,
    (concurrency, spare_slots): (usize, usize),
    peers: Option<Arc<dyn Peers>>,
    ingestion: Ingestion,
) -> (Arc<Ruler>, DropGuard) {
    let (env, stop, registry) = (
        site.time.env(fs.clone()).with_memory(Budget::new(100 << 20)),
        CancellationToken::new(),
        &mut Registry::default(),
    );
    fs.create_dir(Path::new("/rules")).unwrap();
    let parts = RulerParts {
        context: site.context(),
        files: RuleFiles {
            tenant_dir: Some("/rules".into()),
            ..RuleFiles::default()
        },
        store: bucket.map(RuleStore),
        parser: ParserOptions::default(),
        peers,
        ingestion,
        notifier: Notifier::start(NotifierSettings::default(), Vec::new(), &env, registry, stop.clone()).await,
        concurrency,
        ready: watch::channel(true).1,
    };
    let options = RulerOptions {
        groups_dir: Some("/rule-groups".into()),
        files_copy: Some("/rule-files.json".into()),
        wait_file: Some("/rule-wait.json".into()),
        spare_slots,
        ..RulerOptions::default()
    };
    let ruler = Ruler::start_with(parts, options, &env, registry, stop.clone()).unwrap();
    (ruler, stop.drop_guard())
}

fn tenant() -> Tenant {
    Tenant::new("a").unwrap()
}

/// The names of the groups of tenant `a`, and the number of warnings.
async fn listed(ruler: &Ruler) -> (Vec<String>, usize) {
    let listed = ruler.groups(&tenant()).await.unwrap();
    (
        listed.items.into_iter().map(|group| group.name).collect(),
        listed.warnings.len(),
    )
}

async fn put(bucket: &dyn ObjectStore, name: &str, rules: &str) {
    let text = format!("{{name: {name}, interval: 1s, rules: [{rules}]}}");
    bucket
        .put(&store::path(&["a", "team", name]), text.into())
        .await
        .unwrap();
}

fn hanging() -> Option<Arc<dyn ObjectStore>> {
    let config = ThrottleConfig {
        wait_list_per_call: Duration::from_secs(1_000_000),
        ..ThrottleConfig::default()
    };
    Some(Arc::new(ThrottledStore::new(InMemory::new(), config)))
}

#[test]
fn next_evaluation_time_keeps_a_fixed_offset_within_the_interval() {
    for id in (0..500u64).map(|seed| seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)) {
        let (interval, after) = ([500, 1000, 15_000, 3_600_000][id as usize % 4], (id >> 24) as i64);
        let first = next_time(id, interval, after);
        assert!(first > after && first <= after + interval && first % interval.min(1000) == 0);
        assert_eq!(
            [first - 1, first].map(|after| next_time(id, interval, after)),
            [first, first + interval]
        );
    }
}

#[tokio::test(start_paused = true)]
async fn tenants_whose_queries_hang_do_not_delay_another_tenants_rules() {
    for (tenants, spare_slots) in [(4, 0), (20, 24)] {
        let (site, fs) = (Site::new(), MemoryFs::new());
        site.disturb(|expr, _| (expr == "slow").then_some(Fault::Hang));
        let slow = (0..10).map(|n| format!("{{name: g{n}, interval: 1s, rules: [{{alert: A, expr: slow}}]}},"));
        let slow: String = slow.collect();
        (0..tenants).for_each(|number| write(&fs, &format!("t{number}"), &slow));
        write(
            &fs,
            "z",
            "{name: g, interval: 1s, rules: [{record: quick, expr: time()}]}",
        );
        let (ruler, _running) = start_with(&site, &fs, None, (8, spare_slots), None).await;
        pass(31).await;
        assert_eq!(site.value("count_over_time(quick[30s])", 30_000).await, Some(30.0));
        assert_eq!(ruler.metrics.late.get(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn without_a_limit_slow_groups_do_not_delay_a_quick_one_of_their_tenant() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    site.disturb(|expr, _| (expr == "slow").then_some(Fault::Hang));
    let slow = (0..100).map(|n| format!("{{name: g{n}, interval: 1s, rules: [{{alert: A, expr: slow}}]}},"));
    let quick = "{name: g, interval: 1s, rules: [{record: quick, expr: time()}]}";
    write(&fs, "a", &(slow.collect::<String>() + quick));
    let (ruler, _running) = start_with(&site, &fs, None, (usize::MAX, 0), None).await;
    pass(31).await;
    assert_eq!(site.value("count_over_time(quick[30s])", 30_000).await, Some(30.0));
    assert_eq!(ruler.metrics.waiting.get(), 0);
}

#[tokio::test(start_paused = true)]
async fn single_tenant_can_use_all_evaluation_slots() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    site.disturb(|_, _| Some(Fault::Hang));
    let slow = (0..10).map(|n| format!("{{name: g{n}, interval: 1s, rules: [{{alert: A, expr: slow}}]}},"));
    write(&fs, "a", &slow.collect::<String>());
    let (ruler, _running) = start(&site, &fs, None).await;
    pass(3).await;
    assert_eq!(ruler.metrics.waiting.get(), 2);
}

#[tokio::test(start_paused = true)]
async fn hanging_catch_up_does_not_delay_scheduled_evaluations() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    write(
        &fs,
        "a",
        "{name: g, interval: 1s, rules: [{record: tick, expr: time()}]}",
    );
    let time = site.time.clone();
    site.disturb(move |_, at| match (at, time.now() - at) {
        (5000..8000, 0) => Some(Fault::Fail),
        (5000..8000, _) => Some(Fault::Hang),
        _ => None,
    });
    let _running = start(&site, &fs, None).await;
    pass(31).await;
    assert_eq!(site.value("count_over_time(tick[30s])", 30_000).await, Some(27.0));
}

#[tokio::test(start_paused = true)]
async fn firing_alerts_do_not_expire_while_an_evaluation_hangs() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    write(
        &fs,
        "a",
        "{name: g, interval: 1s, rules: [{alert: A, expr: vector(1)}]}",
    );
    let _running = start(&site, &fs, None).await;
    pass(3).await;
    site.disturb(|_, _| Some(Fault::Hang));
    pass(900).await;
    assert!(site.sent.lock().last().unwrap().ends_at > site.time.now());
}

#[tokio::test(start_paused = true)]
async fn renamed_group_continues_its_series_and_removed_rule_goes_stale() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    let kept = "{record: kept, expr: time()}, {alert: A, expr: vector(1), for: 10s}";
    write(
        &fs,
        "a",
        &format!("{{name: old, interval: 5s, rules: [{kept}, {{record: gone, expr: time()}}]}}"),
    );
    let (ruler, _running) = start(&site, &fs, None).await;
    pass(30).await;
    write(&fs, "a", &format!("{{name: new, interval: 1m, rules: [{kept}]}}"));
    ruler.reload().await.unwrap();
    pass(130).await;
    for second in 20..160 {
        let value = site.value("count(kept) + count(ALERTS{alertstate='firing'})", second * 1000);
        assert_eq!(value.await, Some(2.0), "{second}");
    }
    assert_eq!(site.value("gone", 31_000).await, None);
}

#[tokio::test(start_paused = true)]
async fn firing_alert_keeps_its_state_across_a_process_pause_and_delayed_samples() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    write(
        &fs,
        "a",
        "{name: g, interval: 1s, rules: [{alert: A, expr: 'max_over_time(full[3s])', for: 10s}]}",
    );
    site.storage.load("full 1x20 _x63 1x20", 0, 1000).await.unwrap();
    let (ruler, _running) = start(&site, &fs, None).await;
    pass(20).await;
    site.time.jumped_ms.store(60_000, Relaxed);
    pass(8).await;
    let alerts = ruler
        .own_groups(&tenant())
        .remove(0)
        .rules
        .remove(0)
        .alerting
        .unwrap()
        .alerts;
    assert_eq!((alerts[0].state, alerts[0].active_at), (AlertState::Firing, 1000));
    assert!(site.sent.lock().iter().all(|alert| alert.ends_at > site.time.now()));
}

#[tokio::test(start_paused = true)]
async fn stored_groups_load_from_the_local_copy_after_a_power_loss_while_the_bucket_hangs() {
    let (site, fs, bucket) = (Site::new(), MemoryFs::new(), Arc::new(InMemory::new()));
    put(&*bucket, "kept", "{record: tick, expr: time()}").await;
    put(&*bucket, "deleted", "").await;
    let (_, running) = start(&site, &fs, Some(bucket.clone())).await;
    pass(1).await;
    bucket.delete(&store::path(&["a", "team", "deleted"])).await.unwrap();
    pass(12).await;
    drop(running);
    for seed in 0..5 {
        let (ruler, _running) = start(&site, &fs.power_loss(seed), hanging()).await;
        pass(3).await;
        assert_eq!(listed(&ruler).await, (vec!["kept".to_owned()], 0));
        assert!(site.value("time() - tick", site.time.now()).await <= Some(1.0));
        assert_eq!(ruler.own_listing(&Tenant::default()).warnings.len(), 1);
    }
}

#[tokio::test(start_paused = true)]
async fn rule_listing_warns_until_the_bucket_has_been_read() {
    let (ruler, _running) = start(&Site::new(), &MemoryFs::new(), hanging()).await;
    pass(60).await;
    assert_eq!((listed(&ruler).await, ruler.metrics.synced.get()), ((vec![], 1), 0));
    let (ruler, _running) = start(&Site::new(), &MemoryFs::new(), Some(Arc::new(InMemory::new()))).await;
    pass(1).await;
    assert_eq!(listed(&ruler).await, (vec![], 0));
}

#[tokio::test(start_paused = true)]
async fn local_copy_of_stored_groups_is_written_once_the_disk_has_space_again() {
    let (site, fs, bucket) = (Site::new(), MemoryFs::new(), Arc::new(InMemory::new()));
    put(&*bucket, "g", "").await;
    fs.set_capacity(Some(0));
    let (ruler, running) = start(&site, &fs, Some(bucket)).await;
    pass(1).await;
    assert_eq!(listed(&ruler).await, (vec!["g".to_owned()], 0));
    fs.set_capacity(None);
    pass(11).await;
    drop(running);
    let (ruler, _running) = start(&site, &fs.power_loss(0), hanging()).await;
    pass(1).await;
    assert_eq!(listed(&ruler).await, (vec!["g".to_owned()], 0));
}

#[tokio::test(start_paused = true)]
async fn invalid_or_damaged_group_does_not_prevent_loading_others() {
    let (site, fs, bucket) = (Site::new(), MemoryFs::new(), Arc::new(InMemory::new()));
    put(&*bucket, "bad", "{record: a, expr: 'sum('}").await;
    put(&*bucket, "good", "").await;
    fs.create_dir(Path::new("/rule-groups")).unwrap();
    storage::file::replace(&fs, Path::new("/rule-groups/0.group"), b"\xff\n").unwrap();
    let (ruler, _running) = start(&site, &fs, Some(bucket)).await;
    pass(1).await;
    assert_eq!(
        (listed(&ruler).await, ruler.metrics.invalid.get()),
        ((vec!["good".to_owned()], 1), 1)
    );
    assert!(ruler.own_listing(&Tenant::default()).warnings.is_empty());
}

#[tokio::test(start_paused = true)]
async fn watchdog_alert_expires_while_its_rule_fails_or_hangs() {
    for hangs in [false, true] {
        let (site, fs) = (Site::new(), MemoryFs::new());
        write(
            &fs,
            "a",
            "{name: g, interval: 1s, rules: [{alert: A, expr: vector(1), labels: {watchdog: 'true'}}]}",
        );
        let (ruler, _running) = start(&site, &fs, None).await;
        site.disturb(move |_, at| (at > 5000).then_some(if hangs { Fault::Hang } else { Fault::Fail }));
        pass(300).await;
        assert!(site.sent.lock().last().unwrap().ends_at < site.time.now());
        assert_eq!(
            (ruler.metrics.watchdogs.get(), ruler.metrics.watchdog_fired.get()),
            (1, 5)
        );
    }
}

#[tokio::test(start_paused = true)]
async fn groups_keep_running_if_they_and_the_marker_object_vanish_from_the_bucket() {
    let (site, fs, bucket) = (Site::new(), MemoryFs::new(), Arc::new(InMemory::new()));
    let (group, marker) = (store::path(&["a", "team", "g"]), "narthex-rules/in-use.marker".into());
    // Start with a group but no marker object, as an earlier release would have left the bucket.
    put(&*bucket, "g", "").await;
    let (ruler, running) = start(&site, &fs, Some(bucket.clone())).await;
    pass(1).await;
    bucket.head(&marker).await.unwrap();
    bucket.delete(&group).await.unwrap();
    bucket.delete(&marker).await.unwrap();
    pass(11).await;
    assert_eq!(
        (listed(&ruler).await, ruler.metrics.synced.get()),
        ((vec!["g".to_owned()], 1), 0)
    );
    drop(running);
    put(&*bucket, "new", "").await;
    let (ruler, _running) = start(&site, &fs.power_loss(0), Some(bucket.clone())).await;
    pass(21).await;
    assert_eq!(listed(&ruler).await, (vec!["g".to_owned(), "new".to_owned()], 1));
    bucket.put(&marker, Default::default()).await.unwrap();
    bucket.delete(&store::path(&["a", "team", "new"])).await.unwrap();
    pass(11).await;
    assert_eq!(listed(&ruler).await, (vec![], 0));
}

#[tokio::test(start_paused = true)]
async fn stored_groups_load_only_within_their_share_of_memory() {
    let (site, fs, bucket) = (Site::new(), MemoryFs::new(), Arc::new(InMemory::new()));
    // Each group takes almost 4 MiB of the 10 MiB that rules may use, so only two of the three fit.
    let labels: String = (0..10)
        .map(|number| format!("l{number}: {},", "v".repeat(1000)))
        .collect();
    let rules = format!("&r {{alert: A, expr: up, labels: {{{labels}}}}}{}", ", *r".repeat(175));
    for name in ["g1", "g2", "g3"] {
        put(&*bucket, name, &rules).await;
    }
    let (ruler, _running) = start(&site, &fs, Some(bucket.clone())).await;
    pass(1).await;
    assert_eq!(listed(&ruler).await, (vec!["g1".to_owned(), "g2".to_owned()], 1));
    assert_eq!(ruler.env.memory().charged(Consumer::Rules) >> 20, 7);
    let loaded = ruler.state.lock().bucket.groups[0].1.clone();
    let mut renamed = GroupSpec::clone(&loaded);
    renamed.name = "g4".to_owned();
    assert_eq!(ruler.check_room(&tenant(), &loaded), Ok(()));
    assert!(
        ruler
            .check_room(&tenant(), &renamed)
            .unwrap_err()
            .contains("--memory.limit")
    );
    bucket.delete(&store::path(&["a", "team", "g1"])).await.unwrap();
    pass(11).await;
    assert_eq!(listed(&ruler).await, (vec!["g2".to_owned(), "g3".to_owned()], 0));
}

#[tokio::test(start_paused = true)]
async fn removed_group_frees_its_rules_at_once_and_the_memory_of_its_series_later() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    write(
        &fs,
        "a",
        "{name: g, interval: 1h, rules: [{record: tick, expr: time()}]}",
    );
    let (ruler, _running) = start(&site, &fs, None).await;
    pass(3601).await;
    let rule = Arc::downgrade(&ruler.state.lock().from_files[0].1.rules[0]);
    write(&fs, "a", "");
    ruler.reload().await.unwrap();
    pass(1).await;
    let charged = || ruler.env.memory().charged(Consumer::Rules);
    assert_eq!((rule.strong_count(), charged() > 0), (0, true));
    pass(500).await;
    assert_eq!(charged(), 0);
}

#[tokio::test(start_paused = true)]
async fn tenant_whose_groups_are_slow_to_load_does_not_delay_other_tenants() {
    let (site, fs, bucket) = (Site::new(), MemoryFs::new(), Arc::new(InMemory::new()));
    put(&*bucket, "g", "").await;
    let other = store::path(&["b", "team", "h"]);
    bucket.put(&other, "{name: h, rules: []}".into()).await.unwrap();
    let (ruler, _running) = start(&site, &fs, Some(bucket)).await;
    let permit = ruler.readers.enter(&tenant()).await;
    pass(1).await;
    let of_other = ruler.own_listing(&Tenant::new("b").unwrap());
    assert_eq!((of_other.items.len(), of_other.warnings.len()), (1, 0));
    assert_eq!(listed(&ruler).await, (vec![], 1));
    drop(permit);
    pass(1).await;
    assert_eq!(listed(&ruler).await, (vec!["g".to_owned()], 0));
}

#[tokio::test]
async fn group_changed_through_the_api_is_not_overwritten_by_an_older_bucket_listing_or_read() {
    let (env, bucket) = (Site::new().time.env(MemoryFs::new()), InMemory::new());
    let (path, mut cache) = (store::path(&["a", "team", "g"]), Cache::new(None, &env));
    let version = async |limit: usize| {
        let text = format!("{{name: g, limit: {limit}}}");
        let parsed = store::parse(&env, "team".to_owned(), text.clone(), ParserOptions::default()).await;
        (text, parsed)
    };
    put(&bucket, "g", "").await;
    cache.follow(vec![bucket.head(&path).await.unwrap()], true, (0, 0));
    let job = cache.next_job(&tenant(), false).unwrap();
    cache.apply(vec![(path, Some(version(2).await))]).await;
    cache.finish(job, version(1).await).await;
    cache.follow(Vec::new(), true, (0, 0));
    assert_eq!(cache.known().groups[0].1.limit, 2);
    cache.follow(Vec::new(), true, (1, 0));
    assert!(cache.known().groups.is_empty());
}

#[tokio::test(start_paused = true)]
async fn an_invalid_file_affects_only_its_tenant() {
    let (site, fs, other) = (Site::new(), MemoryFs::new(), Tenant::new("b").unwrap());
    write(&fs, "a", "{name: old, rules: [{record: a, expr: up}]}");
    write(&fs, "b", "{name: old}");
    let (ruler, running) = start(&site, &fs, None).await;
    write(&fs, "a", "{name: new, rules: [{record: a, expr: 'sum('}]}");
    write(&fs, "b", "{name: new}");
    pass(3).await;
    assert_eq!(listed(&ruler).await, (vec!["old".to_owned()], 1));
    assert_eq!(
        (&*ruler.own_groups(&other)[0].name, ruler.metrics.reloaded.get()),
        ("new", 0)
    );
    drop(running);
    let (ruler, _running) = start(&site, &fs, None).await;
    pass(1).await;
    assert_eq!(listed(&ruler).await, (vec!["old".to_owned()], 1));
    assert_eq!((ruler.own_groups(&other).len(), ruler.rules_not_loaded()), (1, vec![]));
    write(&fs, "a", "{name: new}");
    pass(3).await;
    assert_eq!(
        (listed(&ruler).await, ruler.metrics.reloaded.get()),
        ((vec!["new".to_owned()], 0), 1)
    );
}

#[tokio::test(start_paused = true)]
async fn valid_rules_of_a_file_that_was_never_valid_run_and_the_others_are_named() {
    let (site, fs) = (Site::new(), MemoryFs::new());
    let rules = "[{record: good, expr: up}, {alert: Bad, expr: 'sum('}]";
    write(
        &fs,
        "a",
        &format!("{{name: mixed, rules: {rules}}}, {{name: typo, intervall: 1m}}"),
    );
    write(&fs, "b", "{name: [");
    let (ruler, _running) = start(&site, &fs, None).await;
    pass(1).await;
    assert_eq!(ruler.own_groups(&tenant())[0].rules.len(), 1);
    let missing = ruler.rules_not_loaded();
    assert!(
        missing[0].1.starts_with("rule Bad, group typo in /rules/a/"),
        "{missing:?}"
    );
    assert!(missing[1].1.starts_with("all rules in /rules/b/"), "{missing:?}");
    assert_eq!(ruler.metrics.incomplete.get(), 2);
    write(&fs, "a", "{name: [");
    pass(3).await;
    assert_eq!(
        (ruler.own_groups(&tenant())[0].rules.len(), ruler.rules_not_loaded()),
        (1, missing)
    );
}

/// One member of a two-member ring. The first field is its index, 0 or 1, which is also its address.
struct Pair(usize, Arc<Mutex<[std::sync::Weak<Ruler>; 2]>>);

impl Peers for Pair {
    fn own_address(&self) -> Option<String> {
        Some(self.0.to_string())
    }

    fn others(&self) -> Vec<String> {
        vec![(1 - self.0).to_string()]
    }

    fn send(&self, _: String, request: bytes::Bytes) -> futures::future::BoxFuture<'_, Option<bytes::Bytes>> {
        let other = self.1.lock()[1 - self.0].upgrade();
        Box::pin(async move { Some(other?.respond(&request)) })
    }
}

#[tokio::test(start_paused = true)]
async fn while_the_bucket_is_unreachable_a_member_with_an_outdated_copy_runs_no_stored_groups() {
    for is_changed in [false, true] {
        let (site, disks, bucket) = (
            Site::new(),
            [(); 2].map(|()| MemoryFs::new()),
            Arc::new(InMemory::new()),
        );
        let members = Arc::<Mutex<[std::sync::Weak<Ruler>; 2]>>::default();
        let join = async |index: usize, bucket| {
            let peers = Arc::new(Pair(index, members.clone()));
            let member = start_with(&site, &disks[index], bucket, (8, 0), Some(peers)).await;
            members.lock()[index] = Arc::downgrade(&member.0);
            member
        };
        for number in 0..10 {
            put(&*bucket, &format!("g{number}"), "").await;
        }
        let stopped = join(0, Some(bucket.clone())).await;
        pass(1).await;
        let running = join(1, Some(bucket.clone())).await;
        drop(stopped);
        if is_changed {
            bucket.delete(&store::path(&["a", "team", "g0"])).await.unwrap();
        }
        pass(25).await;
        drop(running);
        let pair = [join(0, hanging()).await, join(1, hanging()).await];
        pass(7).await;
        let owned = pair.each_ref().map(|(ruler, _)| ruler.own_groups(&tenant()).len());
        assert_eq!(
            (owned[0] == 0, owned[0] + owned[1]),
            (is_changed, 10 - usize::from(is_changed))
        );
    }
}
