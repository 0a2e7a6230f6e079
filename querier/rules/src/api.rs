//! The rules API, with the paths and YAML bodies of Mimir, and `/-/reload`.

use crate::{
    ruler::Ruler,
    store::{self, GROUP_BYTES_MAX, INTERVAL_MIN_MS, RuleStore, TENANT_GROUPS_MAX, in_time},
};
use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Path, State},
    http::{HeaderMap, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use config::Node;
use model::tenant::{Tenant, tenant_of};
use object_store::ObjectStoreExt as _;
use serde_json::json;
use std::{fmt::Write as _, sync::Arc};

/// The paths of the rules API. Each is also served below `/prometheus`.
pub const PATHS: [&str; 3] = [
    "/config/v1/rules",
    "/config/v1/rules/{namespace}",
    "/config/v1/rules/{namespace}/{group}",
];

/// Reloads the rule files.
pub const RELOAD_PATH: &str = "/-/reload";

/// A name in base64 must fit a file name.
const NAME_BYTES_MAX: usize = 160;

/// The routes.
pub fn routes(ruler: Arc<Ruler>) -> Router {
    let api = Router::new()
        .route(PATHS[0], get(|state, headers| list(state, headers, None)))
        .route(
            PATHS[1],
            get(|state, headers, Path(namespace)| list(state, headers, Some(namespace)))
                .post(set)
                .delete(delete),
        )
        .route(PATHS[2], get(show).delete(delete))
        .layer(DefaultBodyLimit::max(GROUP_BYTES_MAX));
    api.clone()
        .nest("/prometheus", api)
        .route(RELOAD_PATH, post(reload).put(reload))
        .with_state(ruler)
}

struct Refusal(StatusCode, String);

impl IntoResponse for Refusal {
    fn into_response(self) -> Response {
        let kind = match self.0 {
            StatusCode::BAD_REQUEST => "bad_data",
            StatusCode::NOT_FOUND => "not_found",
            StatusCode::SERVICE_UNAVAILABLE => "unavailable",
            _ => "internal",
        };
        (
            self.0,
            Json(json!({"status": "error", "errorType": kind, "error": self.1})),
        )
            .into_response()
    }
}

impl From<object_store::Error> for Refusal {
    fn from(error: object_store::Error) -> Self {
        tracing::warn!(%error, "the rules API cannot reach the bucket");
        Self(
            StatusCode::SERVICE_UNAVAILABLE,
            "the bucket is unavailable; retry later".to_owned(),
        )
    }
}

fn invalid(error: impl ToString) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, error.to_string())
}

fn not_found() -> Refusal {
    Refusal(StatusCode::NOT_FOUND, "no rule groups found".to_owned())
}

fn open<'a>(ruler: &'a Ruler, headers: &HeaderMap, names: &[&str]) -> Result<(&'a RuleStore, Tenant), Refusal> {
    // Grafana offers rule editing unless it gets a 404.
    let disabled = || {
        Refusal(
            StatusCode::NOT_FOUND,
            "the rules API is disabled; start with --rule.enable-api".to_owned(),
        )
    };
    let store = ruler.store.as_ref().ok_or_else(disabled)?;
    if names.iter().any(|name| name.len() > NAME_BYTES_MAX) {
        return Err(invalid(format_args!(
            "a namespace or group name exceeds the limit of {NAME_BYTES_MAX} bytes"
        )));
    }
    let header = |name: &str| headers.get(name).map(|value| value.to_str().unwrap_or("\u{fffd}"));
    Ok((store, tenant_of(header).map_err(invalid)?))
}

fn yaml(text: String) -> Response {
    ([(CONTENT_TYPE, "application/yaml")], text).into_response()
}

fn accepted() -> Result<Response, Refusal> {
    Ok((
        StatusCode::ACCEPTED,
        Json(json!({"status": "success", "data": null, "errorType": "", "error": ""})),
    )
        .into_response())
}

async fn list(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    namespace: Option<String>,
) -> Result<Response, Refusal> {
    let namespace = namespace.as_deref();
    let (store, tenant) = open(&ruler, &headers, namespace.as_slice())?;
    let (mut text, mut current) = (String::new(), None);
    let (clock, prefix) = (
        &*ruler.env.clock,
        store::path(&[&[tenant.as_str()], namespace.as_slice()].concat()),
    );
    for object in in_time(clock, store.list(&prefix)).await? {
        let group = in_time(clock, store.read(&object.location)).await?;
        let group = group.and_then(|text| Node::parse(&text).ok());
        let (Some([_, namespace, _]), Some(group)) = (store::names(&object.location), group) else {
            continue;
        };
        if current.as_ref() != Some(&namespace) {
            let _ = writeln!(text, "{}:", json!(current.insert(namespace)));
        }
        let _ = writeln!(text, "  - {}", group.to_yaml());
    }
    match (text.is_empty(), namespace) {
        (true, Some(_)) => Err(not_found()),
        (true, None) => Ok(yaml("{}\n".to_owned())),
        (false, _) => Ok(yaml(text)),
    }
}

async fn show(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    Path((namespace, group)): Path<(String, String)>,
) -> Result<Response, Refusal> {
    let (store, tenant) = open(&ruler, &headers, &[&namespace, &group])?;
    let path = store::path(&[tenant.as_str(), &namespace, &group]);
    in_time(&*ruler.env.clock, store.read(&path))
        .await?
        .map(yaml)
        .ok_or_else(not_found)
}

async fn set(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    Path(namespace): Path<String>,
    body: Bytes,
) -> Result<Response, Refusal> {
    open(&ruler, &headers, &[])?;
    let text = config::decode_text(&body).map_err(invalid)?;
    let group = store::parse(&ruler.env, namespace.clone(), text.clone(), ruler.parser).await;
    let (group, clock) = (group.map_err(invalid)?, &*ruler.env.clock);
    let (store, tenant) = open(&ruler, &headers, &[&namespace, &group.name])?;
    if group.interval_ms.is_some_and(|interval| interval < INTERVAL_MIN_MS) || text.len() > GROUP_BYTES_MAX {
        return Err(invalid(format_args!(
            "a group needs an interval of at least 1s and at most {GROUP_BYTES_MAX} bytes"
        )));
    }
    let path = store::path(&[tenant.as_str(), &namespace, &group.name]);
    let existing = in_time(clock, store.list(&store::path(&[tenant.as_str()]))).await?;
    if existing.len() >= TENANT_GROUPS_MAX && existing.iter().all(|object| object.location != path) {
        return Err(invalid(format_args!(
            "the tenant has reached the limit of {TENANT_GROUPS_MAX} rule groups"
        )));
    }
    in_time(clock, store.0.put(&path, text.clone().into())).await?;
    ruler.apply(vec![(path, Some(text))]).await;
    accepted()
}

/// Deletes a namespace or one of its groups.
async fn delete(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    Path(names): Path<Vec<String>>,
) -> Result<Response, Refusal> {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let (store, tenant) = open(&ruler, &headers, &names)?;
    let clock = &*ruler.env.clock;
    let mut objects = in_time(clock, store.list(&store::path(&[tenant.as_str(), names[0]]))).await?;
    let selected = store::path(&[&[tenant.as_str()], &names[..]].concat());
    objects.retain(|object| object.location.prefix_matches(&selected));
    if objects.is_empty() {
        return Err(not_found());
    }
    for object in &objects {
        match in_time(clock, store.0.delete(&object.location)).await {
            Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    ruler
        .apply(objects.into_iter().map(|object| (object.location, None)).collect())
        .await;
    accepted()
}

async fn reload(State(ruler): State<Arc<Ruler>>) -> Result<(), Refusal> {
    ruler.reload().await.map_err(|error| {
        Refusal(
            StatusCode::INTERNAL_SERVER_ERROR,
            format!("cannot reload the rule files: {error:#}"),
        )
    })
}
