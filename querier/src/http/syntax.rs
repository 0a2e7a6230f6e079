//! `format_query` and `parse_query`: what a query looks like, written well or as a tree. No samples are read.

use super::{
    answer::{Answer, ApiError},
    lookup::parsed,
    params::Asked,
};
use crate::service::Querier;
use axum::extract::State;
use promql::{ast::Expr, print};
use std::sync::Arc;

pub(super) async fn format_query(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Answer, ApiError> {
    let mut answer = Answer::new();
    answer.json.string(&print::pretty(&expr(&querier, &asked).await?));
    Ok(answer)
}

pub(super) async fn parse_query(State(querier): State<Arc<Querier>>, asked: Asked) -> Result<Answer, ApiError> {
    let mut answer = Answer::new();
    answer
        .json
        .raw(&print::json(&expr(&querier, &asked).await?).to_string());
    Ok(answer)
}

async fn expr(querier: &Querier, asked: &Asked) -> Result<Expr, ApiError> {
    parsed(querier, asked)
        .await?
        .map_err(|error| ApiError::unparsed("query", &error))
}
