//! The messages of `interface/inventory.proto`, and their conversions. A `oneof` is a set of optional fields.

use super::{Scrape, Target};
use crate::thanos::{
    convert::{labels_from_wire, labels_to_wire},
    message::{LabelSet, PartialResponse},
};
use model::{
    error::peer_text::prometheus_annotation,
    label::Labels,
    rules::{self, AlertState, AlertingStatus, GroupStatus, RuleStatus},
    time::Timestamp,
};
use prost::Message;
use std::time::Duration;
use tonic::Status;

/// Go's zero time, which means "never".
const NEVER: Timestamp = -62_135_596_800_000;

/// `RulesRequest` and `TargetsRequest`.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct InventoryRequest {
    #[prost(int32, tag = "1")]
    pub(crate) kind: i32,
    #[prost(int32, tag = "2")]
    pub(crate) partial_response_strategy: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RulesResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) group: Option<RuleGroup>,
    #[prost(string, optional, tag = "2")]
    pub(crate) warning: Option<String>,
    /// Narthex only: the kind of the warning.
    #[prost(string, tag = "10904")]
    pub(crate) warning_kind: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TargetsResponse {
    #[prost(message, optional, tag = "1")]
    pub(crate) targets: Option<TargetDiscovery>,
    #[prost(string, optional, tag = "2")]
    pub(crate) warning: Option<String>,
    /// Narthex only: the kind of the warning.
    #[prost(string, tag = "10904")]
    pub(crate) warning_kind: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Time {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RuleGroup {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    file: String,
    #[prost(message, repeated, tag = "3")]
    rules: Vec<Rule>,
    #[prost(double, tag = "4")]
    interval: f64,
    #[prost(double, tag = "5")]
    evaluation_seconds: f64,
    #[prost(message, optional, tag = "6")]
    last_evaluation: Option<Time>,
    #[prost(int32, tag = "8")]
    strategy: i32,
    #[prost(int64, tag = "9")]
    limit: i64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Rule {
    #[prost(message, optional, tag = "1")]
    recording: Option<RecordingRule>,
    #[prost(message, optional, tag = "2")]
    alert: Option<Alert>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct RecordingRule {
    #[prost(string, tag = "1")]
    name: String,
    #[prost(string, tag = "2")]
    query: String,
    #[prost(message, optional, tag = "3")]
    labels: Option<LabelSet>,
    #[prost(string, tag = "4")]
    health: String,
    #[prost(string, tag = "5")]
    last_error: String,
    #[prost(double, tag = "6")]
    evaluation_seconds: f64,
    #[prost(message, optional, tag = "7")]
    last_evaluation: Option<Time>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Alert {
    #[prost(int32, tag = "1")]
    state: i32,
    #[prost(string, tag = "2")]
    name: String,
    #[prost(string, tag = "3")]
    query: String,
    #[prost(double, tag = "4")]
    duration_seconds: f64,
    #[prost(message, optional, tag = "5")]
    labels: Option<LabelSet>,
    #[prost(message, optional, tag = "6")]
    annotations: Option<LabelSet>,
    #[prost(message, repeated, tag = "7")]
    alerts: Vec<AlertInstance>,
    #[prost(string, tag = "8")]
    health: String,
    #[prost(string, tag = "9")]
    last_error: String,
    #[prost(double, tag = "10")]
    evaluation_seconds: f64,
    #[prost(message, optional, tag = "11")]
    last_evaluation: Option<Time>,
    #[prost(double, tag = "12")]
    keep_firing_seconds: f64,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct AlertInstance {
    #[prost(message, optional, tag = "1")]
    labels: Option<LabelSet>,
    #[prost(message, optional, tag = "2")]
    annotations: Option<LabelSet>,
    #[prost(int32, tag = "3")]
    state: i32,
    #[prost(message, optional, tag = "4")]
    active_at: Option<Time>,
    #[prost(string, tag = "5")]
    value: String,
    #[prost(int32, tag = "6")]
    strategy: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct TargetDiscovery {
    #[prost(message, repeated, tag = "1")]
    active: Vec<ActiveTarget>,
    #[prost(message, repeated, tag = "2")]
    dropped: Vec<DroppedTarget>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct ActiveTarget {
    #[prost(message, optional, tag = "1")]
    discovered_labels: Option<LabelSet>,
    #[prost(message, optional, tag = "2")]
    labels: Option<LabelSet>,
    #[prost(string, tag = "3")]
    scrape_pool: String,
    #[prost(string, tag = "4")]
    scrape_url: String,
    #[prost(string, tag = "5")]
    global_url: String,
    #[prost(string, tag = "6")]
    last_error: String,
    #[prost(message, optional, tag = "7")]
    last_scrape: Option<Time>,
    #[prost(double, tag = "8")]
    last_scrape_seconds: f64,
    #[prost(int32, tag = "9")]
    health: i32,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct DroppedTarget {
    #[prost(message, optional, tag = "1")]
    discovered_labels: Option<LabelSet>,
}

fn time_to_wire(at: Option<Timestamp>) -> Option<Time> {
    let at = at.unwrap_or(NEVER);
    Some(Time {
        seconds: at.div_euclid(1000),
        nanos: at.rem_euclid(1000) as i32 * 1_000_000,
    })
}

fn time(time: Option<Time>) -> Option<Timestamp> {
    let at = |time: Time| {
        time.seconds
            .saturating_mul(1000)
            .saturating_add(i64::from(time.nanos / 1_000_000))
    };
    time.map(at).filter(|at| *at > NEVER)
}

fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or_default()
}

fn labels(set: Option<LabelSet>) -> Result<Labels, Status> {
    labels_from_wire(&set.unwrap_or_default())
}

fn state_to_wire(state: AlertState) -> i32 {
    match state {
        AlertState::Inactive => 1,
        AlertState::Pending => 2,
        AlertState::Firing => 3,
    }
}

impl From<GroupStatus> for RuleGroup {
    fn from(group: GroupStatus) -> Self {
        let strategy = if group.partial_response {
            PartialResponse::Warn
        } else {
            PartialResponse::Abort
        } as i32;
        Self {
            name: group.name,
            file: group.file,
            rules: group.rules.into_iter().map(|rule| Rule::new(rule, strategy)).collect(),
            interval: group.interval.as_secs_f64(),
            evaluation_seconds: group.evaluation_time.as_secs_f64(),
            last_evaluation: time_to_wire(group.last_evaluation),
            strategy,
            limit: i64::try_from(group.limit).unwrap_or(i64::MAX),
        }
    }
}

impl RuleGroup {
    pub(crate) fn read(self) -> Result<GroupStatus, Status> {
        Ok(GroupStatus {
            name: self.name,
            file: self.file,
            interval: duration(self.interval),
            limit: usize::try_from(self.limit).unwrap_or(0),
            partial_response: self.strategy == PartialResponse::Warn as i32,
            last_evaluation: time(self.last_evaluation),
            evaluation_time: duration(self.evaluation_seconds),
            rules: self.rules.into_iter().map(Rule::read).collect::<Result<_, _>>()?,
        })
    }
}

impl Rule {
    fn new(rule: RuleStatus, strategy: i32) -> Self {
        let health = rule.health();
        let common = RecordingRule {
            name: rule.name,
            query: rule.query,
            labels: Some(labels_to_wire(&rule.labels)),
            health: health.to_owned(),
            last_error: rule.failure.or(rule.caveat).unwrap_or_default(),
            evaluation_seconds: rule.evaluation_time.as_secs_f64(),
            last_evaluation: time_to_wire(rule.last_evaluation),
        };
        let Some(alerting) = rule.alerting else {
            return Self {
                recording: Some(common),
                alert: None,
            };
        };
        let instance = |alert: &rules::Alert| AlertInstance {
            labels: Some(labels_to_wire(&alert.labels)),
            annotations: Some(labels_to_wire(&alert.annotations)),
            state: state_to_wire(alert.state),
            active_at: time_to_wire(Some(alert.active_at)),
            value: format!("{:e}", alert.value),
            strategy,
        };
        let state = alerting.alerts.iter().map(|alert| alert.state).max();
        let alert = Alert {
            state: state_to_wire(state.unwrap_or_default()),
            name: common.name,
            query: common.query,
            duration_seconds: alerting.hold.as_secs_f64(),
            labels: common.labels,
            annotations: Some(labels_to_wire(&alerting.annotations)),
            alerts: alerting.alerts.iter().map(instance).collect(),
            health: common.health,
            last_error: common.last_error,
            evaluation_seconds: common.evaluation_seconds,
            last_evaluation: common.last_evaluation,
            keep_firing_seconds: alerting.keep_firing_for.as_secs_f64(),
        };
        Self {
            recording: None,
            alert: Some(alert),
        }
    }

    fn read(self) -> Result<RuleStatus, Status> {
        let (common, alerting) = match (self.recording, self.alert) {
            (Some(common), _) => (common, None),
            (None, Some(alert)) => {
                let common = RecordingRule {
                    name: alert.name,
                    query: alert.query,
                    labels: alert.labels,
                    health: alert.health,
                    last_error: alert.last_error,
                    evaluation_seconds: alert.evaluation_seconds,
                    last_evaluation: alert.last_evaluation,
                };
                let alerting = AlertingStatus {
                    hold: duration(alert.duration_seconds),
                    keep_firing_for: duration(alert.keep_firing_seconds),
                    annotations: labels(alert.annotations)?,
                    alerts: alert
                        .alerts
                        .into_iter()
                        .map(AlertInstance::read)
                        .collect::<Result<_, _>>()?,
                };
                (common, Some(alerting))
            }
            (None, None) => return Err(Status::internal("a rule is neither recording nor alerting")),
        };
        let (failure, caveat) = match common.health.as_str() {
            "err" => (Some(common.last_error), None),
            // Other text may name series, and a caveat is shown to every credential.
            _ => (
                None,
                Some(common.last_error).filter(|text| prometheus_annotation(text.clone()).is_caveat()),
            ),
        };
        Ok(RuleStatus {
            name: common.name,
            query: common.query,
            labels: labels(common.labels)?,
            failure,
            caveat,
            last_evaluation: time(common.last_evaluation),
            evaluation_time: duration(common.evaluation_seconds),
            alerting,
        })
    }
}

impl AlertInstance {
    fn read(self) -> Result<rules::Alert, Status> {
        Ok(rules::Alert {
            labels: labels(self.labels)?,
            annotations: labels(self.annotations)?,
            state: match self.state {
                3 => AlertState::Firing,
                2 => AlertState::Pending,
                _ => AlertState::Inactive,
            },
            active_at: time(self.active_at).unwrap_or(0),
            keep_firing_since: None,
            value: self.value.parse().unwrap_or(f64::NAN),
        })
    }
}

impl From<&[Target]> for TargetDiscovery {
    fn from(targets: &[Target]) -> Self {
        let mut all = Self::default();
        for target in targets {
            let discovered_labels = Some(labels_to_wire(&target.discovered_labels));
            match target.scrape.clone() {
                None => all.dropped.push(DroppedTarget { discovered_labels }),
                Some(scrape) => all.active.push(ActiveTarget {
                    discovered_labels,
                    labels: Some(labels_to_wire(&scrape.labels)),
                    scrape_pool: scrape.pool,
                    scrape_url: scrape.url,
                    global_url: scrape.global_url,
                    last_error: scrape.last_error,
                    last_scrape: time_to_wire(scrape.last_scrape),
                    last_scrape_seconds: scrape.last_duration.as_secs_f64(),
                    health: scrape.is_up.map_or(2, i32::from),
                }),
            }
        }
        all
    }
}

impl TargetDiscovery {
    pub(crate) fn read(self) -> Result<Vec<Target>, Status> {
        let active = self.active.into_iter().map(|target| {
            let scrape = Scrape {
                labels: labels(target.labels)?,
                pool: target.scrape_pool,
                url: target.scrape_url,
                global_url: target.global_url,
                last_error: target.last_error,
                last_scrape: time(target.last_scrape),
                last_duration: duration(target.last_scrape_seconds),
                is_up: (target.health < 2).then_some(target.health == 1),
            };
            Ok(Target {
                discovered_labels: labels(target.discovered_labels)?,
                scrape: Some(scrape),
            })
        });
        let dropped = self.dropped.into_iter().map(|target| {
            Ok(Target {
                discovered_labels: labels(target.discovered_labels)?,
                scrape: None,
            })
        });
        active.chain(dropped).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use prost_reflect::{DescriptorPool, DynamicMessage};

    /// Round-trips a message through its `.proto` schema, and asserts that the schema has all its fields.
    fn described<M: Message + Default>(name: &str, message: &M) -> M {
        let pool = DescriptorPool::decode(crate::protobuf::SCHEMAS).unwrap();
        let descriptor = pool.get_message_by_name(name).unwrap();
        let dynamic = DynamicMessage::decode(descriptor, &*message.encode_to_vec()).unwrap();
        assert_eq!(dynamic.unknown_fields().count(), 0);
        dynamic.transcode_to().unwrap()
    }

    #[test]
    fn groups_and_targets_survive_a_round_trip() {
        let (labels, second) = (Labels::empty().with("a", "b"), Duration::from_secs(1));
        let alert = rules::Alert {
            labels: labels.clone(),
            annotations: labels.clone(),
            state: AlertState::Pending,
            active_at: 1234,
            keep_firing_since: None,
            value: f64::NEG_INFINITY,
        };
        let alerting = RuleStatus {
            name: "Down".into(),
            query: "up == 0".into(),
            labels: labels.clone(),
            failure: Some("timeout".into()),
            caveat: None,
            last_evaluation: Some(5678),
            evaluation_time: second,
            alerting: Some(AlertingStatus {
                hold: 2 * second,
                keep_firing_for: 3 * second,
                annotations: labels.clone(),
                alerts: vec![alert],
            }),
        };
        let group = GroupStatus {
            name: "g".into(),
            interval: second,
            limit: 7,
            rules: vec![RuleStatus::default(), alerting],
            ..GroupStatus::default()
        };
        assert_eq!(
            described("thanos.RuleGroup", &RuleGroup::from(group.clone()))
                .read()
                .unwrap(),
            group
        );

        let scrape = |is_up| Scrape {
            labels: labels.clone(),
            pool: "node".into(),
            url: "http://a".into(),
            global_url: "http://b".into(),
            last_error: "refused".into(),
            last_scrape: Some(9),
            last_duration: second,
            is_up,
        };
        let targets = [
            Some(scrape(None)),
            Some(scrape(Some(false))),
            Some(scrape(Some(true))),
            None,
        ]
        .map(|scrape| Target {
            discovered_labels: labels.clone(),
            scrape,
        });
        let sent = TargetDiscovery::from(&targets[..]);
        assert_eq!(described("thanos.TargetDiscovery", &sent).read().unwrap(), targets);
    }
}
