//! Tests the effect of each command, and that no command sequence violates the document's invariants.

use super::*;
use crate::member::WEIGHT_NORMAL;
use proptest::prelude::*;

fn id(number: u64) -> MemberId {
    MemberId::new(number).unwrap()
}

fn newcomer(number: u64) -> Newcomer {
    Newcomer {
        id: id(number),
        address: format!("n{number}:10901"),
        zone: format!("z{}", number % 3),
        weight: WEIGHT_NORMAL,
        newest_ms: None,
    }
}

fn join(number: u64) -> Command {
    Command::Join {
        member: newcomer(number),
    }
}

/// Returns a ring of `size` active members, numbered from 1.
fn ring(size: u64, replication_factor: u32) -> Document {
    let mut document = Document::default();
    document = document
        .apply(&Command::Found {
            member: newcomer(1),
            replication_factor,
        })
        .unwrap();
    for number in 2..=size {
        document = document.apply(&join(number)).unwrap();
        document = document.apply(&Command::Activate { id: id(number) }).unwrap();
    }
    document
}

fn states(document: &Document) -> Vec<(u64, State)> {
    document
        .members
        .iter()
        .map(|member| (member.id.get(), member.state))
        .collect()
}

#[test]
fn member_moves_through_join_activate_drain_and_remove() {
    let mut document = ring(3, 2);
    assert_eq!(document.epoch, 5);
    document = document.apply(&join(4)).unwrap();
    assert_eq!(document.member(id(4)).unwrap().state, State::Joining);
    assert_eq!(document.active().count(), 3, "a member that joins owns nothing yet");
    document = document.apply(&Command::Activate { id: id(4) }).unwrap();
    document = document.apply(&Command::Drain { id: id(1) }).unwrap();
    assert_eq!(document.present().count(), 4, "a member that leaves is still read");
    document = document
        .apply(&Command::Remove {
            id: id(1),
            force: false,
            lost_ms: None,
        })
        .unwrap();
    use State::{Active, Gone};
    assert_eq!(states(&document), [(1, Gone), (2, Active), (3, Active), (4, Active)]);
    assert_eq!(document.epoch, 9);
    assert_eq!(document.member(id(1)).unwrap().since_epoch, 9);
}

#[test]
fn no_op_command_keeps_the_epoch() {
    let document = ring(3, 2);
    for command in [
        join(2),
        Command::Activate { id: id(2) },
        Command::SetWeight {
            id: id(2),
            weight: WEIGHT_NORMAL,
        },
        Command::SetReplicationFactor {
            replication_factor: 2,
            at_ms: 0,
        },
        Command::SetLimits { limits: Box::default() },
        Command::SetTenant {
            tenant: "a".into(),
            limits: Box::default(),
        },
    ] {
        assert_eq!(document.apply(&command).unwrap(), document, "{command:?}");
    }
}

#[test]
fn rejoin_updates_address_and_zone_but_keeps_state_and_weight() {
    let mut document = ring(3, 2)
        .apply(&Command::SetWeight { id: id(2), weight: 250 })
        .unwrap();
    let moved = Newcomer {
        address: "elsewhere:1".into(),
        zone: "z9".into(),
        ..newcomer(2)
    };
    document = document.apply(&Command::Join { member: moved }).unwrap();
    let member = document.member(id(2)).unwrap();
    assert_eq!((member.address.as_str(), member.zone.as_str()), ("elsewhere:1", "z9"));
    assert_eq!((member.state, member.weight), (State::Active, 250));
    assert_eq!(document.find("elsewhere:1").unwrap().id, id(2));
    assert_eq!(document.find("2").unwrap().id, id(2));
    assert_eq!(document.find("n2:10901"), None);
}

#[test]
fn removed_member_rejoins_in_joining_state() {
    let mut document = ring(4, 2)
        .apply(&Command::Remove {
            id: id(4),
            force: false,
            lost_ms: None,
        })
        .unwrap();
    document = document.apply(&join(4)).unwrap();
    let member = document.member(id(4)).unwrap();
    assert_eq!((member.state, member.since_epoch), (State::Joining, document.epoch));
}

#[test]
fn address_is_reusable_only_after_its_member_is_removed() {
    let document = ring(4, 3);
    let replacement = Command::Join {
        member: Newcomer {
            id: id(77),
            ..newcomer(4)
        },
    };
    let error = document.apply(&replacement).unwrap_err();
    assert!(error.to_string().contains("tools ring remove 4"), "{error}");
    let document = document
        .apply(&Command::Remove {
            id: id(4),
            force: false,
            lost_ms: None,
        })
        .unwrap();
    assert_eq!(
        document.apply(&replacement).unwrap().member(id(77)).unwrap().state,
        State::Joining
    );
}

#[test]
fn invalid_commands_are_rejected_with_a_reason() {
    let three = ring(3, 3);
    let gone = ring(4, 3)
        .apply(&Command::Remove {
            id: id(4),
            force: false,
            lost_ms: None,
        })
        .unwrap();
    let bad_zone = Newcomer {
        zone: "a\nb".into(),
        ..newcomer(9)
    };
    let bad_weight = Newcomer {
        weight: 0,
        ..newcomer(9)
    };
    let cases: Vec<(&Document, Command, &str)> = vec![
        (
            &three,
            Command::Found {
                member: newcomer(9),
                replication_factor: 1,
            },
            "already exists",
        ),
        (&three, Command::Activate { id: id(9) }, "no member 9"),
        (
            &three,
            Command::Drain { id: id(1) },
            "2 active members would remain for replication factor 3",
        ),
        (
            &three,
            Command::Remove {
                id: id(1),
                force: false,
                lost_ms: None,
            },
            "add a member first",
        ),
        (
            &three,
            Command::SetReplicationFactor {
                replication_factor: 4,
                at_ms: 0,
            },
            "there are 3",
        ),
        (
            &three,
            Command::SetReplicationFactor {
                replication_factor: 0,
                at_ms: 0,
            },
            "between 1 and 9",
        ),
        (
            &three,
            Command::SetReplicationFactor {
                replication_factor: 10,
                at_ms: 0,
            },
            "between 1 and 9",
        ),
        (&three, Command::SetWeight { id: id(1), weight: 0 }, "drain it"),
        (
            &three,
            Command::SetWeight {
                id: id(1),
                weight: 1001,
            },
            "between 1 and 1000",
        ),
        (
            &three,
            Command::SetTenant {
                tenant: "a/b".into(),
                limits: Box::default(),
            },
            "characters other than",
        ),
        (&three, Command::Join { member: bad_zone }, "zone name"),
        (&three, Command::Join { member: bad_weight }, "weight 0"),
        (&gone, Command::Activate { id: id(4) }, "is GONE"),
        (&gone, Command::Drain { id: id(4) }, "is GONE"),
        (&gone, Command::SetWeight { id: id(4), weight: 50 }, "is GONE"),
    ];
    for (document, command, reason) in cases {
        let error = document.apply(&command).unwrap_err().to_string();
        assert!(error.contains(reason), "{command:?} was refused with {error:?}");
    }
    assert_eq!(Document::default().apply(&join(1)), Err(DocumentError::NotFounded));
}

#[test]
fn force_removes_any_member_except_the_last_active_one() {
    let mut document = ring(3, 3);
    document = document
        .apply(&Command::Remove {
            id: id(1),
            force: true,
            lost_ms: None,
        })
        .unwrap();
    document = document
        .apply(&Command::Remove {
            id: id(2),
            force: true,
            lost_ms: None,
        })
        .unwrap();
    assert_eq!(
        document.apply(&Command::Remove {
            id: id(3),
            force: true,
            lost_ms: None
        }),
        Err(DocumentError::LastActive(id(3)))
    );
}

#[test]
fn activate_cancels_a_drain() {
    let document = ring(3, 2).apply(&Command::Drain { id: id(2) }).unwrap();
    assert_eq!(document.member(id(2)).unwrap().state, State::Leaving);
    let document = document.apply(&Command::Activate { id: id(2) }).unwrap();
    assert_eq!(document.member(id(2)).unwrap().state, State::Active);
}

#[test]
fn oldest_gone_members_are_dropped_beyond_the_limit() {
    let mut document = ring(2, 1);
    for number in 10..(10 + GONE_MAX as u64 + 5) {
        document = document.apply(&join(number)).unwrap();
        document = document
            .apply(&Command::Remove {
                id: id(number),
                force: false,
                lost_ms: None,
            })
            .unwrap();
    }
    assert_eq!(document.members.len(), 2 + GONE_MAX);
    assert_eq!(document.member(id(14)), None, "the first five are forgotten");
    assert!(document.member(id(15)).is_some());
}

#[test]
fn tenant_overrides_take_precedence_over_default_limits() {
    let all = Limits {
        shard_size: Some(3),
        active_series_max: Some(100),
        ..Limits::default()
    };
    let own = Limits {
        active_series_max: Some(5),
        ..Limits::default()
    };
    let mut document = ring(1, 1)
        .apply(&Command::SetLimits {
            limits: Box::new(all.clone()),
        })
        .unwrap();
    document = document
        .apply(&Command::SetTenant {
            tenant: "a".into(),
            limits: Box::new(own.clone()),
        })
        .unwrap();
    let limits = |document: &Document, tenant| document.limits_of(&Tenant::new(tenant).unwrap());
    assert_eq!(
        limits(&document, "a"),
        Limits {
            shard_size: Some(3),
            ..own
        }
    );
    assert_eq!(limits(&document, "b"), all);
    document = document
        .apply(&Command::SetTenant {
            tenant: "a".into(),
            limits: Box::default(),
        })
        .unwrap();
    assert!(document.tenants.is_empty());
}

#[test]
fn json_encoding_of_document_and_command_is_stable() {
    let text = String::from_utf8(ring(1, 3).to_json()).unwrap();
    let member = r#"{"id":1,"address":"n1:10901","zone":"z1","weight":100,"state":"ACTIVE","since_epoch":1}"#;
    assert_eq!(
        text,
        format!(r#"{{"epoch":1,"founder":1,"replication_factor":3,"members":[{member}]}}"#)
    );
    let command = serde_json::to_string(&Command::Remove {
        id: id(7),
        force: true,
        lost_ms: None,
    })
    .unwrap();
    assert_eq!(command, r#"{"command":"remove","id":7,"force":true}"#);
}

#[test]
fn invalid_json_documents_are_rejected() {
    let member = |number: u64, address: &str| {
        format!(r#"{{"id":{number},"address":"{address}","zone":"","weight":100,"state":"ACTIVE"}}"#)
    };
    let document = |members: &[String], factor: u32| {
        format!(
            r#"{{"epoch":1,"replication_factor":{factor},"members":[{}]}}"#,
            members.join(",")
        )
    };
    let good = document(&[member(1, "a:1"), member(2, "b:1")], 2);
    assert!(Document::from_json(good.as_bytes()).is_ok());
    for (text, reason) in [
        (document(&[member(2, "a:1"), member(1, "b:1")], 2), "is listed after"),
        (document(&[member(1, "a:1"), member(1, "b:1")], 2), "is listed after"),
        (
            document(&[member(1, "a:1"), member(2, "a:1")], 2),
            "two members at address",
        ),
        (document(&[member(0, "a:1")], 1), "invalid member id"),
        (document(&[member(1, "a")], 1), "invalid member address"),
        (document(&[member(1, "a:1")], 0), "replication factor 0"),
        (good.replace("ACTIVE", "active"), "unknown variant"),
        ("[]".into(), "not a ring document"),
        ("".into(), "not a ring document"),
    ] {
        let error = Document::from_json(text.as_bytes()).unwrap_err().to_string();
        assert!(error.contains(reason), "{text} was refused with {error:?}");
    }
}

/// Generates an arbitrary, possibly invalid command for members 1 to 8.
pub(super) fn any_command() -> impl Strategy<Value = Command> {
    (0..9_u8, 1..9_u64, 0..12_u32, any::<bool>()).prop_map(|(kind, number, value, force)| match kind {
        0 => Command::Found {
            member: newcomer(number),
            replication_factor: value,
        },
        1 | 2 => Command::Join {
            member: Newcomer {
                weight: value * 100,
                ..newcomer(number)
            },
        },
        3 => Command::Activate { id: id(number) },
        4 => Command::Drain { id: id(number) },
        5 => Command::Remove {
            id: id(number),
            force,
            lost_ms: None,
        },
        6 => Command::SetWeight {
            id: id(number),
            weight: value * 150,
        },
        7 => Command::SetReplicationFactor {
            replication_factor: value,
            at_ms: 0,
        },
        _ => Command::SetTenant {
            tenant: format!("t{number}"),
            limits: Box::new(Limits {
                shard_size: force.then_some(value),
                ..Limits::default()
            }),
        },
    })
}

const HOUR_MS: i64 = 3_600_000;

#[test]
fn raising_the_factor_marks_older_samples_under_replicated() {
    let factor = |copies: u32, at_ms: i64| Command::SetReplicationFactor {
        replication_factor: copies,
        at_ms,
    };
    let mut document = ring(5, 1);
    assert_eq!((document.tolerated_failures_since(0), document.thin), (0, None));
    document = document.apply(&factor(3, 7 * HOUR_MS)).unwrap();
    assert_eq!(
        document.tolerated_failures_since(7 * HOUR_MS),
        0,
        "written just before, by a clock ahead of ours"
    );
    assert_eq!(document.tolerated_failures_since(8 * HOUR_MS), 1);
    document = document.apply(&factor(5, 20 * HOUR_MS)).unwrap();
    assert_eq!(
        [20, 21].map(|hour| document.tolerated_failures_since(hour * HOUR_MS)),
        [0, 2]
    );
    // Lowering the factor leaves no samples under-replicated.
    let fewer = ring(5, 5).apply(&factor(3, 7 * HOUR_MS)).unwrap();
    assert_eq!((fewer.thin, fewer.tolerated_failures_since(0)), (None, 1));
    let text = document.to_json();
    assert_eq!(Document::from_json(&text).unwrap().thin, document.thin);
}

#[test]
fn samples_that_a_member_holds_before_joining_are_marked_under_replicated() {
    let with_samples = |number: u64, hour: i64| Newcomer {
        newest_ms: Some(hour * HOUR_MS),
        ..newcomer(number)
    };
    let found = Command::Found {
        member: with_samples(1, 5),
        replication_factor: 3,
    };
    let grown = Document::default().apply(&found).unwrap();
    let grown = [join(2), join(3)]
        .iter()
        .fold(grown, |ring, join| ring.apply(join).unwrap());
    assert_eq!(
        [5, 6].map(|hour| grown.tolerated_failures_since(hour * HOUR_MS)),
        [0, 1]
    );

    let announce = |number: u64| Command::Join {
        member: with_samples(number, 7),
    };
    let whole = ring(4, 3);
    assert_eq!(whole.apply(&announce(4)).unwrap().thin, None, "a member has copies");
    let joined = whole.apply(&announce(5)).unwrap();
    assert_eq!(
        [7, 8].map(|hour| joined.tolerated_failures_since(hour * HOUR_MS)),
        [0, 1]
    );
}

#[test]
fn removing_a_member_reduces_tolerated_failures_only_if_its_disk_was_lost() {
    let remove = |number: u64, lost_ms: Option<i64>| Command::Remove {
        id: id(number),
        force: false,
        lost_ms,
    };
    let left = ring(6, 3).apply(&Command::Drain { id: id(1) }).unwrap();
    let left = left.apply(&remove(1, None)).unwrap();
    assert_eq!(left.thin, None, "all it had is in the bucket");
    let lost = left.apply(&remove(2, Some(5 * HOUR_MS))).unwrap();
    assert_eq!([5, 6].map(|hour| lost.tolerated_failures_since(hour * HOUR_MS)), [0, 1]);
    let again = lost.apply(&remove(2, Some(50 * HOUR_MS))).unwrap();
    assert_eq!(again.thin, lost.thin, "it is lost once");
    let waiting = lost.apply(&join(9)).unwrap();
    let waiting = waiting.apply(&remove(9, Some(50 * HOUR_MS))).unwrap();
    assert_eq!(waiting.thin, lost.thin, "a member that never took part had nothing");
    let five = ring(6, 5).apply(&remove(1, Some(0))).unwrap();
    assert_eq!(
        (five.tolerated_failures_since(0), five.tolerated_failures_since(HOUR_MS)),
        (1, 2)
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    /// After any command the invariants hold, the epoch counts exactly the changes, at least one member is active, and
    /// the document survives a JSON round trip.
    #[test]
    fn any_command_sequence_preserves_the_invariants(commands in prop::collection::vec(any_command(), 1..60)) {
        let mut document = Document::default();
        for command in &commands {
            let Ok(next) = document.apply(command) else { continue };
            prop_assert_eq!(next.check(), Ok(()));
            prop_assert_eq!(next.epoch, document.epoch + u64::from(next != document));
            prop_assert!(next.active().count() > 0);
            prop_assert_eq!(&Document::from_json(&next.to_json()).unwrap(), &next);
            document = next;
        }
    }
}
