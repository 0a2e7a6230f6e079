//! The admin API: deleting series, reclaiming their space and making snapshots. Disabled by default.

mod dry_run;
mod families;

use super::{
    answer::{ApiError, ApiResponse, ApiResult, ErrorType},
    catalogue,
    lookup::selectors,
    params::{ApiRequest, FORM_BYTES_MAX, receive},
};
use crate::{dedup::ReadOptions, service::Querier, tenants::TenantSet};
use ::http::{HeaderValue, StatusCode, header};
use axum::{
    extract::{Request, State},
    response::{IntoResponse, Response},
};
use dry_run::Affected;
use model::{
    admin::{Administer, Cancellation, DeletionReport, Rest},
    matcher::Matcher,
    metadata::Families,
    time::TimeRange,
};
use promql::format::quote;
use std::sync::Arc;

/// The response header with the id of a deletion.
const ID_HEADER: &str = "x-narthex-deletion-id";

/// Substrings that suggest an unknown parameter was meant to restrict a deletion, as it would in other tools.
/// `RESTRICTING_NAMES` lists whole names.
const RESTRICTING_PARTS: [&str; 12] = [
    "dry", "preview", "simulat", "start", "match", "select", "filter", "label", "tenant", "before", "after", "older",
];
const RESTRICTING_NAMES: [&str; 18] = [
    "from", "to", "since", "until", "begin", "stop", "time", "endtime", "mint", "maxt", "mintime", "maxtime", "range",
    "query", "limit", "test", "check", "noop",
];

pub(super) async fn delete_series(State(querier): State<Arc<Querier>>, request: Request) -> ApiResult<Response> {
    let (parts, body) = request.into_parts();
    let body = receive(body, FORM_BYTES_MAX, |error| ApiError::bad_data(error)).await?;
    let api_request = ApiRequest::with_body(parts, body.clone()).await?;
    let admin = enabled(&querier)?;
    if api_request.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let mut ignored = ignored_by_deletion(&api_request, &body)?;
    let (is_dry_run, purge) = (switch(&api_request, "dry_run")?, switch(&api_request, "purge")?);
    let (range, _) = api_request.range()?;
    if range.is_empty() && is_dry_run {
        return Err(ApiError::parameter("end", "it must not be before start"));
    }
    let mut selectors = selectors(&querier, &api_request).await?;
    if let Some(permitted) = api_request.tenants.selector() {
        selectors = permitted.narrow(&selectors);
    }
    if is_dry_run {
        return Ok(count(&querier, &api_request, selectors, range).await?.into_response());
    }
    let tenant = api_request.tenant.as_str();
    tracing::info!(tenant, ?selectors, ?range, purge, "deleting series");
    let receipt = if range.is_empty() {
        ignored.push("nothing was deleted, because end is before start".to_owned());
        Default::default()
    } else {
        let purge = match purge {
            true => Some(emptied_families(&querier, &api_request, &selectors, range).await?),
            false => None,
        };
        admin.delete(&api_request.tenant, selectors, range, purge).await?
    };
    let (deletion, series) = (receipt.id.as_deref(), receipt.deleted.series);
    tracing::info!(tenant, deletion, series, "deleted series");
    let mut response = respond(receipt.deleted.rest, ErrorType::Internal, "the deletion is incomplete");
    // Send warnings as headers: a body would change the status 204 that existing clients expect.
    for warning in ignored {
        tracing::warn!(tenant, deletion, "delete_series: {warning}");
        let value = HeaderValue::from_str(&format!("299 narthex {}", quote(&warning)));
        response
            .headers_mut()
            .extend(value.ok().map(|value| (header::WARNING, value)));
    }
    if let Some(id) = deletion.and_then(|id| HeaderValue::from_str(id).ok()) {
        response.headers_mut().insert(ID_HEADER, id);
    }
    Ok(response)
}

/// Returns the metric families whose metadata a purge erases.
async fn emptied_families(
    querier: &Querier,
    api_request: &ApiRequest,
    selectors: &[Vec<Matcher>],
    range: TimeRange,
) -> ApiResult<Families> {
    let (tenant, selectors) = (&api_request.tenant, selectors.to_vec());
    let may_hide = |report: &DeletionReport| !(report.is_cancelled || (report.is_purge && report.is_applied()));
    let reports = enabled(querier)?.deletion_reports(tenant).await;
    let has_hidden = reports.map_or(true, |reports| reports.iter().any(may_hide));
    // A family is also kept by series that the credential may not read.
    let select = querier.select_finest(&TenantSet::from(tenant.clone()), &as_stored(querier));
    let search = async move { families::emptied(&*select, &selectors, range, has_hidden).await };
    Ok(querier.lookup(tenant, search).await??)
}

/// Responds with an error of this `kind` that names what is undone. Otherwise responds with 204 like Prometheus, or with
/// 200 and a body if there are warnings. Clients accept any 2xx.
fn respond(Rest { undone, warnings }: Rest, kind: ErrorType, failure: &str) -> Response {
    if !undone.is_empty() {
        let text = format!("{failure}: {}", [undone, warnings].concat().join(". "));
        tracing::warn!("{text}");
        return ApiError::new(kind, text).into_response();
    }
    if warnings.is_empty() {
        return StatusCode::NO_CONTENT.into_response();
    }
    let mut response = ApiResponse::new().warned(warnings);
    response.json.raw("{}");
    response.into_response()
}

/// Refuses the unknown parameters for which `is_refused` holds, and returns the others.
pub(super) fn unknown_parameters<'a>(
    api_request: &'a ApiRequest,
    path: &str,
    is_refused: fn(&str) -> bool,
) -> ApiResult<Vec<&'a str>> {
    let call = catalogue::call(path);
    let names = api_request.pairs().iter().map(|(name, _)| name.as_str());
    let unknown = Vec::from_iter(names.filter(|name| !call.names(name)));
    let Some(name) = unknown.iter().find(|name| is_refused(name)) else {
        return Ok(unknown);
    };
    let known = Vec::from_iter(call.parameters().map(|parameter| parameter.name)).join(", ");
    Err(ApiError::bad_data(format!(
        "unknown parameter {}; the parameters are {known}",
        quote(name)
    )))
}

/// Returns warnings for the parameters and body that a deletion ignores. Fails if they may have been meant to restrict
/// it.
fn ignored_by_deletion(api_request: &ApiRequest, body: &[u8]) -> ApiResult<Vec<String>> {
    let unknown = unknown_parameters(api_request, "/api/v1/admin/tsdb/delete_series", may_restrict)?;
    let warning = |name: &&str| format!("unknown parameter {} was ignored", quote(name));
    let mut warnings = Vec::from_iter(unknown.first().map(warning));
    let media_type = api_request
        .headers
        .get(header::CONTENT_TYPE)
        .and_then(|value| value.to_str().ok());
    let media_type = media_type.unwrap_or("").trim().to_ascii_lowercase();
    let forms = ["application/x-www-form-urlencoded", "multipart/form-data"];
    if !body.is_empty() && !forms.iter().any(|form| media_type.starts_with(form)) {
        let text = String::from_utf8_lossy(body);
        if text.split(|c: char| !c.is_ascii_alphanumeric()).any(may_restrict) {
            return Err(ApiError::bad_data(format!("the request body must be {}", forms[0])));
        }
        warnings.push(format!("the request body was ignored, because it is not {}", forms[0]));
    }
    Ok(warnings)
}

/// Returns whether a parameter name resembles one that would restrict an admin operation: a dry run, a purge, a time
/// bound, a selector or a tenant.
fn may_restrict(name: &str) -> bool {
    let letters = name
        .to_ascii_lowercase()
        .replace(|c: char| !c.is_ascii_alphanumeric(), "");
    let is_similar = |word: &&str| {
        // Detect typos: names that differ in one letter or, for longer words, in two adjacent ones.
        let same_start = letters.bytes().zip(word.bytes()).take_while(|(a, b)| a == b).count();
        let ends = letters.bytes().rev().zip(word.bytes().rev());
        let same = same_start + ends.take_while(|(a, b)| a == b).count();
        let tolerated = if word.len() > 4 { 2 } else { 1 };
        same + tolerated >= letters.len().max(word.len()) && letters.len() > 2
    };
    let has_part = RESTRICTING_PARTS.iter().any(|part| letters.contains(part));
    has_part
        || RESTRICTING_NAMES.contains(&&*letters)
        || ["dryrun", "purge", "start", "end", "match"].iter().any(is_similar)
}

/// Parses a boolean parameter that defaults to false. Fails if it is empty or has conflicting values.
fn switch(api_request: &ApiRequest, name: &str) -> ApiResult<bool> {
    let first = api_request.first(name);
    match api_request.all(name).any(|value| value.is_empty() || value != first) {
        true => Err(ApiError::parameter(name, "it must have one value, true or false")),
        false => api_request.flag(name, false),
    }
}

/// Returns options that read series as stored: without deduplication, and with a warning if a source fails.
fn as_stored(querier: &Querier) -> ReadOptions {
    ReadOptions::as_stored(querier.settings.dedup)
}

async fn count(
    querier: &Querier,
    api_request: &ApiRequest,
    selectors: Vec<Vec<Matcher>>,
    range: TimeRange,
) -> ApiResult {
    let select = querier.select_finest(&api_request.tenants, &as_stored(querier));
    let account = querier.evaluator.account(&api_request.tenant);
    let counting = async move { Affected::count(&*select, selectors, range, account).await };
    let affected = querier.lookup(&api_request.tenant, counting).await??;
    let mut response = ApiResponse::new().warned(affected.warnings);
    let json = response.json.raw("{").int_member("series", affected.series as i64);
    json.int_member("samples", affected.samples as i64);
    json.int_member("downsampledWindows", affected.windows as i64);
    if let Some(range) = affected.range {
        json.key("start").timestamp(range.min).key("end").timestamp(range.max);
    }
    json.raw("}");
    Ok(response)
}

pub(super) async fn cancel_deletion(
    State(querier): State<Arc<Querier>>,
    api_request: ApiRequest,
) -> ApiResult<Response> {
    let admin = enabled(&querier)?;
    unknown_parameters(&api_request, "/api/v1/admin/tsdb/cancel_deletion", |_| true)?;
    let id = api_request.first("id");
    if id.is_empty() || api_request.all("id").count() > 1 {
        return Err(ApiError::parameter("id", "the id of one deletion is required"));
    }
    let current = querier.select_of(&api_request.tenant, &as_stored(&querier), &api_request.limits);
    match admin.cancel_deletion(&api_request.tenant, id, current).await? {
        Cancellation::Done(rest) => {
            tracing::info!(
                tenant = api_request.tenant.as_str(),
                deletion = id,
                "cancelled a deletion"
            );
            // Not a 5xx, which clients repeat: a repeat finds nothing to restore and succeeds.
            let failure = "the deletion is cancelled, but not all of it is undone";
            Ok(respond(rest, ErrorType::Execution, failure))
        }
        Cancellation::Refused(reason) => Err(ApiError::new(ErrorType::Execution, reason)),
        _ => Err(ApiError::parameter(
            "id",
            format!("the tenant has no deletion {}", quote(id)),
        )),
    }
}

pub(super) async fn deletions(State(querier): State<Arc<Querier>>, api_request: ApiRequest) -> ApiResult {
    let reports = enabled(&querier)?.deletion_reports(&api_request.tenant).await?;
    let mut response = ApiResponse::new();
    let json = response.json.raw("[");
    for report in reports {
        let request = &report.status;
        json.comma().raw("{").text_member("id", &request.id);
        json.key("created").timestamp(request.created);
        json.key("selectors").strings(&request.selectors);
        json.key("start").timestamp(request.range.min);
        json.key("end").timestamp(request.range.max);
        let state = match report.is_cancelled {
            true => "cancelled",
            false if report.is_applied() => "applied",
            false => "pending",
        };
        json.text_member("state", state);
        if let Some(until) = report.cancellable_until {
            json.key("cancellableUntil").timestamp(until);
        }
        json.key("purge").raw(if report.is_purge { "true" } else { "false" });
        if !report.remains.is_empty() {
            json.key("remains").strings(&report.remains);
        }
        json.int_member("pendingBlocks", request.pending_blocks as i64).raw("}");
    }
    json.raw("]");
    Ok(response)
}

pub(super) async fn clean_tombstones(
    State(querier): State<Arc<Querier>>,
    api_request: ApiRequest,
) -> ApiResult<StatusCode> {
    enabled(&querier)?.clean_tombstones(&api_request.tenant).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn snapshot(State(querier): State<Arc<Querier>>, api_request: ApiRequest) -> ApiResult {
    let admin = enabled(&querier)?;
    let skip_head = api_request.flag("skip_head", false).map_err(|_| {
        let text = quote(api_request.first("skip_head"));
        let reason = format!("unable to parse boolean: strconv.ParseBool: parsing {text}: invalid syntax");
        ApiError::parameter("skip_head", reason)
    })?;
    let rest = admin.beyond_snapshot(&api_request.tenant).await;
    let lack = (!rest.is_empty()).then(|| format!("a snapshot of this node lacks {}", rest.join(", and ")));
    if let Some(lack) = &lack
        && !api_request.flag("partial_response", false)?
    {
        let text = format!("{lack}; use `narthex tools backup`, or accept that with partial_response=true");
        return Err(ApiError::new(ErrorType::Execution, text));
    }
    let name = admin.snapshot(&api_request.tenant, skip_head).await?;
    let mut response = ApiResponse::new().warned(Vec::from_iter(lack));
    response.json.raw("{").text_member("name", &name).raw("}");
    Ok(response)
}

fn enabled(querier: &Querier) -> ApiResult<Arc<dyn Administer>> {
    querier
        .status
        .admin()
        .ok_or_else(|| ApiError::new(ErrorType::Disabled, "admin APIs disabled"))
}
