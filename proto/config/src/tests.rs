use super::*;
use rand::{prelude::*, rngs::StdRng};
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Example {
    zone: String,
    token: Secret,
    insecure: bool,
    count: u32,
    size: ByteSize,
    action: Option<Action>,
    children: Vec<Example>,
    labels: BTreeMap<String, String>,
}

#[derive(Debug, PartialEq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Action {
    Keep,
}

fn example(text: &str) -> Example {
    parse(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

fn error(text: &str) -> String {
    parse::<Example>(text).unwrap_err().to_string()
}

#[test]
fn the_target_type_decides_what_a_scalar_means() {
    for text in [
        "no",
        "0123",
        "1.10",
        "1e3",
        "0x1F",
        "true",
        ".inf",
        "123456789012345678901234567890",
    ] {
        let parsed = example(&format!("zone: {text}\ntoken: {text}\nlabels: {{{text}: {text}}}"));
        assert_eq!([&parsed.zone, parsed.token.expose(), &parsed.labels[text]], [text; 3]);
    }
    let parsed = example("{insecure: Yes, count: 1_000, size: 250MB, action: KEEP}");
    assert_eq!(
        (parsed.insecure, parsed.count, parsed.size.0, parsed.action),
        (true, 1000, 250 << 20, Some(Action::Keep))
    );
    assert_eq!(
        example("\u{feff}{\r\n\t\"zone\":\t\"a\\/b\",\"count\":\t1}").zone,
        "a/b"
    );
}

#[test]
fn blank_values_parse_as_the_default_of_their_type() {
    for text in [
        "",
        "# none\n",
        "---\n",
        "zone:\ntoken: ~\ninsecure:\ncount: null\nsize:\naction:\nchildren:\nlabels:",
    ] {
        assert_eq!(example(text), Example::default());
    }
    assert_eq!(example("zone: 'null'").zone, "null");
}

#[test]
fn keys_of_a_map_override_keys_from_yaml_merges() {
    let parsed = example("children: [&a {zone: a, count: 1}, &b {zone: b, size: 2}, {count: 3, <<: [*a, *b]}]");
    assert_eq!(parsed.children[2], example("{zone: a, count: 3, size: 2}"));
    let many = format!("children: [&a {{zone: a}}{}]", ", *a".repeat(5000));
    assert_eq!(example(&many).children.len(), 5001);
}

#[test]
fn errors_report_the_line_path_and_cause() {
    for (text, expected) in [
        (
            "children:\n- {}\n- tokn: x",
            "line 3: children[1]: unknown key \"tokn\"; did you mean \"token\"?",
        ),
        ("count: 10.000", "line 1: count: expected an integer"),
        ("zone: a\nzone: b", "line 2: zone: duplicate key"),
        (
            "zone: a\n---\nzone: b",
            "line 3: expected one YAML document, found a second",
        ),
        (
            "children: &a [*a]",
            "line 1: an alias refers to the value that contains it",
        ),
    ] {
        assert_eq!(error(text), expected);
    }
    for text in ["zone:\u{a0}a", "zone:\u{a0}a\ncount: 1"] {
        assert!(error(text).contains("non-breaking space"), "{}", error(text));
    }
}

#[test]
fn oversized_or_too_deeply_nested_documents_are_rejected() {
    let chain = |links: usize, width: usize| {
        let link = |n: usize| format!("- &a{} [{}]\n", n + 1, format!("*a{n}, ").repeat(width));
        format!("- &a0 x\n{}", (0..links).map(link).collect::<String>())
    };
    assert!(error(&chain(30, 9)).contains("limit of 67108864 bytes"));
    assert!(error(&chain(100, 1)).contains("limit of 64 levels"));
    assert!(error(&"- ".repeat(100)).contains("limit of 64 levels"));
    assert!(error(&" ".repeat(DOCUMENT_BYTES_MAX + 1)).contains("limit of 16777216 bytes"));
}

#[test]
fn size_units_are_powers_of_1024_and_invalid_sizes_are_rejected() {
    for (text, bytes) in [
        ("0", 0),
        ("0B", 0),
        ("1e3", 1000),
        ("2 kb", 2048),
        ("1.5GiB", 3 << 29),
        ("4Mi", 4 << 20),
    ] {
        assert_eq!(parse_bytes(text), Ok(bytes), "{text}");
    }
    for text in ["", "MB", "-1", "-1MB", "1.5", "1,5GB", "5m", "99999999PB", "nan B"] {
        assert!(parse_bytes(text).is_err(), "{text}");
    }
}

#[test]
fn damaged_documents_do_not_leak_secrets_through_errors() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..5000 {
        let mut text =
            "token: K7Q2ZX9\ncount: 1\nchildren:\n- {insecure: no, token: K7Q2ZX9}\n- token: 'K7Q2ZX9'\n".to_owned();
        for _ in 0..rng.random_range(1..3) {
            let start = rng.random_range(0..text.len());
            let end = text.len().min(start + rng.random_range(0..12));
            let insert = ["", " ", ": ", ",", "\n", "\t", "'", "*", "&", "!", "[", "{", "|"].choose(&mut rng);
            text.replace_range(start..end, insert.unwrap());
        }
        if let Err(error) = parse::<Example>(&text) {
            assert!(!format!("{error} {error:?}").contains("K7Q2ZX9"), "{text}\n{error}");
        }
    }
    assert!(!format!("{:?}", example("token: K7Q2ZX9")).contains("K7Q2ZX9"));
}

#[test]
fn a_quoted_value_may_continue_at_any_indentation() {
    let text = "a:\n- b: \"one \\\"\n  two\n\n\tthree\"\n  c: |\n    d: \"kept\n    as it is\n  'e': &x 'it''s\nfour'\n  f: plain\n    \"text\n";
    let expected =
        r#"{"a": [{"b": "one \" two\nthree", "c": "d: \"kept\nas it is\n", "e": "it's four", "f": "plain \"text"}]}"#;
    for text in [text, &text.replace('\n', "\r\n")] {
        assert_eq!(Node::parse(text).unwrap().to_yaml(), expected);
    }
    let mistake = Node::parse(&format!("{text}g: [\n")).unwrap_err().to_string();
    assert!(mistake.starts_with("line 13"), "{mistake}");
    assert!(Node::parse("a:\n  b: \"open\n  c: d\n").is_err());
}

#[test]
fn lenient_parsing_warns_about_unknown_tags_and_extra_documents() {
    let text = "a: !x 1\nb: !y 2\n---\nc: 3\n";
    let (root, warnings) = Node::parse_lenient(text).unwrap();
    assert_eq!(root.to_yaml(), r#"{"a": 1, "b": 2}"#);
    let lines: Vec<_> = warnings
        .iter()
        .map(|warning| warning.to_string()[..6].to_owned())
        .collect();
    assert_eq!(lines, ["line 1", "line 4"]);
    assert!(Node::parse(text).is_err());
}
