use super::*;

fn read(body: impl AsRef<[u8]>, query: &str) -> Result<Vec<String>, String> {
    decode(&Document::json_lines(body.as_ref(), query)?)
}

const BODY: &str = r#"{"metric":{"__name__":"a","path":"C:\\]\u00e9"},"values":[1.5,null,NaN],"timestamps":[1,2,3]}

 { "timestamps" : [ 4 , 5 ] , "values" : [ +Inf , "-Infinity" ] , "metric" : { "__name__" : "b" } }
{"metric":{"__name__":"empty"},"values":[ ],"timestamps":[]}
"#;

#[test]
fn lines_of_vmctl_and_of_exports_are_read() {
    let expected = [
        r#"a{path="C:\\]é"} 1.5 @1"#,
        r#"a{path="C:\\]é"} stale @2"#,
        r#"a{path="C:\\]é"} stale @3"#,
        "b{} inf @4",
        "b{} -inf @5",
    ];
    for body in [
        BODY,
        BODY.trim_end(),
        &format!("\u{feff}{}", BODY.replace('\n', "\r\n")),
    ] {
        assert_eq!(read(body, "").unwrap(), expected, "{body:?}");
    }
    assert_eq!(read(BODY, "extra_label=path=x").unwrap()[0], "a{path=\"x\"} 1.5 @1");
    assert!(read(BODY, "timestamp=1").is_err());
}

#[test]
fn escapes_of_go_equal_those_of_json() {
    let label = |text| {
        read(
            format!(r#"{{"metric":{{"l":"{text}"}},"values":[1],"timestamps":[2]}}"#),
            "",
        )
        .unwrap()
    };
    assert_eq!(
        label(r#"é\x1b\a\v\n\"\\\u00e9\U0001f600"#),
        label(r#"é\u001b\u0007\u000b\n\"\\é😀"#)
    );
    for invalid in [r"\xff", r"\x1", r"\q", r"\Uffffffff"] {
        assert!(label(invalid)[0].starts_with("error"), "{invalid}");
    }
}

#[test]
fn an_invalid_line_is_reported_and_the_others_are_read() {
    let good = r#"{"metric":{"__name__":"a"},"values":[1],"timestamps":[2]}"#;
    for (from, to, cause) in [
        ("[1]", "[1,2]", "2 values, but 1 timestamps"),
        ("[1]", "[true]", "invalid sample"),
        ("[2]", "[2.5]", "invalid sample"),
        ("\"a\"", "7", "object of strings"),
        ("__name__", &"n".repeat(70_000), "up to 65536 bytes"),
        ("values", "value", "unknown key"),
        ("values", "timestamps", "twice"),
        ("]}", "]}{", "one object per line"),
        ("]}", "", "expected ']'"),
    ] {
        let lines = read(format!("{}\n{good}", good.replace(from, to)), "").unwrap();
        assert!(
            lines[0].starts_with("error: line 1") && lines[0].contains(cause),
            "{lines:?}"
        );
        assert_eq!(lines[1..], ["a{} 1 @2"]);
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn any_series_survives(label in ".+", value in prop::num::f64::NORMAL, count in prop_oneof![30 => 0..5usize, 1 => 1020..2100usize]) {
        let times = Vec::from_iter(0..count);
        let line = serde_json::json!({"metric": {"l": label}, "values": vec![value; count], "timestamps": times});
        let expected = Vec::from_iter(times.iter().map(|at| format!("{{l={label:?}}} {value} @{at}")));
        prop_assert_eq!(read(line.to_string(), "").unwrap(), expected);
    }

    #[test]
    fn damage_causes_no_panic(body in damaged(BODY.into())) {
        let _ = read(body, "");
    }
}
