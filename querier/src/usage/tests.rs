use super::{
    DAY_MS, Reader, Tracker, UsageSettings,
    cost::{Cost, OTHER, Teams},
    record::{Form, LabelSet, Record, Use},
    report::{Builder, Options, Subject},
};
use crate::{cluster::Cluster, fanout::Fanout, tenants::TenantSet};
use model::{
    access::Selector,
    env::{
        Env, Fs as _, Rng,
        memory::MemoryFs,
        testing::{TestClock, TestSpawn},
    },
    matcher::Matcher,
    select::{Listed, SelectTenants as _},
    tenant::Tenant,
};
use promql::{
    ast::ParserOptions,
    engine::{Query, Times},
    parse::parse,
};
use proptest::{collection::vec, option, prelude::*, test_runner::RngSeed};
use std::{
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

const NOW: i64 = 1000 * DAY_MS;
const FILE: &str = "/data/usage.record";

struct Counting;

impl Rng for Counting {
    fn next_u64(&self) -> u64 {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }
}

fn open(fs: &Arc<MemoryFs>) -> Arc<Tracker> {
    let env = Env {
        clock: TestClock::new(NOW),
        rng: Arc::new(Counting),
        fs: fs.clone(),
        spawn: Arc::new(TestSpawn::Deterministic),
    };
    Tracker::open(
        env,
        UsageSettings {
            file: Some(FILE.into()),
            ..UsageSettings::default()
        },
    )
}

async fn close(tracker: Arc<Tracker>) {
    tracker
        .close(&Cluster::new(tracker.env.clone(), String::new(), Vec::new()))
        .await;
}

fn read(tracker: &Arc<Tracker>, reader: Reader, text: &str) {
    let query = Query {
        text: text.to_owned(),
        times: Times::Instant(NOW),
        lookback_ms: None,
        samples_max: None,
        use_start_timestamps: None,
        stats_by_step: false,
    };
    let observer = tracker.observer(&Tenant::default().into(), reader).unwrap();
    observer.query(&query, &parse(text, ParserOptions::ALL).unwrap());
}

/// Each entry as `key labels`, followed by its forms and days if it has any.
fn summary(tracker: &Tracker) -> String {
    let record = tracker.current();
    let entries = record
        .tenants
        .values()
        .flat_map(|tenant| &tenant.reads)
        .map(|(key, entry)| {
            let forms = entry
                .used
                .forms
                .iter()
                .flatten()
                .map(|form| format!(" {} {}d", form.operator, entry.used.days));
            match &entry.used.labels {
                LabelSet::Only(names) => format!("{key} ({}){}", names.join(","), String::from_iter(forms)),
                LabelSet::Except(names) => format!("{key} *{}{}", names.join(","), String::from_iter(forms)),
            }
        });
    Vec::from_iter(entries).join("; ")
}

#[test]
fn expressions_need_the_labels_that_they_match_group_join_or_return() {
    for (query, expected) in [
        ("rate(a[5m])", "a *"),
        ("sum by (x) (rate(a{y='1'}[5m]))", "a (x,y) sum 1d"),
        ("avg without (x, y) (a{y='1'} offset 9d)", "a *x count 10d sum 10d"),
        ("max_over_time(sum(rate(a[2d]))[3d:] offset 4d)", "a () sum 10d"),
        ("sum(a @ 0)", "a () sum 65535d"),
        ("max_over_time(sum(a)[5m:] @ 86400000)", "a () sum 65535d"),
        ("{__name__=~'a.+', x='1'}", r#"{__name__!="","__name__"=~"a.+"} *"#),
        ("sum(a) + max(abs(a))", "a ()"),
        ("quantile by (x) (scalar(b), a)", "a (x); b ()"),
        ("topk by (x) (1, a)", "a *"),
        ("sum(a / b)", "a *; b *"),
        ("sum by (z) (a * on (x) group_left (z) b)", "a (x,z); b (x,z)"),
        ("sum by (x) (label_replace(a, 'x', '$1', 'y', '(.*)'))", "a (x,y)"),
        ("max(histogram_quantile(0.9, a))", "a *"),
        ("absent(a{x='1'})", "a (x)"),
        ("info(a)", "a *; target_info *"),
        ("sum({__name__=~'a|b'})", "a (); b ()"),
        (
            "{__name__=~'a.+', tenant_id='t'}",
            r#"{__name__!="","__name__"=~"a.+"} *"#,
        ),
        ("count({x='1'})", r#"{__name__!="","x"="1"} (x)"#),
        ("topk(9, count by (__name__) ({x='1'})) or count({__name__=~'.+'})", ""),
    ] {
        let tracker = open(&Arc::new(MemoryFs::new()));
        read(&tracker, Reader::Query, query);
        assert_eq!(summary(&tracker), expected, "{query}");
    }
    let tracker = open(&Arc::new(MemoryFs::new()));
    read(&tracker, Reader::Rule, "count({__name__!=''})");
    assert_eq!(summary(&tracker), "", "a cardinality alert needs no metric");
}

/// A disk with a cleanly closed record of the metric `a`.
async fn used_disk() -> Arc<MemoryFs> {
    let fs = Arc::new(MemoryFs::new());
    fs.create_dir(Path::new("/data")).unwrap();
    fs.sync_dir(Path::new("/")).unwrap();
    let tracker = open(&fs);
    read(&tracker, Reader::Query, "a");
    close(tracker).await;
    fs
}

#[tokio::test(start_paused = true)]
async fn after_a_power_loss_the_record_has_every_read_or_knows_of_the_crash() {
    let mut complete = 0;
    for step in 0..20 {
        let fs = used_disk().await;
        let tracker = open(&fs);
        read(&tracker, Reader::Query, "b");
        fs.stop_at(fs.steps() + step);
        close(tracker).await;
        let tracker = open(&Arc::new(fs.power_loss(step)));
        assert!(summary(&tracker).starts_with("a *"));
        let Record { gap, crash, .. } = tracker.current().header();
        if gap.is_none() && crash.is_none() {
            assert_eq!(summary(&tracker), "a *; b *");
            complete += 1;
        }
    }
    assert!((1..20).contains(&complete), "{complete}");
}

#[tokio::test(start_paused = true)]
async fn a_full_disk_or_a_damaged_file_leaves_a_gap() {
    let fs = used_disk().await;
    fs.set_capacity(Some(fs.used()));
    close(open(&fs)).await;
    let tracker = open(&fs);
    assert_eq!(summary(&tracker), "a *");
    assert!(tracker.current().gap.is_some());

    let fs = used_disk().await;
    let rename = |bytes: &mut Vec<u8>| *bytes = String::from_utf8_lossy(bytes).replace("\"a\"", "\"c\"").into();
    fs.tamper(Path::new(FILE), rename).unwrap();
    assert!(open(&fs).current().gap.is_some());
}

#[test]
fn pages_add_up_to_the_record_and_only_the_last_vouches_for_it() {
    let (tracker, mut copy) = (open(&Arc::new(MemoryFs::new())), Record::default());
    (0..6000).for_each(|number| read(&tracker, Reader::Query, &format!("m{number}")));
    let pages = tracker.pages(false);
    assert_eq!(Vec::from_iter(pages.iter().map(|page| page.runs.len())), [0, 1]);
    pages.iter().for_each(|page| _ = copy.merge(page));
    assert!(copy == *tracker.current());
    assert!(tracker.pages(false)[0].tenants.is_empty());
    assert!(tracker.pages(true) == pages);
}

#[test]
fn a_tenant_that_floods_the_record_leaves_a_gap_only_for_itself() {
    let mut record = Record::default();
    record.add("quiet", "a", &Reader::Query.in_full(0), false);
    for at in 1..2000 {
        record.add("loud", &at.to_string(), &Reader::Query.in_full(at), false);
        record.bound("loud", 50_000);
    }
    assert!(record.overflow.is_none() && record.tenants["quiet"].gap.is_none());
    assert!(record.tenants["loud"].gap.is_some() && record.tenants["loud"].reads.contains_key("1999"));
}

#[test]
fn a_team_reads_only_its_own_series_and_cannot_flood_the_record() {
    let tracker = open(&Arc::new(MemoryFs::new()));
    let read_as = |team: &str, label: &str, value: &str| {
        let tenants = TenantSet::from(Tenant::default()).restricted(Selector::new([Matcher::equal("team", team)]));
        let observer = tracker.observer(&tenants, Reader::Query).unwrap();
        observer.series([&vec![Matcher::equal(label, value)]]);
    };
    read_as("a", "job", "x");
    assert_eq!(summary(&tracker), r#"{__name__!="","job"="x","team"="a"} *"#);
    (0..1100).for_each(|number| read_as("a", "__name__", &format!("{}{number}", "m".repeat(8000))));
    read_as("b", "__name__", "quiet");
    let record = &tracker.current().tenants[Tenant::default().as_str()];
    assert!(record.gap.is_none() && record.reads.contains_key("quiet"));
    assert!(record.reads.contains_key(r#"{__name__!="","team"="a"}"#));
}

#[tokio::test(start_paused = true)]
async fn an_evicted_read_counts_as_long_as_any_other() {
    let (tracker, tenant) = (open(&Arc::new(MemoryFs::new())), Tenant::default());
    let cluster = Cluster::new(tracker.env.clone(), String::new(), Vec::new());
    tracker.serve(&cluster);
    tracker.current().tenant(tenant.as_str()).gap = Some(NOW - 20 * DAY_MS);
    for (unused_for_ms, counts) in [(None, true), (Some(30 * DAY_MS), true), (Some(10 * DAY_MS), false)] {
        let options = Options {
            names: None,
            cost_label: None,
            window_ms: 1000,
            unused_for_ms,
            min_observed_ms: 0,
            protected: Vec::new(),
            only_unused: false,
            limit: 0,
            is_cluster_wide: false,
            withheld: Vec::new(),
        };
        let subject = Subject {
            tenant: tenant.clone(),
            source: Fanout::new(Vec::new()).tenant(&tenant),
            rules: Listed::default(),
        };
        let mut builder = Builder::new(&tracker, &cluster, options).await;
        builder.add(subject).await.unwrap();
        let report = serde_json::to_value(builder.finish().await).unwrap();
        assert_eq!(report["adviceWithheld"].to_string().contains("overflowed"), counts);
    }
}

#[test]
fn teams_beyond_the_bound_are_summed() {
    let mut teams = Teams::default();
    let cost = |series| Cost {
        series,
        ..Cost::default()
    };
    teams.add(None, cost(5));
    (0..20_000).for_each(|team| teams.add(Some(&team.to_string()), cost(1)));
    assert_eq!(
        teams.largest(1),
        [(String::new(), cost(5)), (OTHER.to_owned(), cost(20_000))]
    );
}

fn any_use() -> impl Strategy<Value = Use> {
    let parts = (
        0..1000i64,
        any::<(bool, bool)>(),
        vec("[a-d]", 0..4),
        option::weighted(0.9, "[a-k]"),
        0..9u16,
    );
    parts.prop_map(|(at, (is_rule, is_listed), names, operator, days)| Use {
        labels: LabelSet::of_clause(&names, is_listed),
        forms: operator.map(|operator| {
            vec![Form {
                operator,
                function: None,
            }]
        }),
        days,
        ..if is_rule { Reader::Rule } else { Reader::Query }.in_full(at)
    })
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

    #[test]
    fn order_repetition_and_encoding_do_not_affect_a_merge(reads in vec(("[ab]", any_use()), 0..30)) {
        let (mut direct, mut merged) = (Record::default(), Record::default());
        reads.iter().for_each(|(key, used)| _ = direct.add("t", key, used, false));
        for (key, used) in reads.iter().rev().chain(&reads) {
            let mut one = Record::default();
            one.add("t", key, used, true);
            merged.merge(&serde_json::from_value(serde_json::to_value(&one).unwrap()).unwrap());
            let labels = &direct.tenants["t"].reads[key].used.labels;
            prop_assert!(["a", "b", "c", "z"].iter().all(|name| labels.contains(name) >= used.labels.contains(name)));
        }
        prop_assert_eq!(direct, merged);
    }

    #[test]
    fn a_bounded_record_has_every_read_or_a_later_gap(reads in vec(("a|b|[a-m]", "[a-z]", any_use()), 0..200)) {
        let mut record = Record::default();
        for (tenant, key, used) in &reads {
            record.add(tenant, key, used, false);
            record.bound(tenant, 30_000);
            prop_assert!(record.bytes() <= 30_000);
        }
        for (tenant, key, used) in &reads {
            let known = record.tenants.get(tenant).and_then(|tenant| tenant.gap.max(tenant.reads.get(key).and_then(|entry| entry.used.last())));
            prop_assert!(known.max(record.overflow) >= used.last());
        }
    }
}
