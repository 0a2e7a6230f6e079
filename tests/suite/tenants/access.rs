//! Tests roles, the audit log, cross-site requests, and that a configuration reload cannot remove a listener's
//! protection.

use super::{Server, body, certificate, client, file, start, status, web_config};
use loadtest::harness::wait::until_async;
use node::server::auth::{Permission, ROUTES};
use reqwest::{Client, Method, RequestBuilder};
use std::{path::Path, process::Command};

const TLS: &str = "tls_server_config:
  cert_file: server.pem
  key_file: server.key
  client_ca_file: ca.pem
  client_auth_type: VerifyClientCertIfGiven
";

fn read(dir: &Path, name: &str) -> String {
    std::fs::read_to_string(dir.join(name)).unwrap()
}

/// A client with a new certificate of this common name, or with none if it is empty.
fn tls_client(dir: &Path, name: &str) -> Client {
    let own = if name.is_empty() { "server" } else { name };
    assert!(
        certificate(dir, own, &format!("/O=org/CN={own}")),
        "this test needs openssl"
    );
    let builder = client().tls_certs_only([reqwest::Certificate::from_pem(read(dir, "ca.pem").as_bytes()).unwrap()]);
    let pem = read(dir, &format!("{own}.key")) + &read(dir, &format!("{own}.pem"));
    let identity = reqwest::Identity::from_pem(pem.as_bytes()).unwrap();
    if name.is_empty() {
        builder
    } else {
        builder.identity(identity)
    }
    .build()
    .unwrap()
}

async fn text(request: RequestBuilder) -> String {
    request.send().await.unwrap().text().await.unwrap()
}

fn get(server: &Server, path: &str) -> RequestBuilder {
    server.client.get(server.url(path))
}

async fn wait_for_log(dir: &Path, phrase: &str) {
    until_async(phrase, || async { read(dir, "log").contains(phrase) }).await;
}

/// Returns whether `docs/reference/security.md` grants `permission` on `tenant` to a credential with this `role` and
/// these `tenants`. An empty `role` means a credential without a role restriction.
fn is_allowed(permission: Permission, role: &str, tenants: &str, tenant: &str) -> bool {
    let has = |needed| role.is_empty() || role == needed;
    let all = tenants == "'*'";
    let own = all || tenants.contains(tenant);
    match permission {
        Permission::Public | Permission::Authenticated => true,
        Permission::Write => has("write") && own,
        Permission::Read => has("read") && own,
        Permission::AdminTenant => has("admin") && own,
        Permission::ReadCluster => (has("read") || has("admin")) && all,
        Permission::AdminCluster => has("admin") && all,
    }
}

/// Calls every route for three tenants. Checks which calls are allowed, and that a credential limited to some tenants
/// never sees the name `hidden-tenant`.
async fn check_all_routes(
    server: &Server,
    role: &str,
    tenants: &str,
    request: impl Fn(Method, String) -> RequestBuilder,
) {
    for (permission, routes) in ROUTES {
        for (route, tenant) in routes
            .iter()
            .flat_map(|route| ["one", "two", "six"].map(|tenant| (route, tenant)))
        {
            let path = route
                .replace("{tenant}", tenant)
                .replace("{name}", "job")
                .replace("{*key}", "batch")
                .replace("{change}", "limits");
            let changes = matches!(
                permission,
                Permission::Write | Permission::AdminTenant | Permission::AdminCluster
            );
            let method = if changes { Method::POST } else { Method::GET };
            let call = match tenant {
                "two" => request(method, server.url(&format!("/t/two{path}"))),
                _ => request(method, server.url(&path)).header("X-Scope-OrgID", tenant),
            };
            // Only browsers get this page.
            let accept = if path == "/rules" { "text/html" } else { "*/*" };
            let response = call.header("Accept", accept).send().await.unwrap();
            let code = response.status().as_u16();
            let text = if code == 200 && path.ends_with("/live") {
                String::new()
            } else {
                response.text().await.unwrap()
            };
            let case = format!("{path} for {tenant} with role {role:?} of [{tenants}]: {code} {text}");
            let is_denied = code == 403 || text.contains("names two tenants");
            assert_eq!(!is_denied, is_allowed(*permission, role, tenants, tenant), "{case}");
            // Allow 404 for the UI's files, because their names depend on the build.
            assert!(
                code != 401 && (code != 404 || text.contains("The web UI has no such file")),
                "{case}"
            );
            assert!(tenants == "'*'" || !text.contains("hidden-tenant"), "{case}");
        }
    }
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn every_route_checks_role_and_tenant_of_every_kind_of_credential() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let grants = ["", "write", "read", "admin"]
        .map(|role| ["'*'", "one", "one, two"].map(|tenants| (role, tenants)))
        .concat();
    let [mut tokens, mut users, mut certificates] =
        ["bearer_tokens:\n", "basic_auth_users:\n", "client_certificates:\n"].map(String::from);
    for (number, (role, tenants)) in grants.iter().enumerate() {
        let grant = format!("tenants: [{tenants}], roles: [{role}]").replace(", roles: []", "");
        tokens += &format!("- {{token: id{number}, {grant}}}\n");
        users += &format!("  id{number}: {{password_hash: HASH, {grant}}}\n");
        certificates += &format!("- {{common_name: id{number}, {grant}}}\n");
    }
    let web = file(
        dir,
        "web.yml",
        &web_config(&[TLS, &tokens, &users, &certificates].concat()),
    );
    let flags = [
        "receive",
        "--web.config.file",
        &web,
        "--web.enable-admin-api",
        "--rule.enable-api",
        "--tenant.default=hidden-tenant",
    ];
    let server = start(dir, &flags, "https", tls_client(dir, "")).await;
    assert_eq!(status(server.write("m").bearer_auth("id0")).await, 204);
    let limits = serde_json::json!({"tenant": "hidden-tenant", "limits": {"active_series_max": 9}});
    let change = server
        .client
        .post(server.url("/api/v1/cluster/ring/limits"))
        .json(&limits);
    assert_eq!(status(change.bearer_auth("id0")).await, 200);

    let influx = tls_client(dir, "id0").post(server.url("/write?u=root&p=root"));
    assert_eq!(status(influx.body("n v=1")).await, 204);

    let unlisted = tls_client(dir, "unlisted");
    let document = text(get(&server, "/api/v1/openapi.yaml").bearer_auth("id0")).await;
    let paths = document
        .lines()
        .map(|line| line.trim_matches([' ', '"', ':']))
        .filter(|line| line.starts_with('/'));
    assert!(paths.clone().count() > 40, "{document}");
    for path in paths {
        let route = path.replace("{key}", "{*key}");
        let row = ROUTES.iter().find(|(_, routes)| routes.contains(&route.as_str()));
        let expected = if row.expect(path).0 == Permission::Public {
            if path == "/ping" { 204 } else { 200 }
        } else {
            401
        };
        assert_eq!(status(get(&server, path)).await, expected, "{path}");
        assert_eq!(status(unlisted.get(server.url(path))).await, expected, "{path}");
    }
    for (number, (role, tenants)) in grants.into_iter().enumerate() {
        let (id, plain) = (format!("id{number}"), |method, url| server.client.request(method, url));
        check_all_routes(&server, role, tenants, |method, url| {
            plain(method, url).bearer_auth(&id)
        })
        .await;
        check_all_routes(&server, role, tenants, |method, url| {
            plain(method, url).basic_auth(&id, Some("secret"))
        })
        .await;
        let certified = tls_client(dir, &id);
        check_all_routes(&server, role, tenants, |method, url| certified.request(method, url)).await;
    }
    for (token, expected) in [("id4", 403), ("id7", 200)] {
        assert_eq!(
            status(get(&server, "/t/one/prometheus/api/v1/labels").bearer_auth(token)).await,
            expected
        );
    }

    let tool = |arguments: &str| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_narthex"));
        let arguments = arguments.replace("URL", &server.url(""));
        command
            .current_dir(dir)
            .args(arguments.split(' '))
            .arg("--tls.ca=ca.pem")
            .output()
            .unwrap()
            .status
            .success()
    };
    file(dir, "token", "id9\n");
    assert!(tool("tools cut --server URL --token-file token"));
    assert!(!tool("tools cut --server URL --token id10"));
    assert!(tool(
        "tools ring show --server URL --tls.cert id9.pem --tls.key id9.key"
    ));
    assert!(tool(
        "healthcheck --url URL/metrics --tls.cert id6.pem --tls.key id6.key"
    ));
    let log = read(dir, "log");
    for record in [
        ["finished", "token #1\"", "active_series_max"],
        ["denied", "user id10", "status=403"],
    ] {
        assert!(
            log.lines().any(|line| record.iter().all(|part| line.contains(part))),
            "{record:?}"
        );
    }
}

#[tokio::test]
async fn server_without_auth_serves_tenant_paths_and_refuses_cross_site_changes() {
    let dir = tempfile::tempdir().unwrap();
    let server = start(
        dir.path(),
        &["--web.enable-admin-api"],
        "http",
        client().build().unwrap(),
    )
    .await;
    assert_eq!(status(server.post("/t/acme/api/v1/write", "m")).await, 204);
    let names = |tenant| get(&server, &format!("/t/{tenant}/api/v1/label/__name__/values"));
    assert!(text(names("acme")).await.contains("[\"m\"]"));
    assert!(text(names("other")).await.contains("[]"));
    assert_eq!(status(names("acme").header("X-Scope-OrgID", "other")).await, 400);
    for (name, value) in [
        ("Origin", "http://other.example"),
        ("Origin", "null"),
        ("Sec-Fetch-Site", "same-site"),
    ] {
        let post = |path| server.client.post(server.url(path)).header(name, value);
        assert_eq!(
            status(post("/api/v1/write").body(body(&[("__name__", "m")]))).await,
            403
        );
        assert_eq!(status(post("/prometheus/api/v1/admin/tsdb/snapshot")).await, 403);
        assert_eq!(status(post("/api/v1/query?query=1")).await, 200);
    }
    assert_eq!(status(server.write("m").header("Origin", server.url(""))).await, 204);
    assert!(
        text(get(&server, "/metrics"))
            .await
            .contains("narthex_http_requests_denied_total{reason=\"cross_site\"} 6")
    );
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn reload_applies_revocations_but_rejects_files_that_widen_access() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let kept = format!("{TLS}bearer_tokens:\n- token: agent\n  tenant: one\n  roles: [write]\n");
    let web = file(dir, "web.yml", &format!("{kept}- tenant: one\n  token: revoked\n"));
    let grpc = file(dir, "grpc.yml", TLS);
    let server = start(
        dir,
        &["--web.config.file", &web, "--grpc.config.file", &grpc],
        "https",
        tls_client(dir, ""),
    )
    .await;
    file(dir, "grpc.yml", "tls_config: {ca_file: ca.pem}\n");
    wait_for_log(dir, "removing TLS needs a restart").await;
    for (broken, error) in [
        (TLS, "removing all credentials"),
        (kept.trim_end_matches("  roles: [write]\n"), "removing roles"),
        (&format!("{kept}- tenant: one\n  token: r"), "truncated"),
        ("", "empty"),
    ] {
        file(dir, "web.yml", broken);
        wait_for_log(dir, error).await;
        assert_eq!(status(server.write("m")).await, 401);
        assert_eq!(status(get(&server, "/api/v1/labels").bearer_auth("agent")).await, 403);
        assert_eq!(status(server.write("m").bearer_auth("revoked")).await, 204);
    }
    let plain = server.url("/api/v1/write").replace("https", "http");
    assert_eq!(
        (
            status(server.client.get(&plain)).await,
            status(server.client.post(&plain)).await
        ),
        (426, 503)
    );
    file(dir, "web.yml", &kept);
    until_async("the token is revoked", || async {
        status(server.write("m").bearer_auth("revoked")).await == 401
    })
    .await;
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn prometheus_web_config_options_for_tls_headers_and_rate_limit_take_effect() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path();
    let (anonymous, agent) = (tls_client(dir, ""), tls_client(dir, "agent"));
    let config = serde_json::json!({
        "tls_server_config": {
            "cert": read(dir, "server.pem"), "key": read(dir, "server.key"), "client_ca": read(dir, "ca.pem"),
            "client_auth_type": "verifyclientcertifgiven", "client_allowed_sans": ["agent.example"],
        },
        "http_server_config": {"http2": false, "headers": {"X-Frame-Options": "deny"}},
        "rate_limit": {"interval": "1h", "burst": 1},
    });
    let web = file(dir, "web.yml", &config.to_string());
    let server = start(dir, &["--web.config.file", &web], "https", agent).await;
    for refused in [anonymous, tls_client(dir, "other")] {
        assert!(refused.get(server.url("/")).send().await.is_err());
    }
    let response = get(&server, "/").send().await.unwrap();
    assert_eq!(
        (response.status().as_u16(), response.version()),
        (200, reqwest::Version::HTTP_11)
    );
    assert_eq!(response.headers()["x-frame-options"], "deny");
    assert_eq!(
        (status(get(&server, "/")).await, status(server.write("m")).await),
        (429, 503)
    );
}
