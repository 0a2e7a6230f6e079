//! `/api/v1/rules`, `/api/v1/alerts` and `/api/v1/alertmanagers`.

use super::{
    answer::{ApiError, ApiResponse, ApiResult},
    json::Json,
    lookup::selectors,
    params::{ApiRequest, atoi},
    time::format_rfc3339,
};
use crate::{
    dedup::{ReadOptions, incomplete, rules::merge_groups},
    service::Querier,
    tenants::TenantSet,
};
use axum::extract::State;
use model::{
    label::{Labels, METRIC_NAME},
    matcher::Matcher,
    rules::{Alert, GroupStatus, RuleStatus},
    select::{Listed, SelectError},
    time::Timestamp,
};
use promql::format::quote;
use std::{sync::Arc, time::Duration};

async fn groups(querier: &Querier, request: &ApiRequest) -> ApiResult<Listed<GroupStatus>> {
    request.list(|tenants| groups_of(querier, request, tenants)).await
}

async fn groups_of(querier: &Querier, request: &ApiRequest, tenants: &TenantSet) -> ApiResult<Listed<GroupStatus>> {
    let read_options = request.list_options(&querier.settings)?;
    let mut all = match querier.status.rules() {
        Some(source) => source.groups(&request.tenant).await?,
        None => Listed::default(),
    };
    keep_permitted(&mut all.items, tenants, &querier.external_labels);
    if let Some(inventory) = querier.status.inventory() {
        for tenant in tenants.listed() {
            let mut remote = inventory.rules(&tenant).await?;
            keep_permitted(&mut remote.items, tenants, &Labels::empty());
            all.items.extend(remote.items);
            all.warnings.extend(remote.warnings);
        }
    }
    all.items = merge_groups(all.items, &read_options.replicas());
    allowed(all, &read_options)
}

/// Keeps only the alerts that match the caller's selector once they have the labels `external`, and their rules.
fn keep_permitted(groups: &mut Vec<GroupStatus>, tenants: &TenantSet, external: &Labels) {
    let Some(selector) = tenants.selector() else { return };
    let is_permitted = |alert: &Alert| {
        let labels = alert.labels.overridden_by(external);
        let holds = |matcher: &Matcher| match &*matcher.name {
            // An alert can show the value of any metric, so a selector that only excludes some does not permit it.
            METRIC_NAME => matcher.matches("ALERTS") && !matcher.matches_empty(),
            name => matcher.matches(labels.get(name).unwrap_or_default()),
        };
        selector
            .alternatives()
            .iter()
            .any(|matchers| matchers.iter().all(holds))
    };
    groups.retain_mut(|group| {
        group.rules.retain_mut(|rule| {
            let Some(alerting) = &mut rule.alerting else {
                return false;
            };
            alerting.alerts.retain(is_permitted);
            if let Some(error) = &mut rule.failure {
                "the error may name other series, so it needs a credential without a selector".clone_into(error);
            }
            !alerting.alerts.is_empty()
        });
        !group.rules.is_empty()
    });
}

/// Fails if the list is incomplete and the request wants no partial response.
pub(super) fn allowed<T>(list: Listed<T>, read_options: &ReadOptions) -> ApiResult<Listed<T>> {
    match list.warnings.first() {
        Some(warning) if !read_options.partial => Err(SelectError::Unavailable(incomplete(warning.clone())).into()),
        _ => Ok(list),
    }
}

/// Returns the pagination token that identifies `group` as the start of a page.
fn token(group: &GroupStatus) -> String {
    format!(
        "{:016x}",
        Labels::empty()
            .with("file", &group.file)
            .with("name", &group.name)
            .stable_hash()
    )
}

pub(super) async fn rules(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let selectors = selectors(&querier, &request).await?;
    let alerting = match request.first("type").to_ascii_lowercase().as_str() {
        "" => None,
        "alert" => Some(true),
        "record" => Some(false),
        other => {
            return Err(ApiError::parameter(
                "type",
                format!("not supported value {}", quote(other)),
            ));
        }
    };
    let exclude_alerts = request.flag("exclude_alerts", false).map_err(|_| {
        let text = quote(request.first("exclude_alerts"));
        let reason = format!("error converting exclude_alerts: strconv.ParseBool: parsing {text}: invalid syntax");
        ApiError::parameter("exclude_alerts", reason)
    })?;
    let (limit, start) = page(&request)?;
    let Listed {
        items: mut groups,
        warnings,
    } = groups(&querier, &request).await?;
    if !start.is_empty() {
        let invalid = || {
            ApiError::parameter(
                "group_next_token",
                format!("invalid group_next_token '{start}'. were rule groups changed?"),
            )
        };
        groups.drain(
            ..groups
                .iter()
                .position(|group| token(group) == start)
                .ok_or_else(invalid)?,
        );
    }
    let is_named = |parameter, name: &str| {
        request.all(parameter).next().is_none() || request.all(parameter).any(|wanted| wanted == name)
    };
    let is_wanted = |rule: &RuleStatus| {
        // Treat label values that are templates as empty.
        let value = |name: &str| {
            rule.labels
                .get(name)
                .filter(|value| !value.contains("{{"))
                .unwrap_or_default()
        };
        let matches = |matchers: &Vec<Matcher>| matchers.iter().all(|matcher| matcher.matches(value(&matcher.name)));
        let is_selected = selectors.is_empty() || selectors.iter().any(matches);
        is_selected
            && is_named("rule_name[]", &rule.name)
            && alerting.is_none_or(|alerting| alerting == rule.alerting.is_some())
    };
    groups.retain_mut(|group| {
        group.rules.retain(is_wanted);
        !group.rules.is_empty() && is_named("rule_group[]", &group.name) && is_named("file[]", &group.file)
    });
    let mut response = ApiResponse::new().warned(warnings);
    let json = response.json.raw("{\"groups\":[");
    for group in groups.iter().take(limit) {
        json.comma()
            .raw("{")
            .text_member("name", &group.name)
            .text_member("file", &group.file)
            .key("rules")
            .raw("[");
        group
            .rules
            .iter()
            .for_each(|rule| write_rule(json, rule, exclude_alerts));
        seconds(json.raw("]"), "interval", group.interval).int_member("limit", group.limit as i64);
        evaluation(json, group.evaluation_time, group.last_evaluation).raw("}");
    }
    json.raw("]");
    if let Some(next) = groups.get(limit) {
        json.text_member("groupNextToken", &token(next));
    }
    json.raw("}");
    Ok(response)
}

/// Parses the pagination parameters. Returns the maximum number of groups, and the token of the first group to return.
fn page(request: &ApiRequest) -> ApiResult<(usize, &str)> {
    let (limit, token) = (request.first("group_limit"), request.first("group_next_token"));
    let (parameter, reason) = match (limit, atoi(limit)) {
        ("", _) if token.is_empty() => return Ok((usize::MAX, token)),
        ("", _) => (
            "group_next_token",
            "group_limit needs to be present in order to paginate over the groups".to_owned(),
        ),
        (_, Ok(limit @ 1..)) => return Ok((limit as usize, token)),
        (_, Ok(_)) => ("group_limit", "group_limit needs to be greater than 0".to_owned()),
        (text, Err(_)) => (
            "group_limit",
            format!(
                "group_limit needs to be a valid number: strconv.ParseInt: parsing {}: invalid syntax",
                quote(text)
            ),
        ),
    };
    Err(ApiError::parameter(parameter, reason))
}

pub(super) fn seconds<'a>(json: &'a mut Json, key: &str, duration: Duration) -> &'a mut Json {
    json.key(key).raw(&duration.as_secs_f64().to_string())
}

fn evaluation(json: &mut Json, time: Duration, last: Option<Timestamp>) -> &mut Json {
    seconds(json, "evaluationTime", time).text_member("lastEvaluation", &time_or_never(last))
}

pub(super) fn time_or_never(at: Option<Timestamp>) -> String {
    at.map_or_else(|| "0001-01-01T00:00:00Z".to_owned(), format_rfc3339)
}

fn write_rule(json: &mut Json, rule: &RuleStatus, exclude_alerts: bool) {
    json.comma()
        .raw("{")
        .text_member("name", &rule.name)
        .text_member("query", &rule.query)
        .key("labels")
        .labels(&rule.labels);
    if let Some(alerting) = &rule.alerting {
        let state = alerting
            .alerts
            .iter()
            .map(|alert| alert.state)
            .max()
            .unwrap_or_default();
        json.text_member("state", rule.last_evaluation.map_or("unknown", |_| state.as_str()));
        seconds(
            seconds(json, "duration", alerting.hold),
            "keepFiringFor",
            alerting.keep_firing_for,
        );
        json.key("annotations")
            .labels(&alerting.annotations)
            .key("alerts")
            .raw("[");
        alerting
            .alerts
            .iter()
            .filter(|_| !exclude_alerts)
            .for_each(|alert| write_alert(json, alert));
        json.raw("]");
    }
    json.text_member("health", rule.health());
    if let Some(error) = rule.last_error() {
        json.text_member("lastError", error);
    }
    let kind = if rule.alerting.is_some() {
        "alerting"
    } else {
        "recording"
    };
    evaluation(json, rule.evaluation_time, rule.last_evaluation)
        .text_member("type", kind)
        .raw("}");
}

fn write_alert(json: &mut Json, alert: &Alert) {
    json.comma()
        .raw("{")
        .key("labels")
        .labels(&alert.labels)
        .key("annotations")
        .labels(&alert.annotations);
    json.text_member("state", alert.state.as_str())
        .text_member("activeAt", &format_rfc3339(alert.active_at));
    if let Some(since) = alert.keep_firing_since {
        json.text_member("keepFiringSince", &format_rfc3339(since));
    }
    json.key("value").value(alert.value).raw("}");
}

pub(super) async fn alerts(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let Listed { items, warnings } = groups(&querier, &request).await?;
    let mut response = ApiResponse::new().warned(warnings);
    let json = response.json.raw("{\"alerts\":[");
    let rules = items
        .iter()
        .flat_map(|group| &group.rules)
        .filter_map(|rule| rule.alerting.as_ref());
    rules
        .flat_map(|rule| &rule.alerts)
        .for_each(|alert| write_alert(json, alert));
    json.raw("]}");
    Ok(response)
}

pub(super) async fn alertmanagers(State(querier): State<Arc<Querier>>) -> ApiResponse {
    let mut response = ApiResponse::new();
    let json = response.json.raw("{\"activeAlertmanagers\":[");
    for url in querier
        .status
        .rules()
        .map(|source| source.alertmanagers())
        .unwrap_or_default()
    {
        json.comma().raw("{").text_member("url", &url).raw("}");
    }
    json.raw("],\"droppedAlertmanagers\":[]}");
    response
}
