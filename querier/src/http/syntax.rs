//! `format_query` and `parse_query`: a query pretty-printed or as a syntax tree. No samples are read.

use super::{
    answer::{ApiError, ApiResponse, ApiResult},
    lookup::parsed,
    params::ApiRequest,
};
use crate::service::{Querier, evaluate::syntax_bytes};
use axum::extract::State;
use model::quota::Hold;
use promql::{ast::Expr, print};
use std::sync::Arc;

/// Memory for printing one token: a node of the JSON tree and its text, or a deeply indented line.
const PRINTED_BYTES_PER_TOKEN: usize = 4 << 10;

pub(super) async fn format_query(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let (text, _hold) = printed(&querier, &request, print::pretty).await?;
    let mut response = ApiResponse::new();
    response.json.string(&text);
    Ok(response)
}

pub(super) async fn parse_query(State(querier): State<Arc<Querier>>, request: ApiRequest) -> ApiResult {
    let (text, _hold) = printed(&querier, &request, |expr| print::json(expr).to_string()).await?;
    let mut response = ApiResponse::new();
    response.json.raw(&text);
    Ok(response)
}

/// Parses the query parameter and formats it with `print` on a blocking thread. Returns the text and its memory
/// reservation.
async fn printed(querier: &Querier, request: &ApiRequest, print: fn(&Expr) -> String) -> ApiResult<(String, Hold)> {
    let expr = parsed(querier, request).await?;
    let expr = expr.map_err(|error| ApiError::unparsed("query", &error))?;
    let hold = Hold::of(count_tokens(request.first("query")) * PRINTED_BYTES_PER_TOKEN)?;
    Ok(querier
        .lookup(&request.tenant, async move { (print(&expr), hold) })
        .await?)
}

/// About how many words and operators `text` has outside its strings and comments.
fn count_tokens(text: &str) -> usize {
    let (mut tokens, mut is_in_word) = (0, false);
    for (byte, is_syntax) in syntax_bytes(text) {
        let is_word = is_syntax && (byte.is_ascii_alphanumeric() || byte == b'_');
        tokens += usize::from(is_syntax && !(is_word && is_in_word));
        is_in_word = is_word;
    }
    tokens
}
