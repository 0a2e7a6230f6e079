use super::*;
use crate::text::prometheus;

fn read(body: impl AsRef<[u8]>, content_type: &str, query: &str) -> Result<Vec<String>, String> {
    decode(&Document::Prometheus(prometheus::Document::new(
        body.as_ref(),
        content_type,
        query,
        NOW,
    )?))
}

const BODY: &str = r#"# HELP took Time\ntaken.
# TYPE took histogram
# UNIT took seconds
took_bucket{le="+Inf"} 2 # {trace_id="a}b"} 0.5 1700000000.123
took_sum -1.5e3 1700000000001

other { a = "x # y" , b="q\"\\\n\t", } NaN
# A comment.
{"my.name","my.label"="ü"} +Inf
"#;

#[test]
fn samples_metadata_and_exemplars_are_read() {
    let expected = [
        "took_bucket{le=\"+Inf\"} 2 # {trace_id=\"a}b\"} 0.5 @1700000000123 (histogram seconds Time\ntaken.)",
        "took_sum{} -1500 @1700000000001 (histogram seconds Time\ntaken.)",
        r#"other{a="x # y",b="q\"\\\n\\t"} NaN"#,
        r#"my.name{my.label="ü"} inf"#,
    ];
    let windows = format!("\u{feff}{}", BODY.replace('\n', "\r\n"));
    for body in [BODY, BODY.trim_end(), &windows] {
        assert_eq!(read(body, "", "").unwrap(), expected, "{body:?}");
    }
}

#[test]
fn open_metrics_has_timestamps_in_seconds() {
    let expected = ["a{} 1 @1700000001001"];
    assert_eq!(read("a 1 1700000001.001\r\n# EOF\r\n", "", "").unwrap(), expected);
    let declared = |body| read(body, "application/openmetrics-text", "").unwrap();
    assert_eq!(declared("a 1 1700000001.001"), expected);
    assert_eq!(declared("# A page.\na 1 1700000001.001\n"), expected);
    assert_eq!(declared("# A page.\na 1 1700000001.001"), expected);
    for page in [
        "# A page.\na 1 1700000001.001\nb 98",
        "# A page.\na 1 1700000001.001\nb 9876543210",
        "# A page.\na 1 1700000001.001\nb 98 170000000",
    ] {
        let cut = declared(page);
        assert!(
            cut.len() == 2 && cut[0] == expected[0] && cut[1].contains("line 3: it may be truncated"),
            "{cut:?}"
        );
    }
}

#[test]
fn body_in_another_protocol_is_rejected_with_the_correct_url() {
    assert!(read("cpu,host=a idle=1", "", "").unwrap()[0].ends_with("send it to /write"));
    assert!(
        read("\n\x12\n\x0e\n\x08__name__", "", "")
            .unwrap_err()
            .contains("/api/v1/write")
    );
    assert!(
        read("{\"resourceMetrics\": []}", "", "")
            .unwrap_err()
            .contains("/v1/metrics")
    );
}

#[test]
fn created_lines_become_start_timestamps() {
    use prometheus::Created;
    let body = "# TYPE a counter\na_total{x=\"1\"} 1\na_total{x=\"2\"} 1\na_created{x=\"2\"} 1.5\n\
        # TYPE h histogram\nh_bucket{le=\"+Inf\"} 1\nh_count 1\nh_created 2\n# TYPE g gauge\ng 1\ng_created 3\n# EOF\n";
    for (created, expected) in [
        (Created::Sample, &[0; 8][..]),
        (Created::Start, &[0, 1500, 2000, 2000, 0, 0]),
        (Created::SampleAndStart, &[0, 1500, 0, 2000, 2000, 0, 0, 0]),
    ] {
        let document = prometheus::Document::new(body.as_bytes(), "", "", NOW).unwrap();
        let document = Document::Prometheus(document).with_created(created);
        let (mut recorder, mut cursor) = (Recorder::default(), Cursor::default());
        while document.fill(&mut cursor, &mut recorder).unwrap() {
            recorder.full_at += 1;
        }
        assert_eq!(recorder.starts, expected, "{created:?}");
    }
}

#[test]
fn query_parameters_set_extra_labels_and_the_default_timestamp() {
    let lines = read("a{job=\"x\"} 1\nb 2 7", "", "extra_label=job=my+job&timestamp=5").unwrap();
    assert_eq!(lines, ["a{job=\"my job\"} 1 @5", "b{job=\"my job\"} 2 @7"]);
    for query in [
        "job=x",
        "extra_label=job",
        "timestamp=now",
        "extra_label=a=1&extra_label=a=2",
    ] {
        assert!(read("a 1", "", query).is_err(), "{query}");
    }
}

#[test]
fn invalid_line_is_rejected_with_its_cause_and_other_lines_are_kept() {
    for (line, cause) in [
        ("a", "line 2: the value is missing"),
        ("a 1,5", "line 2: invalid value \"1,5\""),
        ("a 1e999", "line 2: invalid value"),
        ("a 1 1.5", "line 2: invalid timestamp \"1.5\""),
        ("a 1 2 3", "line 2: unexpected \"3\""),
        ("a 1 # why", "line 2: invalid exemplar"),
        ("a{b=\"c d\" 1", "line 2: expected \",\" or \"}\""),
        ("a{b=\"c} 1", "the closing quote"),
        ("a{b=c} 1", "needs double quotes"),
        ("a{b-c=\"d\"} 1", "invalid label name \"b-c\""),
        ("a.b 1", "invalid metric name \"a.b\""),
        ("a{} x} 1", "after the labels"),
        ("# TYPE a Gauge", "line 2: unknown metric type"),
    ] {
        let lines = read(format!("first 1\n{line}\nlast 3"), "", "").unwrap();
        assert_eq!([&lines[0], &lines[2]], ["first{} 1", "last{} 3"]);
        assert!(lines[1].contains(cause), "{line}: {}", lines[1]);
    }
}

#[test]
fn bodies_in_utf16_or_without_line_feeds_are_rejected() {
    assert!(
        read(BODY.replace('\n', ""), "", "")
            .unwrap_err()
            .contains("--data-binary")
    );
    assert!(read(b"\xff\xfea\0 \x001\0", "", "").unwrap_err().contains("UTF-16"));
    assert!(read(BODY.replace('\n', "\r"), "", "").unwrap_err().contains("lone CR"));
    for empty in ["", "\n", "# EOF\n"] {
        assert_eq!(read(empty, "", ""), Ok(Vec::new()));
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn randomly_generated_lines_decode_to_their_original_samples(
        samples in prop::collection::vec(("[a-z_:][a-z0-9_]{0,5}", "[a-c{}#,=\"\\\\\n ü]{1,8}", any::<f64>(), any::<i32>()), 1..8),
    ) {
        let (mut body, mut expected) = (String::new(), Vec::new());
        for (name, label, value, at) in samples {
            let escaped = label.replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            body += &format!("{name}{{l=\"{escaped}\"}} {value:e} {at}\n");
            expected.push(format!("{name}{{l={label:?}}} {value} @{at}"));
        }
        prop_assert_eq!(read(body, "", ""), Ok(expected));
    }

    #[test]
    fn corruption_does_not_affect_surrounding_lines(body in damaged(BODY.into())) {
        let lines = read([b"first 1\n", &body[..], b"\nlast 3"].concat(), "", "").unwrap();
        prop_assert_eq!([&lines[0], &lines[lines.len() - 1]], ["first{} 1", "last{} 3"]);
    }
}
