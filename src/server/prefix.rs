//! Serves all routes below `--web.route-prefix`.

use super::{
    Front,
    auth::{LostWrite, Web},
};
use crate::settings::ListenerSettings;
use axum::{
    Router,
    extract::{ConnectInfo, Request},
    http::StatusCode,
    response::{IntoResponse as _, Redirect},
};
use std::net::SocketAddr;

/// Paths that are also served without the route prefix, as in Thanos, so that probes and scrape configurations need no
/// change.
const ROOT_PATHS: [&str; 3] = ["/-/healthy", "/-/ready", "/metrics"];

impl Front {
    /// Removes the route prefix from each request before the routes see it.
    pub(crate) fn below_prefix(self, settings: &ListenerSettings, web: &Web) -> Self {
        let prefix = settings.route_prefix().to_owned();
        if prefix.is_empty() {
            return self;
        }
        let home = format!("{}/", settings.external_path().unwrap_or(&prefix));
        let refusals = web.refusals().cloned();
        let serve = async move |ConnectInfo(peer): ConnectInfo<SocketAddr>, mut request: Request| {
            let (path, whole) = (request.uri().path(), request.uri().path_and_query());
            let below = whole.and_then(|whole| whole.as_str().strip_prefix(&prefix));
            match below
                .filter(|rest| rest.starts_with('/'))
                .and_then(|rest| rest.parse().ok())
            {
                Some(uri) => *request.uri_mut() = with_path(request.uri(), uri),
                None if ROOT_PATHS.contains(&path) => {}
                None => {
                    let response = if path == "/" || path == prefix {
                        Redirect::temporary(&home).into_response()
                    } else {
                        let text = format!("Not found. All routes are below {prefix}/.\n");
                        (StatusCode::NOT_FOUND, text).into_response()
                    };
                    if let Some((write, refusals)) = LostWrite::of(&request, None).zip(refusals.as_ref()) {
                        write.record_response(refusals, response.status());
                    }
                    return response;
                }
            }
            self.respond(request, peer).await
        };
        Self {
            router: Router::new().fallback(serve),
            writes: None,
        }
    }
}

/// Returns `uri` with another path. The authority is kept, because HTTP/2 names the host by it.
fn with_path(uri: &http::Uri, path: http::uri::PathAndQuery) -> http::Uri {
    let mut parts = uri.clone().into_parts();
    parts.path_and_query = Some(path);
    http::Uri::from_parts(parts).unwrap_or_else(|_| uri.clone())
}
