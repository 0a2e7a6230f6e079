//! Templates against the behaviour of Prometheus 3.14, and their bounds.

use super::*;
use crate::backend::float;
use futures::executor::block_on;
use promql::parse::parse_metric;

fn expand(text: &str) -> String {
    let sample = |labels: &str, value| float(parse_metric(labels).unwrap(), 0, value);
    let mut scope = Scope::new(
        1_700_000_000_500,
        Labels::empty().with("site", "eu"),
        "http://host/prefix".into(),
    );
    let query = |expr: String| async move {
        match &*expr {
            "up" => Ok(vec![sample(r#"{job="b"}"#, 2.0), sample(r#"{job="a"}"#, 1.0)]),
            _ => Ok(Vec::new()),
        }
    };
    let alert = sample(r#"{instance="db.example.org:9100",job="a b"}"#, 1234567.891);
    block_on(Template::parse(text).unwrap().expand(&alert, &mut scope, query))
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
fn unknown_names_fail_at_load_time() {
    for (text, cause) in [
        ("{{ nope 1 }}", "function \"nope\""),
        ("{{ if 1 }}{{ $a := 1 }}{{ end }}{{ $a }}", "variable \"$a\""),
        ("{{ if }}", "empty command"),
    ] {
        let error = Template::parse(text).err().unwrap();
        assert!(error.contains(cause), "{text}: {error}");
    }
}

#[test]
fn runaway_templates_end_with_an_error() {
    for text in [
        r#"{{ define "t" }}{{ template "t" }}{{ end }}{{ template "t" }}"#,
        "{{ range 1000000000 }}{{ end }}",
        "{{ range 90000 }}xx{{ end }}",
        r#"{{ $a := "aa" }}{{ range 64 }}{{ $a = print $a $a }}{{ end }}"#,
        r#"{{ query "down" | first }}"#,
        "{{ .Missing }}",
    ] {
        assert!(expand(text).starts_with("<error expanding template: "), "{text}");
    }
    assert!(Template::parse(&format!("{{{{ {}1{} }}}}", "(".repeat(20_000), ")".repeat(20_000))).is_err());
}
