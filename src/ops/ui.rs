//! Serves the web UI, which `build.rs` embeds, and tells it what the caller may see.

use crate::server::auth::{Caller, NamedTenants, PAGE_PATHS, Permission, RULES_PAGE_PATH, wants_page};
use axum::{
    Extension, Json, Router,
    extract::{Path, Request},
    http::{HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::{any, get},
};
use model::tenant::Tenant;
use receiver::api::text::INFLUX_QUERY_PATH;
use serde_json::json;
use tower_http::compression::CompressionLayer;

/// The names and contents of the embedded UI files; empty in a build without the UI.
static FILES: &[(&str, &[u8])] = include!(concat!(env!("OUT_DIR"), "/ui.rs"));

const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; \
     connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'";

const WITHOUT_UI: &str = "<!doctype html><html lang=en><title>Narthex</title><h1>Narthex is running</h1>\
     <p>This binary was built without the web UI. Install Node.js 20 or newer with npm, and build again with \
     <code>NARTHEX_UI=required cargo build --release</code>. The packages and the container image include it.</p>\
     <p>The <a href=api/v1/openapi.yaml>HTTP API</a> works without it.</p>";

/// The features of this process that decide which pages the UI offers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Serves {
    /// Whether the process serves the Prometheus query API.
    pub(crate) queries: bool,
    /// Whether the process serves the routes of [`super::views`].
    pub(crate) views: bool,
    pub(crate) ring: bool,
    pub(crate) bucket: bool,
    /// Whether the process deletes series on request.
    pub(crate) deletions: bool,
    /// Whether the process is a separate ruler, which expects no senders.
    pub(crate) only_rules: bool,
}

/// Adds the UI to a router that already has the route `/`. Clients other than browsers keep getting that route's
/// response.
pub(crate) fn attach(router: Router, serves: Serves, default_tenant: Tenant) -> Router {
    let session = async move |caller: Option<Extension<Caller>>, named: Option<Extension<NamedTenants>>| {
        let caller = caller.map(|Extension(caller)| caller).unwrap_or_default();
        let selector = caller.selector().map(|selector| selector.to_string());
        let may_unfiltered = |permission| caller.may(permission) && selector.is_none();
        let (reads, reads_cluster) = (
            may_unfiltered(Permission::Read),
            may_unfiltered(Permission::ReadCluster),
        );
        let (queries, views) = (caller.may(Permission::Read) && serves.queries, reads && serves.views);
        let pages = [
            ("overview", views || reads_cluster && !serves.views),
            ("query", queries),
            ("senders", views),
            ("tenants", views),
            ("usage", queries),
            ("cluster", views),
            ("blocks", reads_cluster && (serves.bucket || serves.views)),
            ("rules", reads && (queries || serves.only_rules)),
            ("deletions", serves.ring && may_unfiltered(Permission::AdminTenant)),
        ];
        let tenants = caller.tenants();
        let data = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "pages": Vec::from_iter(pages.iter().filter(|(_, is_shown)| *is_shown).map(|(name, _)| name)),
            "hasRing": serves.ring,
            "isRuler": serves.only_rules,
            "hasViews": serves.views,
            "hasBucket": serves.bucket,
            "hasAdminApi": serves.deletions,
            "defaultTenant": tenants.as_ref().map_or(Some(default_tenant.as_str()), |own| own.first().copied()),
            "namedTenant": named.and_then(|Extension(named)| named.0).map(|tenants| tenants.to_string()),
            "tenants": tenants,
            "mayReadCluster": reads_cluster,
            "mayAdminister": may_unfiltered(Permission::AdminTenant),
            "roles": caller.roles(),
            "selector": selector,
        });
        Json(json!({"status": "success", "data": data}))
    };
    let mut files = Router::new()
        .route("/ui/{file}", get(asset))
        .route(RULES_PAGE_PATH, any(StatusCode::NOT_FOUND));
    for path in PAGE_PATHS {
        files = files.route(path, get(async || page()));
    }
    // A receiver has this route for Influx clients. `shared_page` answers browsers on every role.
    if !serves.ring {
        files = files.route(INFLUX_QUERY_PATH, any(StatusCode::NOT_FOUND));
    }
    let files = files.layer(CompressionLayer::new());
    let router = router.route("/api/v1/status/session", get(session));
    router.merge(files).route_layer(middleware::from_fn(shared_page))
}

/// Gives browsers the UI at the paths that serve other clients too.
async fn shared_page(request: Request, next: Next) -> Response {
    if !["/", RULES_PAGE_PATH, INFLUX_QUERY_PATH].contains(&request.uri().path()) {
        return next.run(request).await;
    }
    let mut response = match wants_page(request.uri().path(), &request) {
        true => page(),
        false => next.run(request).await,
    };
    response
        .headers_mut()
        .append(header::VARY, HeaderValue::from_static("Accept"));
    response
}

fn file(name: &str) -> Option<&'static [u8]> {
    FILES.iter().find(|(known, _)| *known == name).map(|(_, bytes)| *bytes)
}

/// Whether this binary includes the UI.
pub(super) fn is_built() -> bool {
    file("index.html").is_some()
}

fn page() -> Response {
    let html = file("index.html").unwrap_or(WITHOUT_UI.as_bytes());
    respond(html, "text/html; charset=utf-8", "no-cache")
}

async fn asset(Path(name): Path<String>) -> Response {
    let media_type = match name.rsplit('.').next() {
        Some("js") => Some("text/javascript; charset=utf-8"),
        Some("css") => Some("text/css; charset=utf-8"),
        Some("svg") => Some("image/svg+xml"),
        _ => None,
    };
    match file(&name).zip(media_type) {
        // The file name includes a hash of the content, so the file can be cached forever.
        Some((bytes, media_type)) => respond(bytes, media_type, "max-age=31536000, immutable"),
        None => (StatusCode::NOT_FOUND, "The web UI has no such file.\n").into_response(),
    }
}

fn respond(bytes: &'static [u8], media_type: &'static str, caching: &'static str) -> Response {
    let headers = [
        (header::CONTENT_TYPE, media_type),
        (header::CACHE_CONTROL, caching),
        (header::CONTENT_SECURITY_POLICY, POLICY),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    ];
    (headers, bytes).into_response()
}
