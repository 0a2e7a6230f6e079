//! Deleting series, freeing their space, making snapshots: off unless the operator has switched it on.

use super::{
    answer::{Answer, ApiError, ErrorKind},
    lookup::selectors,
    params::Asked,
};
use crate::service::Querier;
use ::http::StatusCode;
use axum::{
    extract::State,
    response::{IntoResponse, Response},
};
use model::admin::Administer;
use promql::format::quote;
use std::sync::Arc;

pub(super) async fn delete_series(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Response, ApiError> {
    let admin = enabled(&querier)?;
    if asked.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let range = asked.range()?;
    let selectors = selectors(&querier, &asked).await?;
    tracing::info!(tenant = asked.tenant.as_str(), ?selectors, ?range, "deleting series");
    let deleted = admin.delete_series(&asked.tenant, selectors, range).await?;
    tracing::info!(
        tenant = asked.tenant.as_str(),
        series = deleted.series,
        "deleted series"
    );
    if deleted.unreached.is_empty() {
        return Ok(StatusCode::NO_CONTENT.into_response());
    }
    // Prometheus has nothing that a deletion cannot reach. Clients take any 2xx, and read warnings when there is a body.
    let mut answer = Answer::new().warned(deleted.unreached);
    answer.json.raw("{}");
    Ok(answer.into_response())
}

pub(super) async fn deletions(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Answer, ApiError> {
    let requests = enabled(&querier)?.deletions(&asked.tenant).await?;
    let mut answer = Answer::new();
    let json = answer.json.raw("[");
    for request in requests {
        json.comma().raw("{").text_member("id", &request.id);
        json.key("created").timestamp(request.created);
        json.key("selectors").strings(&request.selectors);
        json.key("start").timestamp(request.range.min);
        json.key("end").timestamp(request.range.max);
        json.text_member(
            "state",
            if request.pending_blocks == 0 {
                "applied"
            } else {
                "pending"
            },
        );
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
