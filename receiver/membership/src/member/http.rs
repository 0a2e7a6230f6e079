//! The ring API: its state as JSON and as text, and administrative changes.

mod body;

use super::{Membership, buckets::bucket::Shared, records::disks::Versions};
use crate::checked_limits::{CheckedLimits, shared::DEFAULT};
use axum::{
    Extension, Json, Router,
    extract::{Path, Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
    routing::{get, post},
};
use body::json_body;
use cluster::{
    document::{Command, Document, Newcomer},
    group::{Group, ProposeError},
    limits::Limits,
    member::{self, Member, MemberId},
};
use config::Node;
use model::time::{TimeRange, Timestamp};
use receiver::api::http::BoundTenant;
use receiver::ring::{Placement, series_hash::GROUPING_STEPS};
use serde::Deserialize;
use serde_json::{Value, json};
use std::{collections::HashMap, fmt::Write, sync::Arc};

/// Returns the routes of the ring page and the ring API.
pub fn routes(membership: Arc<Membership>) -> Router {
    Router::new()
        .route("/ring", get(page))
        .route("/api/v1/cluster/ring", get(show))
        .route("/api/v1/cluster/ring/{change}", post(change))
        .with_state(membership)
}

/// The body of a ring change request. Only JSON is accepted, so a web page cannot forge one through a browser (CSRF).
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
struct ChangeRequest {
    /// A member's id or address.
    member: Option<String>,
    force: bool,
    weight: Option<u32>,
    replication_factor: Option<u32>,
    tenant: Option<String>,
    limits: Option<Limits>,
    /// The `until` of an earlier response to a request for a repair.
    until: Option<Versions>,
}

async fn show(State(membership): State<Arc<Membership>>, bound: Option<Extension<BoundTenant>>) -> Json<Value> {
    let mut shown = shown(&membership).await;
    // If credentials bind the caller to one tenant, omit the per-tenant limits, which would reveal other tenants.
    if let (Some(_), Some(fields)) = (bound, shown.as_object_mut()) {
        fields.remove("tenants");
    }
    Json(shown)
}

/// Returns the status of the ring as `/api/v1/cluster/ring` shows it.
pub async fn shown(membership: &Membership) -> Value {
    let mut shown = shown_members(membership).await;
    shown["incomplete"] = membership.gap(TimeRange::ALL).is_some().into();
    shown["under_replicated"] = membership.under_replicated(None).into();
    let unready = membership
        .unready_reason()
        .map(|reason| format!("this node is not ready: {reason}"));
    shown["warnings"] = unready.into_iter().chain(membership.bucket_warnings()).collect();
    let disks = membership.gossip.disks.read();
    let missing = disks.missing().filter(|(disk, _)| !disk.accepted).map(|(disk, span)| {
        let from = (span.min > Timestamp::MIN).then_some(span.min);
        json!({"address": disk.address, "from_ms": from, "until_ms": span.max})
    });
    shown["missing_disks"] = missing.collect();
    shown
}

async fn shown_members(membership: &Membership) -> Value {
    let up: HashMap<String, bool> = membership.replicator.peers().into_iter().collect();
    let own = membership.listed_address();
    let reachable = |address: &str| up.get(address).copied().unwrap_or(address == own);
    let (Some(group), Some(document)) = (&membership.group, membership.document()) else {
        return shown_placement(membership, reachable);
    };
    let status = group.status();
    let mut shown = serde_json::to_value(&*document).unwrap_or_default();
    if let Some(limits) = membership.shared_limits() {
        limits.add_to(&mut shown);
    }
    if let Some(fields) = shown
        .as_object_mut()
        .filter(|_| membership.is_under_replication_repaired(&document))
    {
        fields.remove("thin");
    }
    if let Some(members) = shown["members"].as_array_mut() {
        for (shown, member) in members.iter_mut().zip(&document.members) {
            // The address of a member that is gone may belong to its replacement.
            let has_address = member.state != member::State::Gone || member.id == status.id;
            shown["reachable"] = (has_address && reachable(&member.address)).into();
            shown["voter"] = status.voters.contains(&member.id).into();
            if let (member::State::Leaving, true) = (member.state, reachable(&member.address))
                && let Shared::No(reason) | Shared::Unknown(reason) = membership.bucket.is_shared_of(member).await
            {
                shown["stays"] = reason.into();
            }
        }
    }
    if let Some((table, step)) = membership
        .replicator
        .placement()
        .as_deref()
        .and_then(Placement::group_table)
    {
        let members = shown["members"].as_array_mut().into_iter().flatten();
        for (shown, member) in members.zip(&document.members) {
            let own = (1..)
                .zip(table.groups())
                .filter(|(_, (ids, _))| ids.contains(&member.id));
            shown["groups"] = own.map(|(number, _): (u32, _)| number).collect();
        }
        shown["group_shares"] = table.groups().map(|(_, share)| share).collect();
        shown["groups_changeover"] = (f64::from(step) / f64::from(GROUPING_STEPS)).into();
    }
    shown["source"] = "consensus".into();
    shown["this"] = status.id.get().into();
    shown["leader"] = status.leader.map(MemberId::get).into();
    shown["term"] = status.term.into();
    if let Some(reason) = status.stopped {
        shown["stopped"] = reason.into();
    }
    shown
}

fn shown_placement(membership: &Membership, reachable: impl Fn(&str) -> bool) -> Value {
    let placement = membership.replicator.placement();
    let nodes = placement.iter().flat_map(|placement| placement.nodes());
    let members: Vec<Value> = nodes
        .map(|node| {
            json!({
                "id": node.address, "address": node.address, "zone": node.zone, "state": "ACTIVE",
                "reachable": reachable(&node.address),
            })
        })
        .collect();
    json!({
        "epoch": 0,
        "replication_factor": placement.as_ref().map_or(1, |placement| placement.replication_factor()),
        "members": members,
        "source": if membership.from_file { "file" } else { "alone" },
        "this": membership.address,
    })
}

async fn page(State(membership): State<Arc<Membership>>) -> String {
    text(&shown(&membership).await)
}

/// Formats the ring's JSON status as a text table, for the ring page and the CLI.
pub fn text(shown: &Value) -> String {
    let plain = |value: &Value| match value {
        Value::String(text) => text.clone(),
        Value::Null => "-".to_owned(),
        other => other.to_string(),
    };
    let is_joining = shown["source"] == "consensus" && shown["epoch"] == 0;
    let mut text = format!(
        "epoch {}   copies {}   leader {}   source {}\n\n",
        plain(&shown["epoch"]),
        plain(if is_joining {
            &Value::Null
        } else {
            &shown["replication_factor"]
        }),
        plain(&shown["leader"]),
        plain(&shown["source"])
    );
    let mut rows = vec![["MEMBER", "ADDRESS", "ZONE", "STATE", "WEIGHT", "VOTES", "REACHABLE"].map(str::to_owned)];
    for member in shown["members"].as_array().into_iter().flatten() {
        let this = if member["id"] == shown["this"] { " (this)" } else { "" };
        rows.push([
            format!("{}{this}", plain(&member["id"])),
            plain(&member["address"]),
            plain(&member["zone"]),
            plain(&member["state"]),
            plain(&member["weight"]),
            plain(&member["voter"]),
            plain(&member["reachable"]),
        ]);
    }
    if let (Some(until), Some(spare)) = (shown["thin"]["until_ms"].as_i64(), shown["thin"]["spare"].as_u64()) {
        let until =
            jiff::Timestamp::from_millisecond(until).map_or_else(|_| until.to_string(), |until| until.to_string());
        let _ = writeln!(
            text,
            "data before {until} is under-replicated: queries may be incomplete while {} or more members are down\n",
            spare + 1
        );
    }
    for member in shown["members"].as_array().into_iter().flatten() {
        if let Some(reason) = member["stays"].as_str() {
            let _ = writeln!(text, "member {} cannot leave yet: {reason}\n", plain(&member["id"]));
        }
    }
    for warning in shown["warnings"]
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(Value::as_str)
    {
        let _ = writeln!(text, "warning: {warning}\n");
    }
    text += &replica_groups(shown);
    text += &missing_disks(shown);
    let widths: [usize; 7] = std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    for row in rows {
        for (cell, width) in row.iter().zip(widths) {
            // Writing to a string cannot fail.
            let _ = write!(text, "{cell:<width$}  ");
        }
        text.truncate(text.trim_end().len());
        text.push('\n');
    }
    text
}

/// Formats the status page's paragraph about replica groups, if there are several.
fn replica_groups(shown: &Value) -> String {
    let Some(shares) = shown["group_shares"].as_array().filter(|shares| shares.len() > 1) else {
        return String::new();
    };
    let (percent, mut text) = (|part: &Value| 100.0 * part.as_f64().unwrap_or(0.0), String::new());
    for (number, share) in (1..).zip(shares) {
        let is_member = |member: &&Value| {
            member["groups"]
                .as_array()
                .is_some_and(|own| own.contains(&json!(number)))
        };
        let members = shown["members"].as_array().into_iter().flatten().filter(is_member);
        let ids = Vec::from_iter(members.map(|member| member["id"].to_string())).join(" ");
        let _ = writeln!(
            text,
            "replica group {number} ({:.1}% of the series): {ids}",
            percent(share)
        );
    }
    let moved = percent(&shown["groups_changeover"]);
    if moved < 100.0 {
        let _ = writeln!(text, "{moved:.0}% of the series have moved to their groups");
    }
    text + "\n"
}

/// Formats the status page's paragraphs about missing disks, under-replication and possible data loss.
fn missing_disks(shown: &Value) -> String {
    let time = |value: &Value| {
        let time = value.as_i64().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
        time.map_or_else(|| "the beginning".to_owned(), |time| time.to_string())
    };
    let mut text = String::new();
    for disk in shown["missing_disks"].as_array().into_iter().flatten() {
        let (address, from, until) = (&disk["address"], time(&disk["from_ms"]), time(&disk["until_ms"]));
        let _ = writeln!(
            text,
            "a disk of {address} is missing, with its copies of samples from {from} to {until}\n"
        );
    }
    let reasons = shown["under_replicated"].as_array().into_iter().flatten();
    for reason in reasons.filter_map(Value::as_str) {
        let _ = writeln!(text, "under-replicated: {reason}\n");
    }
    if shown["incomplete"] == true {
        text += "acknowledged samples may be lost, and responses warn about it: start the nodes on those disks again, \
                 or run `narthex tools ring accept-loss`\n\n";
    }
    text
}

async fn accept_loss(membership: &Membership) -> Response {
    match membership.accept_losses().await {
        Ok(()) => Json(json!({"status": "success", "data": shown(membership).await})).into_response(),
        Err(error) => refused(StatusCode::SERVICE_UNAVAILABLE, &format!("{error:#}")),
    }
}

/// Requests a repair and responds with the ring's status. Its `under_replicated` list is empty only if every member has
/// confirmed full replication.
async fn repair(membership: &Membership, until: Option<Versions>) -> Response {
    if membership.is_placed() && membership.is_out() {
        return refused(
            StatusCode::CONFLICT,
            "this node is not a member of the ring: ask one that is",
        );
    }
    match membership.request_repair(until).await {
        Ok((reasons, until)) => {
            let mut shown = shown(membership).await;
            shown["under_replicated"] = reasons.into();
            shown["until"] = json!(until);
            Json(json!({"status": "success", "data": shown})).into_response()
        }
        Err(error) => refused(StatusCode::SERVICE_UNAVAILABLE, &format!("{error:#}")),
    }
}

async fn change(State(membership): State<Arc<Membership>>, Path(change): Path<String>, request: Request) -> Response {
    let body = match json_body(request).await {
        Ok(body) => body,
        Err((status, text)) => return refused(status, &text),
    };
    let params: ChangeRequest = match body.decode() {
        Ok(params) => params,
        Err(error) => return refused(StatusCode::UNPROCESSABLE_ENTITY, &error.to_string()),
    };
    if change == "accept-loss" {
        return accept_loss(&membership).await;
    }
    if change == "repair" && membership.has_ring() {
        return repair(&membership, params.until).await;
    }
    let (Some(group), Some(current)) = (&membership.group, &membership.current) else {
        return refused(StatusCode::CONFLICT, membership.no_group_reason());
    };
    let section = (change == "limits").then(|| {
        let spec = params.limits.as_ref().map(Limits::for_section);
        (
            params.tenant.as_deref().unwrap_or(DEFAULT).to_owned(),
            spec.unwrap_or_default(),
        )
    });
    let mut command = match command(&change, params, &current.document(), membership.env.clock.now()) {
        Ok(command) => command,
        Err(text) => return refused(StatusCode::BAD_REQUEST, &text),
    };
    if let Command::Join { member } = &mut command
        && member.id == group.id()
    {
        // Rejoin under the current address, which may have changed since this node was removed.
        member.address.clone_from(&membership.address);
    }
    if let Err(reason) = check_no_data_loss(&membership, group, &command).await {
        return refused(StatusCode::CONFLICT, &reason);
    }
    let mut edit = None;
    if let Some((key, spec)) = &section {
        if let Err(error) = CheckedLimits::new(spec.clone()) {
            return refused(StatusCode::UNPROCESSABLE_ENTITY, &format!("limits: {error:#}"));
        }
        match membership.prepare_limits(current, key, spec).await {
            Ok(prepared) => edit = prepared,
            Err(error) => return refused(StatusCode::CONFLICT, &format!("{error:#}")),
        }
    }
    let choice = matches!(command, Command::SetReplicationFactor { .. }).then(|| membership.choice_of_factor());
    match group
        .propose_with(Some(command), edit.clone().into_iter().chain(choice).collect())
        .await
    {
        Ok(epoch) => {
            let mut warnings = unused_keys(&change, &body);
            if let Some((key, spec)) = &section {
                match membership.finish_limits(current, (key, spec), edit).await {
                    Ok(silent) => warnings.extend(silent.iter().map(|address| not_stored(address))),
                    Err(error) => return refused(StatusCode::SERVICE_UNAVAILABLE, &format!("{error:#}")),
                }
            }
            // Wait so that the response reflects the change. It is committed even if the wait times out.
            membership
                .wait_for_placement(epoch, std::time::Duration::from_secs(5))
                .await;
            let mut response = json!({"status": "success", "data": shown(&membership).await});
            if !warnings.is_empty() {
                response["warnings"] = warnings.into();
            }
            Json(response).into_response()
        }
        Err(error @ ProposeError::Refused(_)) => refused(StatusCode::CONFLICT, &error.to_string()),
        Err(error @ ProposeError::NotAgreed { .. }) => refused(StatusCode::SERVICE_UNAVAILABLE, &error.to_string()),
    }
}

fn not_stored(address: &str) -> String {
    format!(
        "member {address} did not store the query and selector limits; it applies them once it is reachable and runs \
         a version that knows them"
    )
}

/// Returns a warning for each key in the request body that this kind of change does not use.
fn unused_keys(change: &str, body: &Node) -> Vec<String> {
    let used: &[&str] = match change {
        "remove" => &["member", "force"],
        "weight" => &["member", "weight"],
        "replication-factor" => &["replication_factor"],
        "limits" => &["tenant", "limits"],
        _ => &["member"],
    };
    let keys = body
        .entries()
        .unwrap_or_default()
        .iter()
        .filter_map(|(key, _)| key.text().ok());
    keys.filter(|key| !used.contains(key))
        .map(|key| format!("{key} has no effect on {change}"))
        .collect()
}

/// Fails if the change is known to make samples unavailable and the operator can avoid that, as when draining a member
/// whose bucket no other member reads.
async fn check_no_data_loss(membership: &Membership, group: &Group, command: &Command) -> Result<(), String> {
    let document = membership.document().unwrap_or_default();
    match command {
        Command::Join { member } if !group.is_reachable(member.id).await => {
            return Err(format!(
                "member {} does not respond at {}: start it first, and if it has moved, send this request to the member itself",
                member.id, member.address
            ));
        }
        Command::Drain { id } => {
            let member = document
                .member(*id)
                .filter(|member| member.state == member::State::Active);
            if let Some(member) = member
                && let Shared::No(reason) = membership.bucket.is_shared_of(member).await
            {
                return Err(reason);
            }
        }
        Command::Remove { id, force: false, .. } => {
            let member = document
                .member(*id)
                .filter(|member| member.state != member::State::Gone);
            if let Some(Member { state, address, .. }) = member
                && group.is_reachable(*id).await
            {
                return Err(format!(
                    "member {id} is {state} and responds at {address}: use `narthex tools ring drain {id}`, which \
                     uploads its data and then removes it; --force removes it now and loses the samples that only \
                     it holds"
                ));
            }
        }
        _ => {}
    }
    Ok(())
}

/// Returns the command that adds a GONE member to the ring again, or `None` unless `named` is the id or the last
/// address of a GONE member.
fn rejoin(document: &Document, named: &str) -> Option<Command> {
    let at_address = document.members.iter().filter(|member| member.address == named);
    let member = document
        .find(named)
        .or_else(|| at_address.max_by_key(|member| member.since_epoch))?;
    (member.state == member::State::Gone).then(|| Command::Join {
        member: Newcomer {
            id: member.id,
            address: member.address.clone(),
            zone: member.zone.clone(),
            weight: member.weight,
            newest_ms: None,
        },
    })
}

fn command(change: &str, params: ChangeRequest, document: &Document, now_ms: Timestamp) -> Result<Command, String> {
    let id = || {
        let named = params
            .member
            .as_deref()
            .ok_or("member is required: give its id or address")?;
        let member = document.find(named);
        Ok::<_, String>(member.ok_or_else(|| format!("no member {named:?} in the ring"))?.id)
    };
    Ok(match change {
        "join" | "activate" => match params.member.as_deref().and_then(|named| rejoin(document, named)) {
            Some(command) => command,
            None => Command::Activate { id: id()? },
        },
        "drain" => Command::Drain { id: id()? },
        "remove" => Command::Remove {
            id: id()?,
            force: params.force,
            lost_ms: Some(now_ms),
        },
        "weight" => Command::SetWeight {
            id: id()?,
            weight: params.weight.ok_or("weight is required")?,
        },
        "replication-factor" => Command::SetReplicationFactor {
            replication_factor: params.replication_factor.ok_or("replication_factor is required")?,
            at_ms: now_ms,
        },
        "limits" => match (
            params.tenant,
            params.limits.as_ref().map(Limits::for_document).map(Box::new),
        ) {
            (Some(tenant), limits) => Command::SetTenant {
                tenant,
                limits: limits.unwrap_or_default(),
            },
            (None, Some(limits)) => Command::SetLimits { limits },
            (None, None) => return Err("limits is required".to_owned()),
        },
        other => {
            return Err(format!(
                "unknown ring change {other:?}: use join, drain, remove, weight, replication-factor, limits, \
                 repair or accept-loss"
            ));
        }
    })
}

fn refused(status: StatusCode, text: &str) -> Response {
    let kind = match status {
        StatusCode::SERVICE_UNAVAILABLE => "unavailable",
        _ => "bad_data",
    };
    (
        status,
        Json(json!({"status": "error", "errorType": kind, "error": text})),
    )
        .into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_requests_map_to_commands_or_report_missing_fields() {
        let json = r#"{"epoch":7,"replication_factor":1,"members":[{"id":5,"address":"a:1","state":"ACTIVE"}]}"#;
        let document = Document::from_json(json.as_bytes()).unwrap();
        let params = |member: &str| ChangeRequest {
            member: Some(member.to_owned()),
            ..ChangeRequest::default()
        };
        let five = MemberId::new(5).unwrap();
        assert_eq!(
            command("drain", params("a:1"), &document, 5),
            Ok(Command::Drain { id: five })
        );
        assert_eq!(
            command("join", params("5"), &document, 5),
            Ok(Command::Activate { id: five })
        );
        assert!(
            command("drain", ChangeRequest::default(), &document, 5)
                .unwrap_err()
                .contains("member is required")
        );
        assert!(
            command("weight", params("5"), &document, 5)
                .unwrap_err()
                .contains("weight")
        );
        assert!(
            command("drain", params("b:1"), &document, 5)
                .unwrap_err()
                .contains("b:1")
        );
        assert!(
            command("burn", params("5"), &document, 5)
                .unwrap_err()
                .contains("unknown ring change")
        );
    }

    #[test]
    fn status_table_marks_the_local_node() {
        let shown = json!({"epoch": 3, "replication_factor": 2, "leader": 5, "source": "consensus", "this": 5, "members": [
            {"id": 5, "address": "a:1", "zone": "z", "state": "ACTIVE", "weight": 100, "voter": true, "reachable": true},
        ]});
        let text = text(&shown);
        assert!(text.starts_with("epoch 3   copies 2   leader 5"), "{text}");
        assert!(text.contains("5 (this)  a:1") && text.contains("ACTIVE"), "{text}");
    }
}
