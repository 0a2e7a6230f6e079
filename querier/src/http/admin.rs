//! Deleting series, freeing their space, making snapshots: off unless the operator has switched it on.

mod dry_run;

use super::{
    answer::{Answer, ApiError, ErrorKind},
    catalogue,
    lookup::selectors,
    params::Asked,
};
use crate::{dedup::Reading, service::Querier};
use ::http::{HeaderValue, StatusCode, header};
use axum::{
    extract::State,
    response::{IntoResponse, Response},
};
use dry_run::Affected;
use model::{
    admin::{Administer, Cancellation},
    matcher::Matcher,
    time::TimeRange,
};
use promql::format::quote;
use std::sync::Arc;

/// The response header with the id of a deletion.
const ID_HEADER: &str = "x-narthex-deletion-id";

pub(super) async fn delete_series(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Response, ApiError> {
    let admin = enabled(&querier)?;
    if asked.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    refuse_unread(&asked, "/api/v1/admin/tsdb/delete_series")?;
    let (is_dry_run, purge) = (switch(&asked, "dry_run")?, switch(&asked, "purge")?);
    let range = asked.range()?;
    if range.is_empty() {
        return Err(ApiError::parameter("end", "it must not be before start"));
    }
    let selectors = selectors(&querier, &asked).await?;
    if is_dry_run {
        return Ok(count(&querier, &asked, selectors, range).await?.into_response());
    }
    let tenant = asked.tenant.as_str();
    tracing::info!(tenant, ?selectors, ?range, purge, "deleting series");
    let receipt = admin.delete(&asked.tenant, selectors, range, purge).await?;
    let (deletion, series) = (receipt.id.as_deref(), receipt.deleted.series);
    tracing::info!(tenant, deletion, series, "deleted series");
    let mut response = empty_unless_warned(receipt.deleted.unreached);
    if let Some(id) = deletion.and_then(|id| HeaderValue::from_str(id).ok()) {
        response.headers_mut().insert(ID_HEADER, id);
    }
    Ok(response)
}

/// Prometheus has nothing that a deletion cannot reach. Clients take any 2xx, and read warnings when there is a body.
fn empty_unless_warned(warnings: Vec<String>) -> Response {
    if warnings.is_empty() {
        return StatusCode::NO_CONTENT.into_response();
    }
    let mut answer = Answer::new().warned(warnings);
    answer.json.raw("{}");
    answer.into_response()
}

/// Refuses what would otherwise be ignored, such as a mistyped `dry_run`.
fn refuse_unread(asked: &Asked, path: &str) -> Result<(), ApiError> {
    let call = catalogue::call(path);
    let mut names = asked.pairs().iter().map(|(name, _)| name.as_str());
    if let Some(name) = names.find(|name| !call.names(name)) {
        let known = Vec::from_iter(call.parameters.iter().map(|parameter| parameter.name)).join(", ");
        return Err(ApiError::bad_data(format!(
            "unknown parameter {}; the parameters are {known}",
            quote(name)
        )));
    }
    let text = |name| asked.headers.get(name).and_then(|value| value.to_str().ok());
    let has_body = text(header::CONTENT_LENGTH).is_some_and(|length| length != "0")
        || asked.headers.contains_key(header::TRANSFER_ENCODING);
    let media_type = text(header::CONTENT_TYPE).unwrap_or("").trim().to_ascii_lowercase();
    let forms = ["application/x-www-form-urlencoded", "multipart/form-data"];
    match has_body && !forms.iter().any(|form| media_type.starts_with(form)) {
        true => Err(ApiError::bad_data(format!("the request body must be {}", forms[0]))),
        false => Ok(()),
    }
}

/// A flag that is off by default, and that must not be empty or ambiguous.
fn switch(asked: &Asked, name: &str) -> Result<bool, ApiError> {
    let first = asked.first(name);
    match asked.all(name).any(|value| value.is_empty() || value != first) {
        true => Err(ApiError::parameter(name, "it must have one value, true or false")),
        false => asked.flag(name, false),
    }
}

/// Reads series as they are stored: HA replicas apart, and with a warning where a source fails.
fn as_stored(querier: &Querier) -> Reading {
    Reading {
        partial: true,
        replica_labels: Arc::default(),
        dedup: querier.settings.dedup,
    }
}

async fn count(
    querier: &Querier,
    asked: &Asked,
    selectors: Vec<Vec<Matcher>>,
    range: TimeRange,
) -> Result<Answer, ApiError> {
    let select = querier.select_finest(&asked.tenant, &as_stored(querier));
    let account = querier.evaluator.account(&asked.tenant);
    let counting = async move { Affected::count(&*select, selectors, range, account).await };
    let affected = querier.lookup(&asked.tenant, counting).await??;
    let mut answer = Answer::new().warned(affected.warnings);
    let json = answer.json.raw("{").int_member("series", affected.series as i64);
    json.int_member("samples", affected.samples as i64);
    json.int_member("downsampledWindows", affected.windows as i64);
    if let Some(range) = affected.range {
        json.key("start").timestamp(range.min).key("end").timestamp(range.max);
    }
    json.raw("}");
    Ok(answer)
}

pub(super) async fn cancel_deletion(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Response, ApiError> {
    let admin = enabled(&querier)?;
    refuse_unread(&asked, "/api/v1/admin/tsdb/cancel_deletion")?;
    let id = asked.first("id");
    if id.is_empty() || asked.all("id").count() > 1 {
        return Err(ApiError::parameter("id", "the id of one deletion is required"));
    }
    let current = querier.select_of(&asked.tenant, &as_stored(&querier), &asked.limits);
    match admin.cancel_deletion(&asked.tenant, id, current).await? {
        Cancellation::Done(warnings) => {
            tracing::info!(tenant = asked.tenant.as_str(), deletion = id, "cancelled a deletion");
            Ok(empty_unless_warned(warnings))
        }
        Cancellation::Refused(reason) => Err(ApiError::new(ErrorKind::Execution, reason)),
        _ => Err(ApiError::parameter(
            "id",
            format!("the tenant has no deletion {}", quote(id)),
        )),
    }
}

pub(super) async fn deletions(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Answer, ApiError> {
    let reports = enabled(&querier)?.deletion_reports(&asked.tenant).await?;
    let mut answer = Answer::new();
    let json = answer.json.raw("[");
    for report in reports {
        let request = &report.status;
        json.comma().raw("{").text_member("id", &request.id);
        json.key("created").timestamp(request.created);
        json.key("selectors").strings(&request.selectors);
        json.key("start").timestamp(request.range.min);
        json.key("end").timestamp(request.range.max);
        let state = match report.is_cancelled {
            true => "cancelled",
            false if request.pending_blocks > 0 || report.cancellable_until.is_some() => "pending",
            false => "applied",
        };
        json.text_member("state", state);
        if let Some(until) = report.cancellable_until {
            json.key("cancellableUntil").timestamp(until);
        }
        json.key("purge").raw(if report.is_purge { "true" } else { "false" });
        json.int_member("pendingBlocks", request.pending_blocks as i64).raw("}");
    }
    json.raw("]");
    Ok(answer)
}

pub(super) async fn clean_tombstones(
    State(querier): State<Arc<Querier>>,
    asked: Asked,
) -> Result<StatusCode, ApiError> {
    enabled(&querier)?.clean_tombstones(&asked.tenant).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn snapshot(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Answer, ApiError> {
    let admin = enabled(&querier)?;
    let skip_head = asked.flag("skip_head", false).map_err(|_| {
        let text = quote(asked.first("skip_head"));
        let reason = format!("unable to parse boolean: strconv.ParseBool: parsing {text}: invalid syntax");
        ApiError::parameter("skip_head", reason)
    })?;
    let name = admin.snapshot(&asked.tenant, skip_head).await?;
    let mut answer = Answer::new();
    answer.json.raw("{").text_member("name", &name).raw("}");
    Ok(answer)
}

fn enabled(querier: &Querier) -> Result<Arc<dyn Administer>, ApiError> {
    querier
        .status
        .admin()
        .ok_or_else(|| ApiError::new(ErrorKind::Disabled, "admin APIs disabled"))
}
