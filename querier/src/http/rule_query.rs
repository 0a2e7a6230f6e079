//! The queries of this process's rules. Each is evaluated like a request to the HTTP API.

use super::{admit::within_limit, answer::ApiError, evaluation::Evaluation, params::ApiRequest};
use crate::{
    limits::{Limits, Purpose},
    service::{Querier, evaluate::EvaluateError},
    usage::{Observer, Reader},
};
use ::http::HeaderMap;
use model::tenant::Tenant;
use promql::engine::{Query, QueryError, QueryResult};
use std::sync::Arc;

impl Querier {
    /// Evaluates a rule's query for this process, with the server's deduplication, limits and timeout. It reads
    /// downsampled data where raw samples have expired. Unless `partial` is set, a possibly incomplete result is an
    /// error.
    pub async fn evaluate(&self, tenant: &Tenant, query: Query, partial: bool) -> Result<QueryResult, QueryError> {
        let (tenants, now) = (std::slice::from_ref(tenant), self.env.clock.now());
        let limits = self.limits.of(tenants, Purpose::Rule, &HeaderMap::new(), now);
        let observer = self.usage.observer(&tenant.clone().into(), Reader::Rule);
        self.evaluate_within(tenant, query, partial, limits, observer).await
    }

    /// Like [`Self::evaluate`], without the tenant's query limits, for a query that the tenant did not write.
    pub async fn evaluate_internal(
        &self,
        tenant: &Tenant,
        query: Query,
        partial: bool,
    ) -> Result<QueryResult, QueryError> {
        let mut limits = Limits::default();
        limits.purpose = Purpose::Rule;
        self.evaluate_within(tenant, query, partial, limits, None).await
    }

    async fn evaluate_within(
        &self,
        tenant: &Tenant,
        query: Query,
        partial: bool,
        limits: Limits,
        observer: Option<Observer>,
    ) -> Result<QueryResult, QueryError> {
        let refused = |error: ApiError| QueryError::Execution(error.fault);
        let parameters = [("query", query.text.clone()), ("partial_response", partial.to_string())];
        let sent = (
            parameters.map(|(name, value)| (name.to_owned(), value)).into(),
            HeaderMap::new(),
        );
        let request = ApiRequest::of_call(sent, tenant.clone().into(), limits, Arc::new(|all| all)).map_err(refused)?;
        let evaluation = Evaluation::new(self, &request, query.times, false).map_err(refused)?;
        let evaluation = evaluation.of_rule(query, observer);
        let run = Box::pin(evaluation.run(evaluation.times()));
        let run = self.limits.quota.lease(tenant).scope(run);
        match within_limit(&self.env, &request.limits, run).await.map_err(refused)? {
            Ok(evaluated) => Ok(evaluated.result),
            Err(EvaluateError::Query(error)) => Err(error),
            Err(EvaluateError::Full(full)) => Err(QueryError::PoolExhausted(full.into())),
        }
    }
}
