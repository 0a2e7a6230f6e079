//! The parts of the InfluxDB API that clients use around their writes: connection checks, databases and errors.

use super::{HEALTH_PATH, INFLUX_PATHS, INFLUX_QUERY_PATH, PING_PATH};
use axum::{
    Json,
    extract::Request,
    response::{IntoResponse, Response},
};
use formats::text::influx::DEFAULT_POLICY;
use http::{HeaderMap, HeaderValue, StatusCode, Uri, header};
use serde_json::{Value, json};

/// The InfluxDB version to report. Clients choose their behaviour by this number, and this version has both the v1 and
/// v2 write APIs.
const VERSION: &str = "1.8.10";

/// Maximum size of a form body with InfluxQL statements, in bytes.
const FORM_BYTES_MAX: usize = 16 << 10;

/// Whether a route belongs to the InfluxDB API.
pub fn is_influx_route(route: &str) -> bool {
    INFLUX_PATHS.contains(&route) || [PING_PATH, HEALTH_PATH, INFLUX_QUERY_PATH].contains(&route)
}

/// An error response. Clients of InfluxDB 1 read `error`, and those of InfluxDB 2 `code` and `message`.
pub fn influx_error(status: StatusCode, mut headers: HeaderMap, message: &str) -> Response {
    let code = match status.as_u16() {
        401 => "unauthorized",
        403 => "forbidden",
        413 => "request too large",
        415 => "unsupported media type",
        429 => "too many requests",
        500.. => "unavailable",
        _ => "invalid",
    };
    headers.remove(header::CONTENT_TYPE);
    let body = json!({"code": code, "message": message, "error": message});
    (status, headers, Json(body)).into_response()
}

pub(super) async fn with_version(mut response: Response) -> Response {
    let headers = response.headers_mut();
    headers.insert("x-influxdb-version", HeaderValue::from_static(VERSION));
    headers.insert("x-influxdb-build", HeaderValue::from_static("OSS"));
    response
}

fn parameter(form: &[u8], wanted: &str) -> Option<String> {
    form_urlencoded::parse(form).find_map(|(name, value)| (name == wanted).then(|| value.into_owned()))
}

pub(super) async fn ping(uri: Uri) -> Response {
    match parameter(uri.query().unwrap_or_default().as_bytes(), "verbose").as_deref() {
        None | Some("" | "0" | "false") => StatusCode::NO_CONTENT.into_response(),
        Some(_) => Json(json!({"version": VERSION})).into_response(),
    }
}

pub(super) async fn health() -> Json<Value> {
    Json(json!({"name": "influxdb", "message": "ready for writes", "status": "pass", "checks": [], "version": VERSION}))
}

pub(super) async fn query(request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let Ok(form) = axum::body::to_bytes(body, FORM_BYTES_MAX).await else {
        let message = format!("the request body is incomplete or exceeds {FORM_BYTES_MAX} bytes");
        return influx_error(StatusCode::PAYLOAD_TOO_LARGE, HeaderMap::new(), &message);
    };
    let get = |name| parameter(&form, name).or_else(|| parameter(parts.uri.query()?.as_bytes(), name));
    match results(&get("q").unwrap_or_default(), get("db").as_deref()) {
        Ok(results) => Json(json!({"results": results})).into_response(),
        Err(message) => influx_error(StatusCode::BAD_REQUEST, HeaderMap::new(), message),
    }
}

/// Returns the results of the InfluxQL `statements` that clients send before writing. A database is only the label
/// `db`, so every database exists and creating one does nothing.
fn results(statements: &str, database: Option<&str>) -> Result<Vec<Value>, &'static str> {
    const STATEMENTS_MAX: usize = 16;
    let mut is_quoted = false;
    let statements = statements.split(|character| {
        is_quoted ^= character == '"';
        character == ';' && !is_quoted
    });
    let mut results = Vec::new();
    for (id, statement) in statements.filter(|text| !text.trim().is_empty()).enumerate() {
        if id == STATEMENTS_MAX {
            return Err("more than 16 statements");
        }
        let statement = statement.to_ascii_uppercase();
        let words: Vec<&str> = statement.split_whitespace().take(4).collect();
        let mut unquoted = statement.split('"').step_by(2).flat_map(str::split_whitespace);
        let has_policy = unquoted.any(|word| word == "WITH");
        let table = |series| json!({"statement_id": id, "series": [series]});
        results.push(match words[..] {
            ["CREATE", "DATABASE", _, ..] if !has_policy => json!({"statement_id": id}),
            ["CREATE", "DATABASE", _, ..] | ["CREATE" | "ALTER", "RETENTION", "POLICY", _] => {
                let text = "a retention policy is only the label rp; the server's --retention applies";
                json!({"statement_id": id, "messages": [{"level": "warning", "text": text}]})
            }
            ["SHOW", "DATABASES"] => {
                let values = Vec::from_iter(database.filter(|name| !name.is_empty()).map(|name| [name]));
                table(json!({"name": "databases", "columns": ["name"], "values": values}))
            }
            ["SHOW", "RETENTION", "POLICIES", ..] => table(json!({
                "columns": ["name", "duration", "shardGroupDuration", "replicaN", "default"],
                "values": [[DEFAULT_POLICY, "0s", "168h0m0s", 1, true]],
            })),
            _ => {
                return Err(
                    "InfluxQL is supported only to create and list databases; query with PromQL at /api/v1/query",
                );
            }
        });
    }
    match results.is_empty() {
        true => Err("missing required parameter \"q\""),
        false => Ok(results),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn create_and_show_databases_succeed_and_other_statements_are_refused() {
        let created = results(r#"create database "a;b"; SHOW DATABASES;"#, Some("home")).unwrap();
        assert_eq!(created[0], json!({"statement_id": 0}));
        assert_eq!(created[1]["series"][0]["values"], json!([["home"]]));
        let with_policy = results(r#"CREATE DATABASE "a b" WITH DURATION 1d"#, None).unwrap();
        assert_eq!(with_policy[0]["messages"][0]["level"], "warning");
        for statement in ["", "CREATE DATABASE", "DROP DATABASE a", "SELECT * FROM cpu"] {
            assert!(results(statement, None).is_err(), "{statement}");
        }
    }
}
