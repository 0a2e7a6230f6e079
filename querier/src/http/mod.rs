//! The Prometheus HTTP API.
//!
//! [`routes`] returns the router that the node mounts. Each call reads its parameters (`params`), calls the [`Querier`]
//! and writes its response (`answer`). The table of calls (`catalogue`) also generates the OpenAPI document
//! (`openapi`). Responses match those of Prometheus byte for byte, except where a comment says otherwise.

mod catalogue;
mod absent;
mod answer;
mod json;
mod layers;
mod params;
mod exposition;
mod status;
mod features;
mod cardinality;
mod lookup;
mod result;
mod cut;
mod evaluation;
mod merged;
mod explain;
mod query;
mod views;
mod usage;
mod syntax;
mod federate;
mod time;
mod stream;
mod admit;
mod grpc;
mod rule_query;
mod search;
mod read;
mod admin;
mod rules;
mod targets;
mod openapi;
pub mod proxy;

pub use answer::received_error;
pub use grpc::thanos_queries;
pub use params::{DefaultRange, DefaultStep, WholeQuery};

use crate::service::{Origins, Querier};
use admit::Admission;
use answer::{ApiError, ErrorType};
use axum::{
    Router,
    handler::Handler,
    middleware,
    response::{IntoResponse, Response},
    routing::{MethodFilter, MethodRouter},
};
use catalogue::Verb;
use std::{any::Any, sync::Arc};
use tower_http::{CompressionLevel, catch_panic::CatchPanicLayer, compression::CompressionLayer};

/// Returns the router for `/api/v1` and `/federate`. All routes are also served below `/prometheus`, for Mimir clients.
pub fn routes(querier: Arc<Querier>) -> Router {
    mount(calls(&querier), Origins::of(&querier.settings))
}

fn mount(calls: Router, origins: Option<Origins>) -> Router {
    Router::new()
        .merge(calls.clone())
        .nest("/prometheus", calls)
        .layer(CatchPanicLayer::custom(panicked))
        .layer(CompressionLayer::new().quality(CompressionLevel::Fastest))
        .layer(middleware::from_fn_with_state(Arc::new(origins), layers::cross_origin))
}

/// Maps each path to its handler. The methods come from the path's catalogue entry.
fn calls(querier: &Arc<Querier>) -> Router {
    let mut calls = Calls {
        router: Router::new(),
        querier,
        admission: Arc::new(Admission {
            env: querier.env.clone(),
            limits: querier.limits.clone(),
            send_timeout: querier.settings.send_timeout,
        }),
    };
    calls.add("/api/v1/query", query::instant);
    calls.add("/api/v1/query_range", query::range);
    calls.add("/api/v1/query_exemplars", lookup::exemplars);
    calls.add("/api/v1/format_query", syntax::format_query);
    calls.add("/api/v1/parse_query", syntax::parse_query);
    calls.add("/api/v1/labels", lookup::label_names);
    calls.add("/api/v1/label/{name}/values", lookup::label_values);
    calls.add("/api/v1/series", lookup::series);
    calls.add("/api/v1/metadata", lookup::metadata);
    calls.add("/api/v1/search/metric_names", search::metric_names);
    calls.add("/api/v1/search/label_names", search::label_names);
    calls.add("/api/v1/search/label_values", search::label_values);
    calls.add("/api/v1/read", read::read);
    calls.add("/federate", federate::federate);
    calls.add("/api/v1/rules", rules::rules);
    calls.add("/api/v1/alerts", rules::alerts);
    calls.add("/api/v1/alertmanagers", rules::alertmanagers);
    calls.add("/api/v1/targets", targets::targets);
    calls.add("/api/v1/targets/metadata", absent::targets_metadata);
    calls.add("/api/v1/scrape_pools", targets::scrape_pools);
    calls.add("/api/v1/status/buildinfo", status::buildinfo);
    calls.add("/api/v1/status/runtimeinfo", status::runtimeinfo);
    calls.add("/api/v1/status/flags", status::flags);
    calls.add("/api/v1/status/config", status::config);
    calls.add("/api/v1/status/cardinality", cardinality::breakdown);
    calls.add("/api/v1/status/tsdb", status::tsdb);
    calls.add("/api/v1/status/tsdb/blocks", status::blocks);
    calls.add("/api/v1/status/self_metrics", status::self_metrics);
    calls.add("/api/v1/status/walreplay", status::walreplay);
    calls.add("/api/v1/features", features::features);
    calls.add("/api/v1/notifications", absent::notifications);
    calls.add("/api/v1/notifications/live", absent::notifications_live);
    calls.add("/api/v1/openapi.yaml", openapi::document);
    calls.add("/api/v1/admin/tsdb/delete_series", admin::delete_series);
    calls.add("/api/v1/admin/tsdb/cancel_deletion", admin::cancel_deletion);
    calls.add("/api/v1/admin/tsdb/deletions", admin::deletions);
    calls.add("/api/v1/admin/tsdb/clean_tombstones", admin::clean_tombstones);
    calls.add("/api/v1/admin/tsdb/snapshot", admin::snapshot);
    calls.add("/api/v1/query_explain", query::explain_instant);
    calls.add("/api/v1/query_range_explain", query::explain_range);
    calls.add("/api/v1/query_versions", query::versions);
    calls.add("/api/v1/stores", views::stores);
    calls.add("/api/v1/status/queries", views::tenant_queries);
    calls.add("/api/v1/cluster/queries", views::all_queries);
    calls.add("/api/v1/admin/queries/cancel", views::cancel_query);
    calls.add("/api/v1/usage/metrics", usage::of_tenant);
    calls.add("/api/v1/cluster/usage", usage::of_all);
    calls.router
}

struct Calls<'a> {
    router: Router,
    querier: &'a Arc<Querier>,
    admission: Arc<Admission>,
}

impl Calls<'_> {
    fn add<T: 'static>(&mut self, path: &'static str, handler: impl Handler<T, Arc<Querier>>) {
        let call = catalogue::call(path);
        let mut methods = MethodRouter::new();
        for verb in call.verbs {
            let filter = match verb {
                Verb::Get => MethodFilter::GET,
                Verb::Post => MethodFilter::POST,
                Verb::Put => MethodFilter::PUT,
            };
            methods = methods.on(filter, handler.clone());
        }
        let state = (self.querier.env.clone(), self.querier.metrics.clone(), call);
        let observe = middleware::from_fn_with_state(state, layers::observe);
        let admit = middleware::from_fn_with_state((self.admission.clone(), call), admit::admit);
        let methods = methods.layer(admit).layer(observe).with_state(self.querier.clone());
        self.router = std::mem::take(&mut self.router).route(path, methods);
    }
}

/// Turns a handler's panic into a 500, so that the connection survives. The panic message is only logged.
fn panicked(_cause: Box<dyn Any + Send>) -> Response {
    ApiError::new(ErrorType::Internal, "unexpected error: a handler panicked").into_response()
}
