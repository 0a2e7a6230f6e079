//! `/api/v1/status/cardinality`: which labels and values make up the series of a selector.

use super::{
    answer::{ApiError, ApiResponse, ApiResult},
    lookup::selectors,
    params::ApiRequest,
};
use crate::{
    cluster::cardinality::{count_pairs, top},
    merge::selectors::select_any,
    service::Querier,
};
use axum::extract::State;
use model::{
    quota,
    select::{SelectError, SelectRequest},
};
use std::sync::Arc;

/// Estimated memory of one entry of the response, without its name.
const ENTRY_BYTES: usize = 96;

pub(super) async fn breakdown(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    if request.all("match[]").next().is_none() {
        return Err(ApiError::bad_data("no match[] parameter provided"));
    }
    let limit = Some(request.limit()?).filter(|limit| *limit > 0).unwrap_or(usize::MAX);
    let ((range, narrowed), label) = (request.range()?, request.first("label").to_owned());
    let sets = selectors(&querier, &request).await?;
    let select = request.select_with(&request.tenants, &request.list_options(&querier.settings)?, &querier)?;
    let account = querier.evaluator.account(&request.tenant);
    let count = async move {
        let read = |matchers| SelectRequest {
            labels_only: true,
            account: Some(account.clone()),
            ..SelectRequest::new(matchers, range)
        };
        let reads = Vec::from_iter(sets.into_iter().map(read));
        let mut set = select_any(&*select, reads.into_iter()).await?;
        let (series, pairs) = count_pairs(&mut *set, &*account).await?;
        let labels = pairs.iter().map(|(name, values)| (name, values.len() as u64));
        let values = pairs
            .get(&label)
            .into_iter()
            .flatten()
            .map(|(value, count)| (value, *count));
        let lists = [
            ("valueCountByLabelName", top(labels, limit, String::clone)),
            ("seriesCountByLabelValue", top(values, limit, String::clone)),
        ];
        Ok::<_, SelectError>((series, lists, set.warnings()))
    };
    let (series, lists, mut warnings) = querier.lookup(&request.tenant, count).await??;
    warnings.extend(narrowed);
    let entries = lists.iter().flat_map(|(_, list)| list);
    let _json = quota::Hold::of(entries.map(|(name, _)| ENTRY_BYTES + 2 * name.len()).sum())?;
    let mut response = ApiResponse::new().warned(warnings);
    let json = response.json.raw("{").int_member("series", series as i64);
    for (key, list) in lists {
        json.key(key).raw("[");
        for (name, count) in list {
            json.comma().raw("{").text_member("name", &name);
            json.int_member("value", count as i64).raw("}");
        }
        json.raw("]");
    }
    json.raw("}");
    Ok(response)
}
