//! Encodes the state of groups as JSON for exchange between ring members, so that any member can report all groups.
//! Each record is an array of its fields.

use model::{
    error::peer_text,
    label::Labels,
    rules::{Alert, AlertState, AlertingStatus, GroupStatus, RuleStatus},
    time::Timestamp,
};
use std::time::Duration;

/// Adds the `external` labels to each rule's labels, as Thanos does in its rule listings. They override a rule's own
/// labels, and are not added to its alerts.
pub fn override_labels(groups: &mut [GroupStatus], external: &Labels) {
    for rule in groups.iter_mut().flat_map(|group| &mut group.rules) {
        rule.labels = rule.labels.overridden_by(external);
    }
}

type Pairs = Vec<(String, String)>;
/// An alert on the wire. Its value is sent as bits, since JSON has no NaN.
type WireAlert = (Pairs, Pairs, bool, Timestamp, Option<Timestamp>, u64);
type WireAlerting = (Duration, Duration, Pairs, Vec<WireAlert>);
type WireRule = (
    String,
    String,
    Pairs,
    Option<String>,
    Option<Timestamp>,
    Duration,
    Option<WireAlerting>,
);
type WireGroup = (
    String,
    String,
    Duration,
    usize,
    bool,
    Option<Timestamp>,
    Duration,
    Vec<WireRule>,
);

fn each<T, U>(items: Vec<T>, convert: impl Fn(T) -> U) -> Vec<U> {
    items.into_iter().map(convert).collect()
}

pub(crate) fn encode(groups: Vec<GroupStatus>) -> Vec<u8> {
    let pairs = |labels: Labels| {
        labels
            .iter()
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
            .collect()
    };
    let alert = |a: Alert| {
        (
            pairs(a.labels),
            pairs(a.annotations),
            a.state == AlertState::Firing,
            a.active_at,
            a.keep_firing_since,
            a.value.to_bits(),
        )
    };
    let alerting = |a: AlertingStatus| (a.hold, a.keep_firing_for, pairs(a.annotations), each(a.alerts, alert));
    let rule = |r: RuleStatus| {
        (
            r.name,
            r.query,
            pairs(r.labels),
            r.failure.or(r.caveat),
            r.last_evaluation,
            r.evaluation_time,
            r.alerting.map(alerting),
        )
    };
    let groups: Vec<WireGroup> = each(groups, |g| {
        (
            g.name,
            g.file,
            g.interval,
            g.limit,
            g.partial_response,
            g.last_evaluation,
            g.evaluation_time,
            each(g.rules, rule),
        )
    });
    serde_json::to_vec(&groups).expect("the records hold only plain values")
}

pub(crate) fn decode(bytes: &[u8]) -> Option<Vec<GroupStatus>> {
    let labels = |pairs: Pairs| Labels::new(pairs).unwrap_or_default();
    let alert = |(own, annotations, is_firing, active_at, keep_firing_since, bits): WireAlert| Alert {
        labels: labels(own),
        annotations: labels(annotations),
        state: if is_firing {
            AlertState::Firing
        } else {
            AlertState::Pending
        },
        active_at,
        keep_firing_since,
        value: f64::from_bits(bits),
    };
    let alerting = |(hold, keep_firing_for, annotations, alerts): WireAlerting| AlertingStatus {
        hold,
        keep_firing_for,
        annotations: labels(annotations),
        alerts: each(alerts, alert),
    };
    let rule = |(name, query, own, last_error, last_evaluation, evaluation_time, alerts): WireRule| {
        // Release 0.5 reads this format, which has one text for a failure or a caveat.
        let is_caveat = |text: &String| peer_text::prometheus_annotation(text.clone()).is_caveat();
        let (caveat, failure) = match last_error {
            Some(text) if is_caveat(&text) => (Some(text), None),
            failure => (None, failure),
        };
        RuleStatus {
            name,
            query,
            labels: labels(own),
            failure,
            caveat,
            last_evaluation,
            evaluation_time,
            alerting: alerts.map(alerting),
        }
    };
    let group =
        |(name, file, interval, limit, partial_response, last_evaluation, evaluation_time, rules): WireGroup| {
            GroupStatus {
                name,
                file,
                interval,
                limit,
                partial_response,
                last_evaluation,
                evaluation_time,
                rules: each(rules, rule),
            }
        };
    Some(each(serde_json::from_slice(bytes).ok()?, group))
}
