//! Serves the web UI, which `build.rs` embeds, and tells it what the caller may see.

use crate::server::auth::{Caller, Permission, is_browser};
use axum::{
    Extension, Json, Router,
    extract::{Path, Request},
    http::{HeaderValue, StatusCode, header},
    middleware::{self, Next},
    response::{IntoResponse, Response},
    routing::get,
};
use model::tenant::Tenant;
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
}

/// Adds the UI to a router that already has the route `/`. Clients other than browsers keep getting that route's
/// response.
pub(crate) fn attach(router: Router, serves: Serves, default_tenant: Tenant) -> Router {
    let session = async move |caller: Option<Extension<Caller>>| {
        let caller = caller.map(|Extension(caller)| caller).unwrap_or_default();
        let (reads, reads_cluster) = (caller.may(Permission::Read), caller.may(Permission::ReadCluster));
        let (queries, views) = (reads && serves.queries, reads && serves.views);
        let pages = [
            ("overview", views),
            ("query", queries),
            ("senders", views),
            ("tenants", views),
            ("cluster", views),
            ("blocks", reads_cluster && serves.bucket),
            ("rules", queries),
        ];
        let tenants = caller.tenants();
        let data = json!({
            "version": env!("CARGO_PKG_VERSION"),
            "pages": Vec::from_iter(pages.iter().filter(|(_, is_shown)| *is_shown).map(|(name, _)| name)),
            "hasRing": serves.ring,
            "defaultTenant": tenants.as_ref().map_or(Some(default_tenant.as_str()), |own| own.first().copied()),
            "tenants": tenants,
            "mayReadCluster": reads_cluster,
            "mayAdminister": caller.may(Permission::AdminTenant),
        });
        Json(json!({"status": "success", "data": data}))
    };
    let files = Router::new()
        .route("/graph", get(async || page()))
        .route("/ui/{file}", get(asset))
        .layer(CompressionLayer::new());
    let router = router.route("/api/v1/status/session", get(session));
    router.merge(files).route_layer(middleware::from_fn(first_page))
}

async fn first_page(request: Request, next: Next) -> Response {
    if request.uri().path() != "/" {
        return next.run(request).await;
    }
    let mut response = match is_browser(&request) {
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
