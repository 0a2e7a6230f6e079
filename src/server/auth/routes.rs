//! The permission that each HTTP route needs. With authentication on, a route that is not listed here is denied.

use axum::extract::{MatchedPath, Request};
use receiver::api::{otlp, text};

/// What a caller needs for a route.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Permission {
    /// No credentials are needed, as for health probes.
    Public,
    /// Requires any valid credential. The response says nothing about other tenants.
    Authenticated,
    /// Requires the role `write` for the request's tenant.
    Write,
    /// Requires the role `read` for the request's tenant.
    Read,
    /// Requires the role `admin` for the request's tenant.
    AdminTenant,
    /// Requires the role `read` or `admin` for all tenants.
    ReadCluster,
    /// Requires the role `admin` for all tenants.
    AdminCluster,
}

impl Permission {
    pub(super) fn is_admin(self) -> bool {
        matches!(self, Self::AdminTenant | Self::AdminCluster)
    }

    pub(super) fn concerns_one_tenant(self) -> bool {
        matches!(self, Self::Write | Self::Read | Self::AdminTenant)
    }

    /// The permission of the route that a request was matched to.
    pub(crate) fn of(request: &Request) -> Option<Self> {
        let route = route_of(request)?;
        // The files of the UI hold no data, and a browser needs them to ask for a token.
        if wants_page(route, request) {
            return Some(Self::Public);
        }
        let row = ROUTES.iter().find(|(_, routes)| routes.contains(&route));
        row.map(|(permission, _)| *permission)
    }
}

/// The route that a request was matched to, as [`ROUTES`] names it.
pub(super) fn route_of(request: &Request) -> Option<&str> {
    let route = request.extensions().get::<MatchedPath>()?.as_str();
    Some(route.strip_prefix("/prometheus").unwrap_or(route))
}

/// The pages of Prometheus's and Thanos's web UIs that open the matching page here. See [`wants_page`] for `/query`.
pub(crate) const PAGE_PATHS: [&str; 5] = ["/graph", "/stores", "/alerts", "/targets", "/blocks"];

/// Such a page that only browsers get. Grafana probes this path for Cortex's rules API, and needs 404 if there is none.
pub(crate) const RULES_PAGE_PATH: &str = "/rules";

/// Returns whether the request asks for the web UI at a `path` that serves other clients too.
pub(crate) fn wants_page(path: &str, request: &Request) -> bool {
    let has_statement = || {
        let query = request.uri().query().unwrap_or_default();
        form_urlencoded::parse(query.as_bytes()).any(|(name, _)| name == "q")
    };
    (path == "/" || path == RULES_PAGE_PATH || path == text::INFLUX_QUERY_PATH && !has_statement())
        && is_browser(request)
}

/// Returns whether the request is a browser's `GET` for an HTML page.
fn is_browser(request: &Request) -> bool {
    let accept = request.headers().get(http::header::ACCEPT);
    request.method() == http::Method::GET && accept.is_some_and(|accept| accept.as_bytes().starts_with(b"text/html"))
}

/// The query and lookup routes. Credentials with a selector may call them, so each one that reads series must apply it.
pub(super) const QUERY_PATHS: &[&str] = &[
    "/api/v1/query",
    "/api/v1/query_range",
    "/api/v1/query_explain",
    "/api/v1/query_range_explain",
    "/api/v1/query_versions",
    "/api/v1/query_exemplars",
    "/api/v1/format_query",
    "/api/v1/parse_query",
    "/api/v1/labels",
    "/api/v1/label/{name}/values",
    "/api/v1/series",
    "/api/v1/metadata",
    "/api/v1/search/metric_names",
    "/api/v1/search/label_names",
    "/api/v1/search/label_values",
    "/api/v1/read",
    "/federate",
];

/// Every route, as the router names it. The prefixes `/prometheus` and `/t/TENANT` do not change the permission.
pub const ROUTES: &[(Permission, &[&str])] = &[
    (Permission::Write, &receiver::api::http::PATHS),
    (Permission::Write, &receiver::api::http::TENANT_PATHS),
    (Permission::Write, &otlp::PATHS),
    (Permission::Write, &text::INFLUX_PATHS),
    (Permission::Write, &receiver::pushgateway::PUSH_PATHS),
    (Permission::Read, &[receiver::pushgateway::LIST_PATH]),
    (
        Permission::Write,
        &[
            otlp::GRPC_PATH,
            text::IMPORT_PATH,
            text::JSON_PATH,
            text::INFLUX_QUERY_PATH,
        ],
    ),
    (Permission::AdminTenant, &rules::api::PATHS),
    (Permission::AdminCluster, &[rules::api::RELOAD_PATH]),
    (Permission::Public, &[text::PING_PATH, text::HEALTH_PATH]),
    (Permission::Public, &PAGE_PATHS),
    (Permission::Public, &[RULES_PAGE_PATH]),
    (Permission::Public, &["/ui/{file}", "/-/healthy", "/-/ready"]),
    (
        Permission::Authenticated,
        &[
            "/",
            "/ring",
            "/api/v1/cluster/ring",
            "/api/v1/features",
            "/api/v1/openapi.yaml",
            "/api/v1/status/buildinfo",
            "/api/v1/status/session",
        ],
    ),
    (Permission::Read, QUERY_PATHS),
    (
        Permission::Read,
        &[
            "/api/v1/rules",
            "/api/v1/alerts",
            "/api/v1/alertmanagers",
            "/api/v1/targets",
            "/api/v1/targets/metadata",
            "/api/v1/scrape_pools",
            "/api/v1/notifications",
            "/api/v1/notifications/live",
            "/api/v1/senders",
            "/api/v1/status/alertmanagers",
            "/api/v1/status/cardinality",
            "/api/v1/status/locate",
            "/api/v1/status/queries",
            "/api/v1/status/usage",
            "/api/v1/status/runtimeinfo",
            "/api/v1/status/tsdb",
            "/api/v1/status/tsdb/blocks",
            "/api/v1/status/walreplay",
            "/api/v1/usage/metrics",
        ],
    ),
    (
        Permission::AdminTenant,
        &[
            "/api/v1/admin/queries/cancel",
            "/api/v1/admin/tsdb/delete_series",
            "/api/v1/admin/tsdb/cancel_deletion",
            "/api/v1/admin/tsdb/deletions",
            "/api/v1/admin/tsdb/clean_tombstones",
            "/api/v1/admin/tsdb/snapshot",
        ],
    ),
    (
        Permission::ReadCluster,
        &[
            "/metrics",
            "/api/v1/blocks",
            "/api/v1/blocks/timeline",
            "/api/v1/cluster/blocks",
            "/api/v1/cluster/nodes",
            "/api/v1/cluster/rings",
            "/api/v1/cluster/trends",
            "/api/v1/cluster/queries",
            "/api/v1/cluster/senders",
            "/api/v1/cluster/tenants",
            "/api/v1/cluster/usage",
            "/api/v1/stores",
            "/api/v1/status/self_metrics",
            "/api/v1/status/flags",
            "/api/v1/status/config",
        ],
    ),
    (
        Permission::AdminCluster,
        &[
            "/api/v1/admin/cut",
            "/api/v1/admin/flush",
            "/api/v1/cluster/ring/{change}",
        ],
    ),
];
