//! Tests that templates behave as in Prometheus, and that their resource limits hold.

use super::*;
use crate::backend::{Failure, float};
use futures::executor::block_on;
use model::{
    env::{
        Env, Rng,
        memory::MemoryFs,
        testing::{TestClock, TestSpawn},
    },
    label::Labels,
    memory::{Budget, Consumer},
    quota::Quota,
    tenant::Tenant,
};
use prometheus_client::registry::Registry;
use promql::{parse::parse_metric, value::VectorSample};
use std::{
    sync::atomic::{AtomicU64, Ordering::Relaxed},
    time::Duration,
};

const ERROR: &str = "<error expanding template: ";
const ENDLESS: &str = "{{ range 90000 }}{{ range 90000 }}{{ end }}{{ end }}";

fn sample(labels: &str, value: f64) -> VectorSample {
    float(parse_metric(labels).unwrap(), 0, value)
}

fn templates(label: &str, annotation: &str) -> Arc<Templates> {
    let pairs = |text: &str| BTreeMap::from([("text".to_owned(), text.to_owned())]);
    Templates::new("A", &pairs(label), &pairs(annotation), Arc::default())
}

/// Expands `templates` for `count` alerts, and returns each alert's label text and annotation text.
async fn expand_all(
    templates: &Arc<Templates>,
    count: usize,
    expander: Option<&Expander>,
    tenant: &str,
) -> Result<Vec<[String; 2]>, Failure> {
    let setting = Setting {
        expander,
        tenant: &Tenant::new(tenant).unwrap(),
        file: "",
        group: "",
        at: 1_700_000_000_500,
        external_labels: &Labels::empty().with("site", "eu"),
        external_url: &"http://host/prefix".into(),
    };
    let query = |expr: String| async move {
        match &*expr {
            "up" => Ok(vec![sample(r#"{job="b"}"#, 2.0), sample(r#"{job="a"}"#, 1.0)]),
            "large" => Ok(vec![sample(r#"{job="a"}"#, 1.0); 20_000]),
            "hangs" => std::future::pending().await,
            _ => Ok(Vec::new()),
        }
    };
    let alert = |index| {
        sample(
            r#"{instance="db.example.org:9100",job="a b"}"#,
            1234567.891 + index as f64,
        )
    };
    let samples: Vec<_> = (0..count).map(alert).collect();
    let (mut expansion, mut texts) = (Expansion::new(templates.clone(), &samples, setting), Vec::new());
    for _ in &samples {
        let sets = <[Labels; 2]>::from(expansion.next(query).await?);
        texts.push(sets.map(|set| set.get("text").unwrap_or_default().to_owned()));
    }
    Ok(texts)
}

fn expand(text: &str) -> String {
    check(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    block_on(expand_all(&templates("", text), 1, None, "a")).unwrap()[0][1].clone()
}

/// A xorshift generator.
struct Seeded(AtomicU64);

impl Rng for Seeded {
    fn next_u64(&self) -> u64 {
        let mut state = self.0.load(Relaxed);
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        self.0.store(state, Relaxed);
        state
    }
}

/// A clock that advances by a fixed step on every reading, and whose sleeps end at once.
struct HurriedClock(AtomicU64, Duration);

impl model::env::Clock for HurriedClock {
    fn now(&self) -> i64 {
        0
    }

    fn monotonic(&self) -> Duration {
        self.1 * self.0.fetch_add(1, Relaxed) as u32
    }

    fn sleep(&self, _: Duration) -> futures::future::BoxFuture<'static, ()> {
        Box::pin(async {})
    }
}

pub(crate) fn env(memory: usize) -> Env {
    let env = Env {
        clock: TestClock::new(0),
        rng: Arc::new(Seeded(1.into())),
        fs: Arc::new(MemoryFs::new()),
        spawn: Arc::new(TestSpawn::Tokio),
    };
    env.with_memory(Budget::new(memory))
}

fn expander(env: &Env, registry: &mut Registry) -> Arc<Expander> {
    Expander::new(env, Quota::new(env.memory(), Consumer::Rules, 0), registry)
}

#[test]
fn templates_expand_as_in_prometheus() {
    for (text, expected) in [
        (
            "{{ $value }} {{ $value | humanize }} {{ humanize1024 $value }}",
            "1.234567891e+06 1.235M 1.177Mi",
        ),
        (
            r#"{{ $value | printf "%v" }} {{ printf "%d%% %v %g" 1 $value $value }} {{ print $value }}"#,
            "1.234567891e+06 1% 1.234567891e+06 1.234567891e+06 1.234567891e+06",
        ),
        (
            r#"{{ printf "%.2f|%5s|%q" $value "x" $labels.job }}"#,
            r#"1234567.89|    x|"a b""#,
        ),
        (
            r#"[{{ $labels.missing }}{{ index $labels "missing" }}] {{ eq .Labels.missing "" }}"#,
            "[] true",
        ),
        (
            "{{ $labels }} {{ $externalLabels.site }}",
            "map[instance:db.example.org:9100 job:a b] eu",
        ),
        (
            "{{ $labels.instance | stripPort }} {{ $labels.instance | stripDomain }}",
            "db.example.org db:9100",
        ),
        (
            r#"{{ stripDomain "[fe80::1%eth0.100]:80" }} {{ stripDomain "fe80::1%a.b" }} {{ stripDomain "10.0.0.1%a" }}"#,
            "[fe80::1%eth0.100]:80 fe80::1%a.b 10",
        ),
        (
            "{{ humanizeDuration $value }} {{ humanizeDuration 0.0123 }} {{ humanizePercentage 0.12345 }}",
            "14d 6h 56m 7s 12.3ms 12.35%",
        ),
        (
            r#"{{ range query "up" | sortByLabel "job" }}{{ .Labels.job }}={{ .Value }} {{ end }}"#,
            "a=1 b=2 ",
        ),
        (
            r#"{{ with query "down" }}x{{ else }}{{ query "up" | first | label "job" }}{{ end }}"#,
            "b",
        ),
        (
            r#"{{ define "t" }}{{ .arg1 | title }}{{ end }}{{ template "t" (args 1 $labels.job) }}"#,
            "A B",
        ),
        (
            r#"{{ reReplaceAll "(.*):.*" "${1}!" $labels.instance }} {{ match "^db" $labels.instance }}"#,
            "db.example.org! true",
        ),
        (
            "{{ now | humanizeTimestamp }} {{ toDuration 3723.5 }}",
            "2023-11-14 22:13:20.5 +0000 UTC 1h2m3.5s",
        ),
        (
            r#"{{ ((now | toTime).Add (parseDuration "-1h" | toDuration)).Format "2006-01-02T15:04:05Z07:00" }}"#,
            "2023-11-14T21:13:20Z",
        ),
        (
            r#"{{ pathPrefix }}{{ tableLink "a{b=\"~*\"}" }}"#,
            "/prefix/graph?g0.expr=a%7Bb%3D%22~%2A%22%7D&g0.tab=1",
        ),
    ] {
        assert_eq!(expand(text), expected, "{text}");
    }
}

#[test]
fn template_syntax_printf_and_regexes_behave_as_in_go() {
    for (text, expected) in [
        (
            r#"{{ reReplaceAll "^([\\w-]{1,30})\\..*" "$1" "db-1.example.org" }}"#,
            "db-1",
        ),
        (
            r#"{{ reReplaceAll "[\\w-.]+" "x" "a.b-c" }} {{ reReplaceAll "[][]" "" "[::1]" }}"#,
            "x ::1",
        ),
        (
            r#"{{ reReplaceAll " {.*}" "" "up {id 7}" }} {{ reReplaceAll "\\<(.*)\\>" "$1x|${1}x|$$" "<a>" }}"#,
            "up |ax|$",
        ),
        (
            r#"{{ match "a.b" "a\nb" }} {{ match "\\d" "٣" }} {{ match "\\Qa." "xa.y" }}"#,
            "false false true",
        ),
        (
            r#"{{ print 1.5 2.5 "a" 1 nil }} {{ parseDuration "0" }}"#,
            "1.5 2.5a1 <nil> 0",
        ),
        (
            r#"{{ printf "%d %s %5.1f|%-6x|%+08.2e" 1.5 2 -0.25 255 1e5 }}"#,
            "%!d(float64=1.5) %!s(int=2)  -0.2|ff    |+1.00e+05",
        ),
        (
            r#"{{ printf "%[2]d %[1]*[2]d %!" 3 4 }} {{ printf "%d" 1 "a" }}"#,
            "4   4 %!!(MISSING) 1%!(EXTRA string=a)",
        ),
        (
            r#"{{ $inf := "Inf" | humanize }}{{ printf "%.2f" $inf }} {{ 0x1p-2 }} {{ 'a' }} {{ 1_0 }} {{ 017 }}"#,
            "%!f(string=+I) 0.25 97 10 15",
        ),
        ("a  {{- /* b */ -}}  c {{- 1 -}} d {{-3}}", "ac1d -3"),
        (
            "{{ range $i := 5 }}{{ if eq $i 1 }}{{ continue }}{{ else if gt $i 2 }}{{ break }}{{ end }}{{ . }}{{ end }}",
            "02",
        ),
        (
            r#"{{ range $k, $v := $labels }}{{ $k }}={{ slice $v 0 1 }},{{ end }}{{ (args).x }}"#,
            "instance=d,job=a,<no value>",
        ),
        (
            r#"{{ block "b" 1 }}{{ or 0 "" . (first nil) }}{{ end }} {{ html "<'>" }} {{ js "a=\"" }}"#,
            r#"1 &lt;&#39;&gt; a\u003D\""#,
        ),
        (
            r#"{{ humanizeDuration ((toTime 500).Sub (toTime 0)) }} {{ (toTime 0).Format "Month: Jan _2 3:04PM" }}"#,
            "8m 20s Month: Jan  1 12:00AM",
        ),
        (
            r#"{{ ((toTime 2592000).AddDate 0 1 0).Weekday }} {{ (toDuration 100).Round (toDuration 60) }}"#,
            "Tuesday 2m0s",
        ),
        (
            r#"{{ query "down" | first }}"#,
            "<error expanding template: error executing template __alert_A: template: __alert_A:1:130: executing \
             \"__alert_A\" at <first>: error calling first: first() called on vector with no elements>",
        ),
        (
            "\n{{ if gt $value 1 }}{{ end }}",
            "<error expanding template: error executing template __alert_A: template: __alert_A:2:6: executing \
             \"__alert_A\" at <gt $value 1>: error calling gt: incompatible types for comparison: float64 and int>",
        ),
    ] {
        assert_eq!(expand(text), expected, "{text}");
    }
    assert!(functions::FUNCTIONS.is_sorted_by_key(|function| function.name));
}

#[test]
fn invalid_templates_fail_at_load_time() {
    for (text, cause) in [
        ("{{ nope 1 }}", "function \"nope\""),
        ("{{ if 1 }}{{ $a := 1 }}{{ end }}{{ $a }}", "variable \"$a\""),
        ("{{ define \"t\" }}{{ $value }}{{ end }}", "variable \"$value\""),
        ("{{ if }}", "missing value for if"),
        ("first\n{{ end }} second", "line 2: unexpected {{end}}"),
        ("{{ with 1 }}", "unexpected EOF"),
        ("{{ break }}", "outside {{range}}"),
        ("{{ 1 | 2 }}", "non executable command"),
        ("{{ $labels.a-b }}", "bad character"),
        (
            &format!("{{{{ {}1{} }}}}", "(".repeat(20_000), ")".repeat(20_000)),
            "levels of nesting",
        ),
        (&"{{if 1}}".repeat(8000), "levels of nesting"),
        (&"{{1}}".repeat(20_000), "limit of 65536 bytes"),
    ] {
        let error = check(text).unwrap_err();
        assert!(error.contains(cause), "{text:.80}: {error}");
    }
}

#[test]
fn runaway_templates_end_with_an_error_on_a_small_stack() {
    let large = r#"{{ $a := printf "%60000d" 1 }}"#;
    let cases = [
        (
            r#"{{ define "t" }}{{ template "t" }}{{ end }}{{ template "t" }}"#.to_owned(),
            "depth limit",
        ),
        (
            format!(
                r#"{{{{ define "t" }}}}{{{{ {}1{} }}}}{{{{ template "t" }}}}{{{{ end }}}}{{{{ template "t" }}}}"#,
                "(print ".repeat(98),
                ")".repeat(98)
            ),
            "depth limit",
        ),
        (ENDLESS.to_owned(), "2000000 steps"),
        ("{{ range 90000 }}xx{{ end }}".to_owned(), "65536 bytes"),
        (
            r#"{{ $a := "aa" }}{{ range 64 }}{{ $a = print $a $a }}{{ end }}"#.to_owned(),
            "65536 bytes",
        ),
        (r#"{{ printf "%999999d" 1 }}"#.to_owned(), "65536 bytes"),
        (r#"{{ printf "%.999999f" 1.0 }}"#.to_owned(), "65536 bytes"),
        (
            "{{ $v := 1 }}{{ range 90000 }}{{ $v = args $v }}{{ end }}".to_owned(),
            "levels of nesting",
        ),
        (
            "{{ $v := 1 }}{{ range 30 }}{{ $v = args $v $v $v }}{{ end }}{{ $v }}".to_owned(),
            "65536 bytes",
        ),
        (
            format!("{large}{{{{ args {} }}}}", "(print $a) ".repeat(200)),
            "values exceed",
        ),
        (format!(r#"{large}{{{{ reReplaceAll "" $a $a }}}}"#), "65536 bytes"),
        (format!(r#"{large}{{{{ match ".*a.{{1000}}" $a }}}}"#), "steps"),
        (
            r#"{{ range 2000 }}{{ $_ := query (print .) }}{{ end }}"#.to_owned(),
            "1000 queries",
        ),
        (
            format!("{{{{ $labels{} }}}}", ".x".repeat(20_000)),
            "can't evaluate field x in type string",
        ),
    ];
    let run = move || {
        for (text, cause) in cases {
            let output = expand(&text);
            assert!(
                output.starts_with(ERROR) && output.contains(cause),
                "{text:.80}: {output:.600}"
            );
            assert!(output.len() < 1200);
        }
    };
    // Use half the stack size of a blocking thread. Debug builds need more stack, so they get 8 MiB.
    let stack = if cfg!(debug_assertions) { 8 << 20 } else { 1 << 20 };
    std::thread::Builder::new()
        .stack_size(stack)
        .spawn(run)
        .unwrap()
        .join()
        .unwrap();
    let chain = format!(
        "{{{{ if 0 }}}}{}{{{{ else }}}}x{{{{ end }}}}",
        "{{ else if 0 }}".repeat(4000)
    );
    assert_eq!(expand(&chain), "x");
}

#[tokio::test]
async fn each_alert_gets_its_own_expanded_text_and_failed_expansions_are_counted() {
    let (env, mut registry) = (env(1 << 30), Registry::default());
    let expander = expander(&env, &mut registry);
    let templates = templates(
        r#"{{ printf "%.0f" $value }}"#,
        r#"{{ if ge $value 1235000.0 }}{{ .Nope }}{{ end }}"#,
    );
    let texts = expand_all(&templates, 600, Some(&expander), "a").await.unwrap();
    for (index, [label, annotation]) in texts.iter().enumerate() {
        assert_eq!(*label, (1_234_568 + index).to_string());
        assert_eq!(annotation.starts_with(ERROR), index >= 433);
    }
    let mut metrics = String::new();
    prometheus_client::encoding::text::encode(&mut metrics, &registry).unwrap();
    assert!(metrics.contains("template_failures_total 167\n"), "{metrics}");
    assert_eq!(env.memory().used(), 0);
}

#[tokio::test]
async fn tenant_with_slow_templates_blocks_neither_the_async_runtime_nor_another_tenant() {
    let expander = expander(&env(1 << 30), &mut Registry::default());
    let (slow, quick) = (templates("", ENDLESS), templates("", "{{ 1 }}"));
    let slow = (0..16).map(|_| Box::pin(expand_all(&slow, 3, Some(&expander), "slow")));
    tokio::select! {
        biased;
        _ = futures::future::select_all(slow) => panic!("the slow tenant was first"),
        texts = expand_all(&quick, 1, Some(&expander), "quick") => assert_eq!(texts.unwrap()[0][1], "1"),
    }
}

#[tokio::test]
async fn time_limits_apply_per_template_per_rule_and_to_template_queries() {
    let env = Env {
        clock: Arc::new(HurriedClock(0.into(), Duration::from_millis(100))),
        ..env(1 << 30)
    };
    let expander = expander(&env, &mut Registry::default());
    let texts = expand_all(&templates("{{ 1 }}", ENDLESS), 20, Some(&expander), "a")
        .await
        .unwrap();
    assert!(
        texts[0][1].contains("the template exceeds the time limit of 2s"),
        "{:?}",
        texts[0]
    );
    assert!(
        texts[19][1].contains("the rule's templates exceed the time limit of 10s"),
        "{:?}",
        texts[19]
    );
    assert!(texts.iter().all(|[label, _]| label == "1"));
    let texts = expand_all(&templates("", r#"{{ query "hangs" }}"#), 1, Some(&expander), "a")
        .await
        .unwrap();
    assert!(
        texts[0][1].contains("queries exceed the time limit of 30s"),
        "{:?}",
        texts[0]
    );
    let late = expand_all(&templates(r#"{{ query "hangs" }}"#, ""), 1, Some(&expander), "a").await;
    assert!(matches!(late, Err(Failure::Temporary(_))), "{late:?}");
}

#[tokio::test]
async fn template_values_and_query_results_count_against_the_memory_budget() {
    let env = env(10 << 20);
    let expander = expander(&env, &mut Registry::default());
    let values = format!(r#"{{{{ len (args {}) }}}}"#, r#"(printf "%60000d" 1) "#.repeat(50));
    assert_eq!(expand(&values), "50");
    for text in [&values, r#"{{ query "large" | len }}"#] {
        let texts = expand_all(&templates("", text), 1, Some(&expander), "a").await.unwrap();
        assert!(texts[0][1].contains("memory limit reached"), "{:?}", texts[0]);
    }
    // If a label template is temporarily refused memory, the evaluation fails. An error text as the label's value would
    // resolve the alert and fire a different one.
    let taken = env.memory().charge(Consumer::Series);
    taken.set(10 << 20);
    let refused = expand_all(&templates("{{ 1 }}", ""), 1, Some(&expander), "a").await;
    assert!(matches!(refused, Err(Failure::Temporary(_))), "{refused:?}");
    drop(taken);
    assert_eq!(env.memory().used(), 0);
}

#[test]
fn random_templates_are_rejected_or_expand_within_the_limits() {
    let words = "{{ }} {{- -}} ( ) | := = , . $ $v $labels $value .Labels .job .Value .arg0 .Format .Add .AddDate .Round \
                 if else end range with break define template block nil true 0 1 -1 3 1e308 0x1p-3 9223372036854775807 \
                 'x' \"\" \"up\" \"é(.*)\" \"$1\" \"%v\" \"%#8.3x\" \"%[2]*.*[1]q%\" \".000_2\" `a` /* */ \" é";
    let mut words: Vec<_> = words.split_whitespace().collect();
    let names: Vec<_> = functions::FUNCTIONS.iter().map(|function| function.name).collect();
    words.extend(&names);
    let operands = [
        "$value",
        "$labels",
        ".",
        "nil",
        "0",
        "-1",
        "2",
        "1e308",
        "9223372036854775807",
        "\"é(.)\"",
        "\"up\"",
        "\"%#8.3x|%[2]*.*[1]q%\"",
        "\"%+#v %U %.0g\"",
        "(query \"up\")",
        "(toTime 1e9)",
        "(toDuration -1e18)",
    ];
    let methods = [
        "Format", "Add", "AddDate", "Round", "Truncate", "Sub", "Abs", "Unix", "arg0", "Labels",
    ];
    let (seeds, rng) = (
        std::env::var("NARTHEX_SEEDS").map_or(20_000, |seeds| seeds.parse().unwrap()),
        Seeded(7.into()),
    );
    let pick = |from: &[&'static str]| from[rng.next_u64() as usize % from.len()];
    let some =
        |from: &[&'static str], most: u64| Vec::from_iter((0..rng.next_u64() % most).map(|_| pick(from))).join(" ");
    let call = || match rng.next_u64() % 4 {
        0 => format!("({}).{} {}", pick(&operands[14..]), pick(&methods), some(&operands, 4)),
        _ => format!("{} {}", pick(&names), some(&operands, 4)),
    };
    let (mut refused, mut failed, mut expanded) = (0, 0, 0);
    for seed in 0..seeds {
        let text = match seed % 4 {
            0 => format!("{{{{ {} }}}}", some(&words, 8)).replace(' ', pick(&[" ", " ", ""])),
            1 => format!("{{{{ {} }}}}", call()),
            2 => format!("{{{{ {} | {} }}}}", call(), call()),
            _ => format!(
                "{{{{ {} {} }}}}{{{{ . }}}}{{{{ break }}}}{{{{ end }}}}",
                pick(&["range", "range $v :="]),
                call()
            ),
        };
        match check(&text).map(|()| expand(&text)) {
            Err(_) => refused += 1,
            Ok(output) => {
                assert!(
                    output.len() <= 64 << 10 && !output.contains("internal error"),
                    "{text}: {output:.600}"
                );
                *(if output.starts_with(ERROR) {
                    &mut failed
                } else {
                    &mut expanded
                }) += 1;
            }
        }
    }
    assert!(
        refused.min(failed).min(expanded) > seeds / 20,
        "{refused} {failed} {expanded}"
    );
}
