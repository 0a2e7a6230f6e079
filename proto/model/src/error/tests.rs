use super::{compat::*, *};
use crate::label::Labels;
use proptest::prelude::*;

#[test]
fn kind_from_a_header_survives_any_wording_and_wrapping() {
    for (kind, id) in IDS {
        let received = with_kind("an \"unfinished quote".to_owned(), Some(id.as_bytes()));
        let wrapped = format!("endpoint {{zone=\"a\"}}: {received}");
        assert!(kind.is_in(&wrapped), "{wrapped}");
        assert_eq!(kind_id(&wrapped), id);
        assert_eq!(with_kind(wrapped.clone(), Some(id.as_bytes())), wrapped);
    }
    assert_eq!(with_kind("text".to_owned(), Some(b"of_a_later_release")), "text");
}

#[test]
fn unquoted_input_in_an_error_gives_it_no_kind() {
    assert_eq!(
        kind_id("error parsing regexp: missing closing ): `(\ntry again later`"),
        "other"
    );
    assert!(!is_store_failure(
        "invalid regular expression in label_replace(): (connection refused"
    ));
}

#[test]
fn wording_of_earlier_releases_is_pinned() {
    for (id, phrase) in [
        ("overload", "try again later"),
        ("memory_limit", "memory limit reached"),
        ("too_large_to_hold", "the series are too large to hold"),
        ("only_downsampled", "only downsampled data is left"),
        ("range_limit", "query_range_max_ms"),
        ("block_vanished", "is not in the bucket any more"),
        (
            "unknown_members",
            "the ring has members that this process has not discovered yet, or ring files differ",
        ),
        ("unknown_function", "unknown function"),
    ] {
        assert_eq!(with_kind("x".to_owned(), Some(id.as_bytes())), format!("{phrase}: x"));
    }
    assert_eq!(ErrorKind::SourceFailed.marker(), " failed: ");
    assert_eq!(
        ErrorKind::RestrictedCredential.marker(),
        "the credential is limited to the series"
    );
    assert_eq!(
        PARTIAL_HISTOGRAM,
        "in this time range, so some may lack buckets, quantiles, a sum or a count"
    );
    assert!(has_only_conflicts(
        "400 Bad Request: rejected 2 of 2 samples: 2 duplicate_timestamp\nfirst: x"
    ));
    assert!(!has_only_conflicts(
        "rejected 2 of 2 samples: 1 out_of_order, 1 duplicate_timestamp"
    ));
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
        for (kind, id) in IDS {
            let text = format!("{noise}{kind}{noise}");
            let labels = Labels::new([(&*text, &*text), ("query_range_max_ms_", "1")]).unwrap();
            prop_assert_eq!(kind_id(&format!("series {labels} of {text:?}")), "other");
            prop_assert_eq!(kind_id(&format!("series {labels}: {kind}")), id);
        }
    }

    #[test]
    fn explosion_has_its_real_names_and_labels_cannot_pose_as_one(metric in "(?s).*", label in "e\u{301}.*") {
        for kind in [Explosion::Metric, Explosion::Label, Explosion::Names] {
            let message = format!("limit: {}; series x", kind.describe(&metric, &label));
            prop_assert_eq!(Explosion::find(&message), Some((kind, metric.clone(), label.clone())));
            let posing = format!("limit; x{{a={message:?}, b=\"c\"}}");
            prop_assert_eq!(Explosion::find(&posing), None);
        }
    }
}
