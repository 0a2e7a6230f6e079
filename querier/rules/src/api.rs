//! The rules API, with the paths and YAML bodies of Mimir, and `/-/reload`.

use crate::{
    ruler::Ruler,
    spec,
    store::{self, GROUP_BYTES_MAX, INTERVAL_MIN_MS, RuleStore, TENANT_GROUPS_MAX, in_time},
};
use axum::{
    Json, Router,
    body::Bytes,
    extract::{DefaultBodyLimit, Path, RawQuery, State},
    http::{HeaderMap, StatusCode, header::CONTENT_TYPE},
    response::{IntoResponse, Response},
    routing::{get, post},
};
use config::Node;
use model::{
    quota::{self, Hold, Lease, offload},
    tenant::{Tenant, tenant_of},
};
use object_store::ObjectStoreExt as _;
use serde_json::json;
use std::{collections::BTreeSet, fmt::Write as _, sync::Arc, time::Duration};

/// The paths of the rules API. Each is also served below `/prometheus`.
pub const PATHS: [&str; 3] = [
    "/config/v1/rules",
    "/config/v1/rules/{namespace}",
    "/config/v1/rules/{namespace}/{group}",
];

/// The path of the route that reloads the rule files.
pub const RELOAD_PATH: &str = "/-/reload";

/// The length limit of a namespace or group name, so that its base64 form fits in a file name.
const NAME_BYTES_MAX: usize = 160;

/// The timeout for parsing a group; regular expressions can take long to compile.
const PARSE_TIME_MAX: Duration = Duration::from_secs(10);

/// Returns the routes of the rules API and `/-/reload`.
pub fn routes(ruler: Arc<Ruler>) -> Router {
    let api = Router::new()
        .route(PATHS[0], get(|state, headers, query| list(state, headers, query, None)))
        .route(
            PATHS[1],
            get(|state, headers, query, Path(namespace)| list(state, headers, query, Some(namespace)))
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
        let text = match error {
            object_store::Error::PermissionDenied { .. } => {
                "the bucket denies the request; the server needs the permission to read, replace and delete narthex-rules/"
            }
            _ => "the bucket is unavailable; retry later",
        };
        Self(StatusCode::SERVICE_UNAVAILABLE, text.to_owned())
    }
}

impl From<quota::Refusal> for Refusal {
    fn from(refusal: quota::Refusal) -> Self {
        match refusal.is_temporary() {
            true => Self(StatusCode::SERVICE_UNAVAILABLE, refusal.to_string()),
            false => invalid(refusal),
        }
    }
}

fn invalid(error: impl ToString) -> Refusal {
    Refusal(StatusCode::BAD_REQUEST, error.to_string())
}

fn not_found() -> Refusal {
    Refusal(StatusCode::NOT_FOUND, "no rule groups found".to_owned())
}

fn open<'a>(ruler: &'a Ruler, headers: &HeaderMap, names: &[&str]) -> Result<(&'a RuleStore, Tenant), Refusal> {
    // Respond with 404 when the API is disabled, because Grafana offers rule editing on any other status.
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

/// Like [`open`], but fails with 503 if the tenant's groups have vanished from the bucket without being deleted.
fn open_intact<'a>(ruler: &'a Ruler, headers: &HeaderMap, names: &[&str]) -> Result<(&'a RuleStore, Tenant), Refusal> {
    let (store, tenant) = open(ruler, headers, names)?;
    match ruler.has_lost(Some(&tenant)) {
        true => Err(Refusal(StatusCode::SERVICE_UNAVAILABLE, store::lost_text())),
        false => Ok((store, tenant)),
    }
}

fn yaml(text: impl Into<Bytes>) -> Response {
    ([(CONTENT_TYPE, "application/yaml")], text.into()).into_response()
}

fn accepted() -> Result<Response, Refusal> {
    Ok((
        StatusCode::ACCEPTED,
        Json(json!({"status": "success", "data": null, "errorType": "", "error": ""})),
    )
        .into_response())
}

/// A response body whose memory stays charged to its lease until the body has been sent.
struct Charged {
    text: String,
    _lease: Arc<Lease>,
}

impl AsRef<[u8]> for Charged {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// Rewrites a rule group's YAML on one line, with aliases expanded. Returns `None` if `text` is not YAML. The result's
/// memory is charged to the current lease.
fn one_line(text: &str) -> Result<Option<String>, quota::Refusal> {
    let Ok(group) = Node::parse(text) else { return Ok(None) };
    let _joining = Hold::of(3 * spec::expanded_bytes(&group))?;
    let line = group.to_yaml();
    // Charge twice the line's length, because the response buffer doubles its capacity as it grows.
    quota::hold(2 * line.len()).map(|()| Some(line))
}

async fn list(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    RawQuery(query): RawQuery,
    namespace: Option<String>,
) -> Result<Response, Refusal> {
    let namespace = namespace.as_deref();
    let (store, tenant) = open_intact(&ruler, &headers, &[])?;
    // Only Grafana, which sends this parameter, also gets the groups from rule files, because it hides groups that are
    // not listed. Tools that sync rules would try to delete such groups.
    let is_grafana = query.is_some_and(|query| query.split('&').any(|pair| pair.starts_with("subtype=")));
    let mut from_files = if is_grafana {
        ruler.file_groups(&tenant)
    } else {
        Vec::new()
    };
    from_files.retain(|group| namespace.is_none_or(|namespace| namespace == group.file));
    if from_files.is_empty() {
        open(&ruler, &headers, namespace.as_slice())?;
    }
    let (mut text, mut current, lease) = (String::new(), None, ruler.listings.lease(&tenant));
    let (clock, prefix) = (
        &*ruler.env.clock,
        store::path(&[&[tenant.as_str()], namespace.as_slice()].concat()),
    );
    // A namespace may have the name of a file, and must be listed only once.
    let mut add = |namespace: String, group: Option<String>| {
        if current.as_ref() != Some(&namespace) {
            let _ = writeln!(text, "{}:", json!(namespace));
            for group in from_files.iter().filter(|group| group.file == namespace) {
                let _ = writeln!(text, "  - {}", group.to_json());
            }
            current = Some(namespace);
        }
        group.into_iter().for_each(|group| _ = writeln!(text, "  - {group}"));
    };
    let mut files = BTreeSet::from_iter(from_files.iter().map(|group| group.file.clone()));
    let bytes = from_files.iter().map(|group| group.bytes).sum();
    lease.clone().scope(async { quota::hold(bytes) }).await?;
    for object in in_time(clock, store.list(&prefix)).await? {
        let _permit = ruler.api_gate.enter(&tenant).await;
        let Some(group) = in_time(clock, store.read(&object.location)).await? else {
            continue;
        };
        let group = offload(&*ruler.env.spawn, "rule-group-listing", move || one_line(&group));
        let group = lease.clone().scope(group).await.transpose()?.flatten();
        let (Some([_, namespace, _]), Some(group)) = (store::names(&object.location), group) else {
            continue;
        };
        files.remove(&namespace);
        add(namespace, Some(group));
    }
    files.into_iter().for_each(|file| add(file, None));
    match (text.is_empty(), namespace) {
        (true, Some(_)) => Err(not_found()),
        (true, None) => Ok(yaml("{}\n")),
        (false, _) => Ok(yaml(Bytes::from_owner(Charged { text, _lease: lease }))),
    }
}

fn in_file(ruler: &Ruler, tenant: &Tenant, file: &str, name: &str) -> Option<Arc<spec::GroupSpec>> {
    (ruler.file_groups(tenant).into_iter()).find(|group| group.file == file && group.name == name)
}

async fn show(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    Path((namespace, group)): Path<(String, String)>,
) -> Result<Response, Refusal> {
    if let Some(group) = in_file(&ruler, &open(&ruler, &headers, &[])?.1, &namespace, &group) {
        return Ok(yaml(group.to_json().to_string()));
    }
    let (store, tenant) = open_intact(&ruler, &headers, &[&namespace, &group])?;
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
    let (_, tenant) = open(&ruler, &headers, &[])?;
    let _permit = ruler.api_gate.enter(&tenant).await;
    let text = config::decode_text(&body).map_err(invalid)?;
    let (clock, parse) = (
        &*ruler.env.clock,
        store::parse(&ruler.env, namespace.clone(), text.clone(), ruler.parser),
    );
    let late = || {
        invalid(format_args!(
            "parsing the group exceeds the time limit of {PARSE_TIME_MAX:?}"
        ))
    };
    let group = model::env::within(clock, PARSE_TIME_MAX, parse).await;
    let group = group.ok_or_else(late)?.map_err(invalid)?;
    let (store, tenant) = open(&ruler, &headers, &[&namespace, &group.name])?;
    if group.interval_ms.is_some_and(|interval| interval < INTERVAL_MIN_MS) || text.len() > GROUP_BYTES_MAX {
        return Err(invalid(format_args!(
            "a group needs an interval of at least 1s and at most {GROUP_BYTES_MAX} bytes"
        )));
    }
    // The group from the file takes precedence, so a stored group of the same name would never run.
    if in_file(&ruler, &tenant, &namespace, &group.name).is_some() {
        return Err(invalid("this group is defined in a rule file; change it there"));
    }
    ruler.check_room(&tenant, &group).map_err(invalid)?;
    let path = store::path(&[tenant.as_str(), &namespace, &group.name]);
    let existing = in_time(clock, store.list(&store::path(&[tenant.as_str()]))).await?;
    if existing.len() >= TENANT_GROUPS_MAX && existing.iter().all(|object| object.location != path) {
        return Err(invalid(format_args!(
            "the tenant has reached the limit of {TENANT_GROUPS_MAX} rule groups"
        )));
    }
    in_time(clock, store.0.put(&path, text.clone().into())).await?;
    ruler.apply(vec![(path, Some((text, Ok(group))))]).await;
    accepted()
}

/// Deletes a namespace or one of its groups.
async fn delete(
    State(ruler): State<Arc<Ruler>>,
    headers: HeaderMap,
    Path(names): Path<Vec<String>>,
) -> Result<Response, Refusal> {
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    let (store, tenant) = open_intact(&ruler, &headers, &names)?;
    let clock = &*ruler.env.clock;
    let mut objects = in_time(clock, store.list(&store::path(&[tenant.as_str(), names[0]]))).await?;
    let selected = store::path(&[&[tenant.as_str()], &names[..]].concat());
    objects.retain(|object| object.location.prefix_matches(&selected));
    if objects.is_empty() {
        return Err(not_found());
    }
    if !ruler.has_lost(None) {
        in_time(clock, store.mark()).await?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use model::{
        memory::{Budget, Consumer},
        quota::Quota,
    };

    #[tokio::test]
    async fn yaml_alias_expansion_is_bounded_by_the_group_size_limit_and_the_memory_quota() {
        let group = |count| {
            let aliases: String = (0..count).map(|number| format!(", l{number}: *x")).collect();
            format!("{{name: g, labels: {{a: &x {}{aliases}}}}}", "v".repeat(50_000))
        };
        let parse = |count| spec::parse_group("f", &Node::parse(&group(count)).unwrap(), Default::default());
        assert!(parse(80).is_ok() && parse(90).unwrap_err().to_string().contains("4194304 bytes"));
        let lease = Quota::new(&Budget::new(16 << 20), Consumer::Reads, 0).lease(&Tenant::default());
        let listed = lease.scope(async { (0..10).take_while(|_| one_line(&group(9)).is_ok()).count() });
        assert_eq!(listed.await, 2);
    }
}
