use super::*;
use crate::{
    exposition::{self, Value},
    text::prometheus::{self, Created},
};
use model::histogram::{Histogram, ResetHint};

const CONTENT_TYPE: &str = "application/openmetrics-text; version=2.0.0; charset=utf-8";

fn document<'a>(body: &'a [u8], query: &str) -> Document<'a> {
    let document = prometheus::Document::new(body, CONTENT_TYPE, query, NOW).unwrap();
    Document::Prometheus(document).with_created(Created::Start)
}

fn read(body: impl AsRef<[u8]>) -> Vec<String> {
    decode(&document(body.as_ref(), "")).unwrap()
}

fn starts(body: &str) -> Vec<Timestamp> {
    let mut recorder = Recorder {
        full_at: usize::MAX,
        ..Recorder::default()
    };
    let more = document(body.as_bytes(), "").fill(&mut Cursor::default(), &mut recorder);
    assert_eq!(more, Ok(false));
    recorder.starts
}

/// Reads a body as the Pushgateway does. Returns each sample with its family, and the native histograms.
fn pushed(body: &str) -> Result<(Vec<String>, Vec<Histogram>), String> {
    let (mut lines, mut histograms) = (Vec::new(), Vec::new());
    exposition::read_text(body.as_bytes(), "", |sample| {
        let value = match sample.value {
            Value::Float(value) => value.to_string(),
            Value::Histogram(message) => {
                let histogram = proto::histogram::decode(message).unwrap().histogram;
                histograms.push((*histogram).clone());
                histogram.to_string()
            }
        };
        let kind = sample.metadata.map(|family| format!(" ({})", family.kind.as_str()));
        lines.push(format!("{} {value}{}", show(sample.labels), kind.unwrap_or_default()));
        Ok::<_, String>(())
    })?;
    Ok((lines, histograms))
}

const BODY: &str = r#"# TYPE jobs_total counter
jobs_total 3 1700000001 st@1.5 # {id="a#}"} 1 8 # {} 2 7
# TYPE pause summary
pause {count:2,sum:3,quantile:[0:1,0.5:NaN]} st@2
# TYPE "took.s" histogram
{"took.s","a.b"="} {"} {count:3,sum:9,schema:0,zero_threshold:0,zero_count:1,positive_spans:[1:1],positive_buckets:[2],bucket:[-0:1,1e6:3,+Inf:3]} st@3 # {} NaN 4 # {} 2 6 # {} 0 5
# TYPE queue gaugehistogram
queue{q="a",} {gcount:1.5,gsum:-2,bucket:[+Inf:1.5]} 1700000002
queue{} {gcount:1,gsum:-2,schema:0,zero_threshold:0.5,zero_count:0,negative_spans:[1:1],negative_buckets:[1.0]}
"#;

#[test]
fn composite_values_become_the_series_that_prometheus_stores() {
    let expected = [
        r#"jobs_total{} 3 @1700000001000 # {} 2 @7000 # {id="a#}"} 1 @8000 (counter)"#,
        r#"pause_count{} 2 (summary)"#,
        r#"pause_sum{} 3 (summary)"#,
        r#"pause{quantile="0.0"} 1 (summary)"#,
        r#"pause{quantile="0.5"} NaN (summary)"#,
        r#"took.s{a.b="} {"} {count:3, sum:9, [-0,0]:1, (1,2]:2} # {} NaN @4000 # {} 0 @5000 # {} 2 @6000 (histogram)"#,
        r#"took.s_count{a.b="} {"} 3 (histogram)"#,
        r#"took.s_sum{a.b="} {"} 9 (histogram)"#,
        r#"took.s_bucket{a.b="} {",le="0.0"} 1 # {} 0 @5000 (histogram)"#,
        r#"took.s_bucket{a.b="} {",le="1e+06"} 3 # {} 2 @6000 (histogram)"#,
        r#"took.s_bucket{a.b="} {",le="+Inf"} 3 # {} NaN @4000 (histogram)"#,
        r#"queue_gcount{q="a"} 1.5 @1700000002000 (gaugehistogram)"#,
        r#"queue_gsum{q="a"} -2 @1700000002000 (gaugehistogram)"#,
        r#"queue_bucket{le="+Inf",q="a"} 1.5 @1700000002000 (gaugehistogram)"#,
        r#"queue{} {count:1, sum:-2, [-2,-1):1} (gaugehistogram)"#,
    ];
    assert_eq!(read(format!("{BODY}# EOF\n")), expected);
    assert_eq!(starts(BODY), [&[1500][..], &[2000; 4], &[3000; 5], &[0; 3]].concat());
    let (lines, histograms) = pushed(BODY).unwrap();
    let series = |line: &str| line.split_once("} ").map(|(series, _)| series.to_owned());
    assert!(
        lines.iter().map(|line| series(line)).eq(expected.map(series)),
        "{lines:?}"
    );
    let kinds = histograms.iter().map(|found| (found.integer, found.reset_hint));
    assert!(kinds.eq([(true, ResetHint::Unknown), (false, ResetHint::Gauge)]));
}

#[test]
fn lines_that_resemble_composite_values_are_plain_samples() {
    let body = "a {count=\"1\"} 1\nb{c=\"{count:1}\"\t} 2\nc {} 3\nd:e {\"f:g\"=\"]\",} 4\n";
    let expected = [
        r#"a{count="1"} 1"#,
        r#"b{c="{count:1}"} 2"#,
        "c{} 3",
        r#"d:e{f:g="]"} 4"#,
    ];
    assert_eq!(read(body), expected);
    // Only OpenMetrics 1.0 has `_created` lines.
    assert_eq!(
        starts("# TYPE a_total counter\na_total 1\na_created 5\n# EOF\n"),
        [0, 0]
    );
}

#[test]
fn composite_value_needs_no_type_but_must_fit_a_declared_one() {
    let line = "a {count:0,sum:0,quantile:[]}\n";
    let labelled = decode(&document(line.as_bytes(), "extra_label=job=j")).unwrap();
    assert_eq!(labelled, [r#"a_count{job="j"} 0"#, r#"a_sum{job="j"} 0"#]);
    assert_eq!(read(format!("# TYPE b gauge\n{line}")), ["a_count{} 0", "a_sum{} 0"]);
    let (body, cause) = (
        format!("# TYPE a gauge\n{line}"),
        "type gauge, but the value of a summary",
    );
    assert!(read(&body).iter().map(|line| line.contains(cause)).eq([true; 2]));
    assert!(pushed(&body).unwrap_err().contains(cause));
}

#[test]
fn invalid_line_is_rejected_as_a_whole_and_leaves_no_exemplar_behind() {
    let native = |fields: &str| format!("a {{count:1,sum:1,{fields}}}");
    let many = "1,".repeat(16_385);
    for (line, cause) in [
        ("a 1 st@x", "invalid timestamp \"x\""),
        ("a 1 st@1 2", "unexpected \"2\""),
        ("a {count:1, sum:1}", "have no spaces"),
        ("a {count:1,sum:1,bucket:[+Inf:1]", "must end with"),
        ("a {count:1,sum:1}", "needs the field bucket"),
        ("a {count:1,bucket:[+Inf:1]}", "sum is missing"),
        ("a {count:1,count:1}", "given twice"),
        ("a {count:1,mean:1}", "unknown field \"mean\""),
        ("a {count:-1,sum:1,quantile:[]}", "is negative"),
        ("a {count:1,sum:1,quantile:[50:1]}", "between 0 and 1"),
        ("a {count:1,sum:1,bucket:[+Inf:1],quantile:[]}", "bucket does not fit"),
        ("a {count:1,sum:1,bucket:[1:1]}", "+Inf is missing"),
        ("a {count:2,sum:1,bucket:[+Inf:1]}", "the count is 2"),
        ("a {count:1,sum:1,bucket:[1:2,+Inf:1]}", "cumulative"),
        ("a {count:1,sum:1,bucket:[1:1,1.0:1,+Inf:1]}", "must ascend"),
        ("a {count:1,sum:1,bucket:[NaN:1,+Inf:1]}", "invalid entry"),
        ("a{le=\"1\"} {count:1,sum:1,bucket:[+Inf:1]}", "\"le\" twice"),
        ("{b=\"c\"} {count:1,sum:1,bucket:[+Inf:1]}", "name is missing"),
        (&native("zero_count:1,bucket:[+Inf:1]"), "zero_count does not fit"),
        (&native("schema:9,zero_threshold:0,zero_count:1"), "-4 to 8"),
        (&native("schema:0,zero_threshold:NaN,zero_count:1"), "not finite"),
        (&native("schema:0,zero_threshold:0,zero_count:2"), "invalid histogram"),
        (
            &native(&format!(
                "schema:0,zero_threshold:0,zero_count:0,positive_buckets:[{many}]"
            )),
            "more than 16384",
        ),
    ] {
        assert!(pushed(line).unwrap_err().contains(cause), "{line}");
        for exemplar in ["", " # {} 1 1"] {
            let lines = read(format!("first 1\n{line}{exemplar}\nlast 3\n"));
            let [first, errors @ .., last] = &lines[..] else {
                panic!("{lines:?}");
            };
            assert_eq!([first, last], ["first{} 1", "last{} 3"]);
            assert!(
                !errors.is_empty() && errors.iter().all(|error| error.contains(cause)),
                "{errors:?}"
            );
        }
    }
    for exemplars in ["# {} 1 1 # {} x", "# {} 1 1 st@1", "# {} 1 1 #"] {
        let lines = read(format!("a 1 {exemplars}\nlast 3\n"));
        assert!(
            lines[0].contains("invalid exemplar") && lines[1] == "last{} 3",
            "{lines:?}"
        );
    }
}

#[test]
fn exemplars_beyond_the_limit_are_left_out() {
    let lines = read(format!("a 1{}\n", " # {} 1 1".repeat(2000)));
    assert_eq!(lines[0].matches('#').count(), 1024);
}

#[test]
fn last_line_that_may_end_inside_its_start_timestamp_is_rejected() {
    let last = |start: &str| read(format!("# TYPE a counter\na 1 1700000001 st@{start}")).remove(0);
    assert!(last("1600").contains("may be truncated"));
    assert_eq!(last("1600000000"), "a{} 1 @1700000001000 (counter)");
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn composite_histogram_equals_its_lines_in_open_metrics_1(
        label in "[a-c{}#,:=\\[\\]\"\\\\\n ü]{1,8}",
        buckets in prop::collection::btree_map(-500..500i32, (0..1000u32, any::<bool>()), 0..12),
        sum in any::<f64>(),
        time in prop::option::of(1..2_000_000_000u32),
        start in prop::option::of(1..2_000_000_000u32),
    ) {
        let label = label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
        let time = time.map_or(String::new(), |time| format!(" {time}"));
        let (mut count, mut list, mut exemplars, mut plain) = (0, String::new(), String::new(), String::new());
        for (bound, (more, has_exemplar)) in &buckets {
            let bound = f64::from(*bound) / 4.0;
            let exemplar = if *has_exemplar { format!(" # {{l=\"{label}\"}} {bound} 9") } else { String::new() };
            count += more;
            list += &format!("{bound:e}:{count},");
            plain += &format!("h_bucket{{l=\"{label}\",le=\"{bound:?}\"}} {count}{time}{exemplar}\n");
            exemplars.insert_str(0, &exemplar);
        }
        let line = |suffix: &str, le: &str, value: f64| format!("h{suffix}{{l=\"{label}\"{le}}} {value:e}{time}\n");
        let (total, last) = (f64::from(count), ",le=\"+Inf\"");
        let plain = [line("_count", "", total), line("_sum", "", sum), plain, line("_bucket", last, total)].concat();
        let st = start.map_or(String::new(), |start| format!(" st@{start}"));
        let value = format!("{{count:{count},sum:{sum:e},bucket:[{list}+Inf:{count}]}}");
        let composite = format!("h{{l=\"{label}\"}} {value}{time}{st}{exemplars}\n");
        let page = |lines: &str| format!("# TYPE h histogram\n{lines}{lines}# EOF\n");
        let lines = read(page(&composite));
        prop_assert!(lines.iter().all(|line| line.starts_with("h_")), "{:?}", lines);
        prop_assert_eq!(lines, read(page(&plain)));
        prop_assert_eq!(pushed(&page(&composite)), pushed(&page(&plain)));
        prop_assert_eq!(starts(&composite), vec![Timestamp::from(start.unwrap_or(0)) * 1000; buckets.len() + 3]);
    }

    #[test]
    fn corruption_does_not_affect_surrounding_lines(body in damaged(BODY.into())) {
        let lines = read([b"first 1\n", &body[..], b"\nlast 3\n"].concat());
        prop_assert_eq!([&lines[0], &lines[lines.len() - 1]], ["first{} 1", "last{} 3"]);
    }
}
