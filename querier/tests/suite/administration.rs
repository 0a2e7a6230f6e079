//! Tests the admin API for deletions and snapshots: disabled, enabled and failing.

use crate::common::{api::Api, fleet};
use futures::future::BoxFuture;
use http::{Method, StatusCode};
use model::{
    admin::{AdminError, Administer, Deleted, Rest},
    matcher::Matcher,
    tenant::Tenant,
    time::TimeRange,
};
use querier::QuerierSettings;
use serde_json::json;
use std::sync::Arc;
use tracing_mutex::parkinglot::Mutex;

/// A fake that records its calls and returns the configured outcome.
#[derive(Default)]
struct FakeAdmin {
    calls: Mutex<Vec<String>>,
    rest: Rest,
    error: Option<AdminError>,
}

impl FakeAdmin {
    fn record<T>(&self, call: String, outcome: T) -> BoxFuture<'_, Result<T, AdminError>>
    where
        T: Send + 'static,
    {
        self.calls.lock().push(call);
        let outcome = self.error.clone().map_or(Ok(outcome), Err);
        Box::pin(async move { outcome })
    }
}

impl Administer for FakeAdmin {
    fn delete_series<'a>(
        &'a self,
        tenant: &'a Tenant,
        selectors: Vec<Vec<Matcher>>,
        range: TimeRange,
    ) -> BoxFuture<'a, Result<Deleted, AdminError>> {
        let deleted = Deleted {
            series: 1,
            rest: self.rest.clone(),
        };
        self.record(
            format!("delete {tenant} {selectors:?} {}..{}", range.min, range.max),
            deleted,
        )
    }

    fn clean_tombstones<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), AdminError>> {
        self.record(format!("clean {tenant}"), ())
    }

    fn snapshot<'a>(&'a self, tenant: &'a Tenant, skip_head: bool) -> BoxFuture<'a, Result<String, AdminError>> {
        self.record(
            format!("snapshot {tenant} {skip_head}"),
            "20240301T000000Z-1".to_owned(),
        )
    }
}

fn api(fake: &Arc<FakeAdmin>) -> Api {
    let admin: Arc<dyn Administer> = fake.clone();
    Api::administered(fleet().shared(), QuerierSettings::default(), Some(admin))
}

const PATHS: [&str; 3] = ["delete_series?match[]=up", "clean_tombstones", "snapshot"];

async fn call(api: &Api, method: Method, path: &str) -> crate::common::api::Reply {
    api.call(method, &format!("/api/v1/admin/tsdb/{path}"), &[], "").await
}

#[tokio::test]
async fn admin_routes_fail_when_the_admin_api_is_disabled() {
    let off = Api::new(fleet());
    for path in PATHS {
        for method in [Method::POST, Method::PUT] {
            call(&off, method, path)
                .await
                .fails(500, "unavailable", "admin APIs disabled");
        }
        assert_eq!(
            call(&off, Method::GET, path).await.status,
            StatusCode::METHOD_NOT_ALLOWED,
            "a link or an image must never change anything"
        );
    }
}

#[tokio::test]
async fn each_admin_operation_reaches_the_handler_with_its_arguments() {
    let fake = Arc::new(FakeAdmin::default());
    let api = api(&fake);
    let uri = "/api/v1/admin/tsdb/delete_series";
    let reply = api
        .post(
            uri,
            "match[]=up{job=\"node\"}&match[]={__name__=~\"a.*\"}&start=1.5&end=2",
        )
        .await;
    assert_eq!((reply.status, reply.body.len()), (StatusCode::NO_CONTENT, 0));
    let reply = api.post(uri, "match[]=up&start=2&end=1").await;
    assert!(reply.status == StatusCode::NO_CONTENT && reply.headers.contains_key("warning"));
    // A PUT may also carry a form, here for another tenant.
    let headers = [
        ("content-type", "application/x-www-form-urlencoded"),
        ("thanos-tenant", "a"),
    ];
    let reply = api.call(Method::PUT, uri, &headers, "match[]=old").await;
    assert_eq!(reply.status, StatusCode::NO_CONTENT);
    assert_eq!(
        call(&api, Method::POST, "clean_tombstones").await.status,
        StatusCode::NO_CONTENT
    );
    for path in ["snapshot", "snapshot?skip_head=true"] {
        let name = call(&api, Method::POST, path).await.data();
        assert_eq!(name, json!({"name": "20240301T000000Z-1"}));
    }
    assert_eq!(
        *fake.calls.lock(),
        [
            "delete default-tenant [[job=\"node\", __name__=\"up\"], [__name__=~\"a.*\"]] 1500..2000",
            "delete a [[__name__=\"old\"]] -9223309901257974000..9223309901257974999",
            "clean default-tenant",
            "snapshot default-tenant false",
            "snapshot default-tenant true",
        ]
    );
}

#[tokio::test]
async fn deletion_rejects_unknown_parameters_that_look_restrictive_and_warns_of_others() {
    let fake = Arc::new(FakeAdmin::default());
    let api = api(&fake);
    let (uri, json) = (
        "/api/v1/admin/tsdb/delete_series?match[]=up",
        [("content-type", "application/json")],
    );
    for name in [
        "dry-run",
        "DryRun",
        "prge",
        "strat",
        "ends",
        "end_time",
        "from",
        "match",
        "extra_label",
    ] {
        let reply = api.call(Method::POST, &format!("{uri}&{name}=1"), &[], "").await;
        assert_eq!(reply.status, 400, "{name}");
    }
    assert_eq!(api.call(Method::POST, uri, &json, r#"{"end": 5}"#).await.status, 400);
    assert_eq!(*fake.calls.lock(), [""; 0]);
    for (parameter, body) in [("&_=1", ""), ("&timeout=5s", ""), ("&authKey=a", ""), ("", "{}")] {
        let reply = api.call(Method::POST, &format!("{uri}{parameter}"), &json, body).await;
        assert_eq!(reply.status, StatusCode::NO_CONTENT, "{parameter}");
        assert!(reply.headers["warning"].to_str().unwrap().contains("was ignored"));
    }
}

#[tokio::test]
async fn invalid_admin_requests_are_rejected_without_reaching_the_handler() {
    let fake = Arc::new(FakeAdmin::default());
    let api = api(&fake);
    let cases = [
        ("delete_series", "no match[] parameter provided"),
        (
            "delete_series?match[]=up&dryrun=true",
            "unknown parameter \"dryrun\"; the parameters are match[], start, end, dry_run, purge",
        ),
        (
            "delete_series?match[]=up&start=2&end=1&dry_run=true",
            "invalid parameter \"end\": it must not be before start",
        ),
        (
            "delete_series?match[]=up&dry_run",
            "invalid parameter \"dry_run\": it must have one value, true or false",
        ),
        (
            "delete_series?match[]=up&dry_run=false&dry_run=true",
            "invalid parameter \"dry_run\": it must have one value, true or false",
        ),
        (
            "delete_series?match[]=up&dry_run=yes",
            "invalid parameter \"dry_run\": cannot parse \"yes\" to a bool",
        ),
        (
            "cancel_deletion",
            "invalid parameter \"id\": the id of one deletion is required",
        ),
        (
            "cancel_deletion?id=7",
            "invalid parameter \"id\": the tenant has no deletion \"7\"",
        ),
        (
            "delete_series?match[]=up{",
            "invalid parameter \"match[]\": 1:4: parse error: unexpected end of input inside braces",
        ),
        // One valid selector does not excuse an invalid one.
        (
            "delete_series?match[]=up&match[]={a=~%22.*%22}",
            "invalid parameter \"match[]\": match[] must contain at least one non-empty matcher",
        ),
        (
            "delete_series?match[]=up&start=x",
            "invalid parameter \"start\": invalid time value for 'start': cannot parse \"x\" to a valid timestamp",
        ),
        (
            "snapshot?skip_head=maybe",
            "invalid parameter \"skip_head\": unable to parse boolean: strconv.ParseBool: parsing \"maybe\": invalid syntax",
        ),
    ];
    for (path, text) in cases {
        call(&api, Method::POST, path).await.fails(400, "bad_data", text);
    }
    assert_eq!(*fake.calls.lock(), [""; 0]);
}

#[tokio::test]
async fn a_deletion_warns_of_what_completes_later_and_fails_with_what_does_not() {
    let delete = async |undone| {
        let warnings = vec!["a member is down".to_owned()];
        let fake = Arc::new(FakeAdmin {
            rest: Rest { undone, warnings },
            ..FakeAdmin::default()
        });
        call(&api(&fake), Method::POST, PATHS[0]).await
    };
    let reply = delete(Vec::new()).await;
    assert_eq!(reply.json()["warnings"], json!(["a member is down"]));
    assert_eq!(reply.data(), json!({}));
    let text = "the deletion is incomplete: a block is unreadable. a member is down";
    (delete(vec!["a block is unreadable".to_owned()]).await).fails(500, "internal", text);
}

#[tokio::test]
async fn only_temporary_admin_errors_carry_retry_after() {
    let cases = [
        (AdminError::Unavailable("starting".into()), 503, "unavailable"),
        (AdminError::Storage("disk full".into()), 500, "internal"),
    ];
    for (error, code, kind) in cases {
        let fake = Arc::new(FakeAdmin {
            error: Some(error.clone()),
            ..FakeAdmin::default()
        });
        for path in PATHS {
            let reply = call(&api(&fake), Method::POST, path).await;
            reply.fails(code, kind, &error.to_string());
            assert_eq!(reply.headers.contains_key("retry-after"), code == 503);
        }
    }
}

#[tokio::test]
async fn a_dry_run_counts_each_sample_once_and_deletes_nothing() {
    let fake = Arc::new(FakeAdmin::default());
    let api = api(&fake);
    let total = async |query: &str| {
        let result = api
            .post("/api/v1/query", &format!("query={query}&time=4000000000&dedup=false"))
            .await;
        result.data()["result"][0]["value"][1]
            .as_str()
            .unwrap()
            .parse::<u64>()
            .unwrap()
    };
    let series = total("count(count_over_time(up[200y]))").await;
    let samples = total("sum(count_over_time(up[200y]))").await;
    let path = "delete_series?match[]=up&match[]=up{job=\"node\"}&dry_run=true".replace('"', "%22");
    let counted = call(&api, Method::POST, &path).await.data();
    assert_eq!(
        (&counted["series"], &counted["samples"]),
        (&json!(series), &json!(samples))
    );
    let nothing = call(&api, Method::POST, "delete_series?match[]=absent&dry_run=1").await;
    assert_eq!(
        nothing.data(),
        json!({"series": 0, "samples": 0, "downsampledWindows": 0})
    );
    let (uri, body) = ("/api/v1/admin/tsdb/delete_series?match[]=up", r#"{"dry_run": true}"#);
    let headers = [("content-type", "application/json"), ("content-length", "17")];
    let reply = api.call(Method::POST, uri, &headers, body).await;
    reply.fails(
        400,
        "bad_data",
        "the request body must be application/x-www-form-urlencoded",
    );
    assert_eq!(*fake.calls.lock(), [""; 0]);
}
