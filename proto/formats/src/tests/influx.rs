use super::*;
use crate::text::influx;

fn read(body: impl AsRef<[u8]>, query: &str) -> Result<Vec<String>, String> {
    decode(&Document::Influx(influx::Document::new(body.as_ref(), query, NOW)?))
}

const BODY: &str = r#"# A comment.
cpu,host=a,path=C:\temp idle=97.5,cores=8i,big=18446744073709551615u,up=t 1700000000001999999

my\ disk\,s,a\=b=c\ d\,e note="two
lines, \"quoted\" = 1",free\ space=-1e3,ok=FALSE
"#;

#[test]
fn numeric_fields_become_series() {
    let expected = [
        r#"cpu_idle{host="a",path="C:\\temp"} 97.5 @1700000000001"#,
        r#"cpu_cores{host="a",path="C:\\temp"} 8 @1700000000001"#,
        r#"cpu_big{host="a",path="C:\\temp"} 18446744073709552000 @1700000000001"#,
        r#"cpu_up{host="a",path="C:\\temp"} 1 @1700000000001"#,
        r#"my disk,s_free space{a=b="c d,e"} -1000"#,
        r#"my disk,s_ok{a=b="c d,e"} 0"#,
    ];
    let windows = format!("\u{feff}{}", BODY.replace('\n', "\r\n"));
    for body in [BODY, BODY.trim_end(), &windows] {
        assert_eq!(read(body, "").unwrap(), expected, "{body:?}");
    }
}

#[test]
fn precision_parameter_scales_timestamps_and_bucket_parameter_adds_a_db_label() {
    let lines = read("a b=1 5\na,db=own b=2 6", "precision=s&bucket=home&org=x").unwrap();
    assert_eq!(
        lines,
        ["a_b{db=\"home\"} 1 @5000", "a_b{db=\"own\",influx_db=\"home\"} 2 @6000"]
    );
    assert_eq!(read("a,db=home b=1", "db=home").unwrap(), ["a_b{db=\"home\"} 1"]);
    assert!(read("a,db=x,influx_db=y b=1", "db=z").unwrap()[0].contains("influx_influx_db=\"z\""));
    assert!(read("a b=1", "precision=days").is_err() && read("a b=1", "precison=s").is_err());
    assert!(read("a b=1 1700000000000", "precision=s").unwrap()[0].contains("out of range"));
}

#[test]
fn retention_policy_other_than_the_default_adds_an_rp_label() {
    for (line, query, expected) in [
        ("a b=1", "db=d&rp=", r#"a_b{db="d"} 1"#),
        ("a b=1", "db=d&rp=autogen", r#"a_b{db="d"} 1"#),
        ("a b=1", "db=d&rp=year", r#"a_b{db="d",rp="year"} 1"#),
        ("a,rp=own b=1", "", r#"a_b{rp="own"} 1"#),
        ("a,rp=year b=1", "rp=year", r#"a_b{rp="year"} 1"#),
        ("a,rp=own b=1", "rp=year", r#"a_b{influx_rp="year",rp="own"} 1"#),
    ] {
        assert_eq!(read(line, query).unwrap(), [expected]);
    }
}

#[test]
fn unescaped_equals_signs_escaped_commas_and_trailing_nuls_are_accepted() {
    assert!(read("m,url=/?a=b f=1", "").unwrap()[0].contains("/?a=b"));
    assert!(read(r"m,dn=cn=a\,ou=b f=1", "").unwrap()[0].contains("cn=a,ou=b"));
    assert!(read(r"m,dn=a\,b\=c f=1", "").unwrap()[0].contains("a,b=c"));
    assert!(read(r"m,dn=a\,b=c:\,d f=1", "").unwrap()[0].contains("a,b=c:,d"));
    assert!(read("m f=1\n\0\0", "").unwrap()[0].starts_with("m_f"));
}

#[test]
fn a_body_without_samples_is_an_error_only_in_another_format() {
    assert!(read("# a\nlog text=\"a\"", "").unwrap().is_empty());
    assert!(read("up{job=\"a\"} 1", "").unwrap()[0].contains("/api/v1/import/prometheus"));
    assert!(read("\n", "").unwrap().is_empty());
}

#[test]
fn invalid_line_is_rejected_with_its_cause_and_other_lines_are_kept() {
    for (line, cause) in [
        ("a", "line 2: the fields are missing"),
        ("a 1", "line 2: invalid field \"1\""),
        ("a b=1,", "line 2: invalid field"),
        ("a b=1,c=x", "line 2: field \"c\": invalid value \"x\""),
        ("a b=1.5i", "line 2: field \"b\": invalid value"),
        ("a b=\"open", "line 2: field \"b\": the closing quote is missing"),
        ("a b=1 c=2", "line 2: invalid timestamp \"c=2\""),
        ("a b=1 1700000000", "line 2: timestamp 1700000000 is not in nanoseconds"),
        ("a,host b=1", "invalid tag \"host\""),
        (r"a,drive=D:\\,host=b c=1", "do not end a value with a backslash"),
        (r"a,drive=D:\,host=b c=1", "do not end a value with a backslash"),
        (",host=a b=1", "the measurement is missing"),
    ] {
        let lines = read(format!("first v=1\n{line}\nlast v=3,s=\"text\""), "").unwrap();
        assert_eq!([&lines[0], &lines[2]], ["first_v{} 1", "last_v{} 3"]);
        assert!(lines[1].contains(cause), "{line}: {}", lines[1]);
    }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn randomly_generated_lines_decode_to_their_original_samples(
        points in prop::collection::vec((["[a-c,= \"ü]{1,6}"; 4], any::<f64>(), any::<i32>()), 1..8),
    ) {
        let (mut body, mut expected) = (String::new(), Vec::new());
        for (texts, value, at) in points {
            let [name, tag, tag_value, field] = &texts;
            expected.push(format!("{name}_{field}{{{tag}={tag_value:?}}} {value} @{at}"));
            let [name, tag, tag_value, field] =
                texts.map(|text| text.replace(' ', "\\ ").replace(',', "\\,").replace('=', "\\="));
            body += &format!("{name},{tag}={tag_value} {field}={value:e} {at}\n");
        }
        prop_assert_eq!(read(body, "precision=ms"), Ok(expected));
    }

    #[test]
    fn corruption_does_not_affect_surrounding_lines(body in damaged(BODY.into())) {
        let lines = read([b"first v=1\n", &body[..], b"\nlast v=3"].concat(), "").unwrap();
        prop_assert_eq!([&lines[0], &lines[lines.len() - 1]], ["first_v{} 1", "last_v{} 3"]);
    }
}
