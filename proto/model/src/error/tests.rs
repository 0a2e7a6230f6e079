use super::{peer_text::*, *};
use crate::label::Labels;
use proptest::prelude::*;

/// Messages of release 0.5.
const MESSAGES: [(ErrorKind, &str); 10] = [
    (ErrorKind::Overload, "too many concurrent requests; try again later"),
    (
        ErrorKind::MemoryShortage,
        "memory limit reached: all is taken; try again later",
    ),
    (ErrorKind::MemoryLimit, "memory limit reached: this alone needs more"),
    (ErrorKind::OnlyDownsampled, "only downsampled data is left of up"),
    (
        ErrorKind::RangeLimit,
        "tenant limit query_range_max_ms: the query covers more",
    ),
    (ErrorKind::BlockVanished, "index is not in the bucket any more"),
    (
        ErrorKind::HandedOver,
        "this node moved its samples to the bucket during the query",
    ),
    (ErrorKind::UnknownFunction, "parse error: unknown function with name"),
    (
        ErrorKind::RestrictedCredential,
        "the credential is limited to the series",
    ),
    (
        ErrorKind::TooLargeForTenant,
        "the request exceeds the tenant's limit of 5 bytes",
    ),
];

#[test]
fn kind_that_a_peer_names_outranks_its_text() {
    for kind in ErrorKind::ALL {
        let fault = Fault::received("try again later".to_owned(), Some(kind.id().as_bytes()));
        let warning = Warning::from(fault.of_source(&"a".into())).context("b");
        assert_eq!(warning, "b: source a failed: try again later");
        let relayed = Warning::received(warning.text.clone(), warning.kind.id());
        assert_eq!(relayed.into_fault().kind, *kind);
        assert_eq!(warning.into_fault().source, Some("a".into()));
    }
    assert_eq!(ErrorKind::from_id(b"of_a_later_release"), ErrorKind::Other);
    assert!(Warning::received(Warning::tied_values().text, "of_a_later_release").is_gap());
}

#[test]
fn warnings_that_are_no_gaps_keep_their_kind_with_and_without_its_id() {
    for warning in [
        Warning::partial_histogram(Some("a")),
        Warning::tied_values(),
        Warning::substituted("a"),
    ] {
        let warning = warning.context("endpoint");
        assert!(!warning.is_gap());
        assert_eq!(Warning::received(warning.text.clone(), ""), warning);
        assert_eq!(Warning::received("x".to_owned(), warning.kind.id()).kind, warning.kind);
        assert_eq!(prometheus_annotation(warning.text).kind, warning.kind);
    }
}

#[test]
fn annotations_are_told_from_gaps() {
    use WarningKind::*;
    for (text, kind) in [
        (
            "PromQL info: metric might not be a counter: \"downsampled\" (1:6)",
            Remark,
        ),
        ("PromQL info: input needed to be fixed for monotonicity (1:1)", Summary),
        (
            "PromQL warning: part of this result comes from downsampled data",
            Downsampled,
        ),
        (
            "part of this result is estimated from data downsampled to 5m",
            Estimated,
        ),
        ("receive series from a: EOF", WarningKind::gap(ErrorKind::Other)),
    ] {
        assert_eq!(prometheus_annotation(text.to_owned()), kind.because(text));
    }
}

#[test]
fn unquoted_input_in_an_error_gives_it_no_kind() {
    let message = "error parsing regexp: missing closing ): `(\ntry again later`";
    assert_eq!(narthex_error(message), ErrorKind::Other);
    assert!(!is_store_failure(
        "invalid regular expression in label_replace(): (connection refused"
    ));
}

#[test]
fn write_is_a_conflict_only_if_every_rejected_sample_is() {
    let kind = |counts| narthex_error(&format!("400 Bad Request: rejected 2 of 2 samples: {counts}\nfirst: x"));
    assert_eq!(kind("2 duplicate_timestamp"), ErrorKind::Conflict);
    assert_eq!(kind("1 out_of_order, 1 duplicate_timestamp"), ErrorKind::Other);
}

#[test]
fn labels_neither_fake_nor_hide_a_store_failure() {
    assert!(!is_store_failure(
        r#"duplicate series [{error="connection refused", remote_read="1"}]"#
    ));
    assert!(is_store_failure(
        r#"receive series from LabelSets: {limit="limit"}: rpc error: code = Aborted"#
    ));
    assert!(!is_store_failure("rpc error: code = ResourceExhausted"));
}

proptest! {
    #[test]
    fn labels_neither_fake_nor_hide_a_kind(noise in "[\"\\\\`{}\n :a]{0,6}") {
        for (kind, message) in MESSAGES {
            let text = format!("{noise}{message}{noise}");
            let labels = Labels::new([(&*text, &*text), ("query_range_max_ms_", "1")]).unwrap();
            prop_assert_eq!(narthex_error(&format!("series {labels} of {text:?}")), ErrorKind::Other);
            prop_assert_eq!(narthex_error(&format!("series {labels}: {message}")), kind);
        }
    }
}
