use super::{
    table::{EVICTING_MAX, EXAMPLE_BYTES_MAX, IDLE_MS, TENANT_SENDERS_MAX},
    *,
};
use crate::rejections::Example;
use http::{HeaderMap, header};
use model::error::ErrorKind;
use model::tenant::Tenant;

fn send(senders: &Senders, tenant: &str, agent: usize, now: Timestamp, failure: Option<(Failure, &str)>) {
    senders.observe(&Observation {
        tenant: Some(&Tenant::new(tenant).unwrap()),
        peer: None,
        headers: &HeaderMap::from_iter([(header::USER_AGENT, agent.into())]),
        protocol: "1.0",
        now,
        stored: 1000,
        last_sample: Some(now - 7),
        rejections: None,
        failure: failure.map(|(failure, text)| (failure, Example::new(ErrorKind::Other, text))),
    });
}

fn list(senders: &Senders, now: Timestamp) -> (Vec<Sender>, bool) {
    let mut all = Vec::new();
    let overflowed = senders.for_each(now, |sender| all.push(sender.clone()));
    (all, overflowed)
}

#[test]
fn sender_rate_covers_the_last_two_minutes_and_only_recent_rejection_reasons_are_kept() {
    let senders = Senders::default();
    (0..300).for_each(|second| send(&senders, "a", 0, second * 1000, None));
    let sender = list(&senders, 300_000).0.remove(0);
    assert_eq!((sender.samples_per_second, sender.lag_ms), (1000.0, Some(7)));
    assert_eq!(list(&senders, 500_000).0[0].samples_per_second, 0.0);
    for reason in ["a", "b", "c", "d", "b", "e"] {
        send(
            &senders,
            "a",
            0,
            500_000,
            Some((Failure::Notice(reason), &"é".repeat(1000))),
        );
    }
    let rejections = list(&senders, 500_000).0.remove(0).rejections;
    let counts = Vec::from_iter(rejections.iter().map(|one| (&*one.reason, one.count)));
    assert_eq!(counts, [("e", 1), ("b", 2), ("d", 1), ("c", 1)]);
    assert_eq!(rejections[0].example.len(), EXAMPLE_BYTES_MAX);
}

#[test]
fn a_purge_erases_the_earlier_examples_of_its_tenant() {
    let senders = Senders::default();
    for (tenant, agent, now, text) in [("a", 0, 1, "purged"), ("a", 1, 3, "later"), ("b", 0, 1, "other")] {
        send(&senders, tenant, agent, now, Some((Failure::Notice("r"), text)));
    }
    senders.erase_examples("a", 2);
    let rejections = list(&senders, 3).0.into_iter().flat_map(|sender| sender.rejections);
    let mut examples = Vec::from_iter(rejections.map(|rejection| rejection.example));
    examples.sort();
    assert_eq!(examples, ["", "later", "other"]);
}

#[test]
fn one_tenant_cannot_fill_the_sender_table_and_idle_senders_are_evicted() {
    let senders = Senders::default();
    (0..3000).for_each(|agent| send(&senders, "a", agent, 0, None));
    send(&senders, "b", 0, 0, None);
    let (all, overflowed) = list(&senders, 0);
    assert_eq!((all.len(), overflowed), (TENANT_SENDERS_MAX + 1, true));
    send(&senders, "a", 5000, IDLE_MS, None);
    let (all, overflowed) = list(&senders, IDLE_MS);
    assert_eq!((all.len(), &*all[0].agent, overflowed), (1, "5000", false));
}

/// Records a request from the address 10.0.0.`host` that was refused before the receiver.
fn refuse(senders: &Senders, tenant: Option<&str>, host: u8, agent: usize, now: Timestamp) {
    senders.observe_refused(&Observation {
        tenant: tenant.map(|id| Tenant::new(id).unwrap()).as_ref(),
        peer: Some([10, 0, 0, host].into()),
        headers: &HeaderMap::from_iter([(header::USER_AGENT, agent.into())]),
        protocol: "1.0",
        now,
        stored: 0,
        last_sample: None,
        rejections: None,
        failure: Some((
            Failure::Refused(Cause::Unauthenticated),
            Example::new(ErrorKind::Other, &"x".repeat(5000)),
        )),
    });
}

#[test]
fn a_flood_without_credentials_is_bounded_and_displaces_only_its_own_entries() {
    let memory = Budget::new(8 << 30);
    let senders = Senders::new(&memory, &mut Registry::default());
    send(&senders, "a", 1, 0, None);
    refuse(&senders, Some("a"), 1, 2, 0);
    refuse(&senders, None, 1, 3, 0);
    let flood = |agents: std::ops::Range<usize>| {
        agents.for_each(|agent| refuse(&senders, None, 2, agent, agent as i64));
        memory.charged(Consumer::Connections)
    };
    assert_eq!(flood(10..1000), flood(1000..3000));
    let (all, overflowed) = senders.list(None, 3000);
    assert_eq!((all.len(), overflowed), (EVICTING_MAX + 2, true));
    assert!(all.iter().any(|sender| sender.agent == "3"));
    let (own, overflowed) = senders.list(Some("a"), 3000);
    let agents = Vec::from_iter(own.iter().map(|sender| &*sender.agent));
    assert_eq!((agents, overflowed), (vec!["1", "2"], false));
    // A full table still takes a new sender.
    refuse(&senders, None, 2, 4, 3000);
    assert!(senders.list(None, 3000).0.iter().any(|sender| sender.agent == "4"));
}

#[test]
fn a_failing_sender_is_listed_even_if_its_tenant_has_too_many_senders() {
    let senders = Senders::default();
    (0..3000).for_each(|agent| send(&senders, "a", agent, 0, None));
    send(&senders, "a", 5000, 0, Some((Failure::Refused(Cause::Invalid), "bad")));
    let (mut all, _) = senders.list(Some("a"), 0);
    all.retain(|sender| !sender.rejections.is_empty());
    let failing = Vec::from_iter(all.iter().map(|sender| (&*sender.agent, &*sender.rejections[0].reason)));
    assert_eq!(failing, [("5000", REFUSED)]);
}
