//! Credential providers, each against a mock on loopback.

use crate::bucket::mock::{Mock, bucket_ls};
use model::env::Fs as _;
use serde_json::json;
use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering::SeqCst},
};
use storage::disk::Disk;
use tempfile::TempDir;

const EXPIRY: &str = "2100-01-01T00:00:00Z";

fn file(dir: &TempDir, name: &str, text: &str) -> String {
    let path = dir.path().join(name);
    Disk.create(&path).unwrap().append(text.as_bytes()).unwrap();
    path.display().to_string()
}

#[tokio::test(flavor = "multi_thread")]
async fn each_aws_credential_source_is_used_to_sign_requests() {
    let mock = Mock::start(|request| {
        let keys =
            |id| json!({"AccessKeyId": id, "SecretAccessKey": "s", "Token": "t", "Expiration": EXPIRY}).to_string();
        let role = |action, id| {
            format!(
                "<R><{action}Result><Credentials><AccessKeyId>{id}</AccessKeyId><SecretAccessKey>s</SecretAccessKey>\
             <SessionToken>t</SessionToken><Expiration>{EXPIRY}</Expiration></Credentials></{action}Result></R>"
            )
        };
        let has = |text| request.contains(text);
        (
            200,
            match () {
                () if has("WebIdentityToken=jwt") => role("AssumeRoleWithWebIdentity", "web"),
                () if has("Credential=named/") && has("RoleArn=arn") && has("ExternalId=x") => {
                    role("AssumeRole", "assumed")
                }
                () if has("/container") && has("authorization: pass") => keys("container"),
                () if has("/security-credentials/role") => keys("instance"),
                () if has("/latest/") => "role".to_owned(),
                () => "<ListBucketResult/>".to_owned(),
            },
        )
    })
    .await;
    let (dir, url) = (TempDir::new().unwrap(), &*mock.url);
    let jwt = file(&dir, "jwt", "jwt");
    let keys = file(
        &dir,
        "keys",
        "[default]\naws_access_key_id=usual\naws_secret_access_key=s\n\
        [a]\r\naws_access_key_id = named # note\r\naws_secret_access_key = s\r\n",
    );
    let config = file(
        &dir,
        "config",
        &format!(
            "[profile role]\nrole_arn=arn\nsource_profile=a\nexternal_id=x\n\
        [profile web]\nrole_arn=arn\nweb_identity_token_file={jwt}\n\
        [profile sso]\nsso_session=s\n[profile loop]\nrole_arn=arn\nsource_profile=loop\n"
        ),
    );
    let profile = |name| {
        vec![
            ("AWS_SHARED_CREDENTIALS_FILE", &*keys),
            ("AWS_CONFIG_FILE", &*config),
            ("AWS_PROFILE", name),
        ]
    };
    let document = format!("{{type: S3, config: {{bucket: b, endpoint: '{url}', sts_endpoint: '{url}'}}}}");
    let (container, elsewhere) = (format!("{url}/container"), format!("{url}/elsewhere"));
    for (mut variables, id) in [
        (profile(""), "usual"),
        (profile("a"), "named"),
        (profile("role"), "assumed"),
        (profile("web"), "web"),
        (
            vec![("AWS_WEB_IDENTITY_TOKEN_FILE", &*jwt), ("AWS_ROLE_ARN", "arn")],
            "web",
        ),
        (
            vec![
                ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*container),
                ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "pass"),
            ],
            "container",
        ),
        (vec![("AWS_EC2_METADATA_DISABLED", "false")], "instance"),
    ] {
        variables.push(("AWS_ENDPOINT_URL_S3", &elsewhere));
        bucket_ls(&document, &variables).await.unwrap();
        mock.assert_last(&["GET /b?", &format!("Credential={id}/")]);
    }
    for (name, part) in [
        ("sso", "sso_session is not supported"),
        ("loop", "cycle"),
        ("absent", "neither"),
    ] {
        let error = bucket_ls(&document, &profile(name)).await.unwrap_err();
        assert!(error.contains(part), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn each_google_account_type_obtains_an_access_token() {
    let mock = Mock::start(|request| {
        let has = |text| request.contains(text);
        (
            200,
            match () {
                () if has("GET /subject") && has("a: b") => json!({"id": "jwt"}).to_string(),
                () if has("subject_token=jwt") && has("audience=pool") => {
                    json!({"access_token": "federated"}).to_string()
                }
                () if has("refresh_token=r") => json!({"access_token": "user"}).to_string(),
                () if has("POST /as") && has("Bearer federated") => {
                    json!({"accessToken": "impersonated", "expireTime": EXPIRY}).to_string()
                }
                () => "<ListBucketResult><Contents><Key>a//b</Key></Contents></ListBucketResult>".to_owned(),
            },
        )
    })
    .await;
    let (dir, url) = (TempDir::new().unwrap(), &*mock.url);
    let external = json!({
        "type": "external_account", "audience": "pool", "subject_token_type": "jwt", "token_url": url,
        "credential_source": {"file": file(&dir, "jwt", "jwt\n")},
    });
    let mut impersonating = external.clone();
    impersonating["service_account_impersonation_url"] = format!("{url}/as").into();
    impersonating["credential_source"] = json!({
        "url": format!("{url}/subject"), "headers": {"a": "b"},
        "format": {"type": "json", "subject_token_field_name": "id"},
    });
    let user = json!({
        "type": "authorized_user", "client_id": "c", "client_secret": "s", "refresh_token": "r", "token_uri": url,
    });
    for (account, token) in [(external, "federated"), (impersonating, "impersonated"), (user, "user")] {
        let account = account.to_string();
        for (inline, path) in [(&*account, ""), ("", &*file(&dir, token, &account))] {
            let document = json!({"type": "GCS", "config": {"bucket": "bb", "service_account": inline}});
            let variables = [("STORAGE_EMULATOR_HOST", url), ("GOOGLE_APPLICATION_CREDENTIALS", path)];
            bucket_ls(&document.to_string(), &variables).await.unwrap();
            mock.assert_last(&["GET /bb?", &format!("Bearer {token}")]);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn azure_credentials_in_the_document_override_the_environment() {
    let mock = Mock::start(|request| match request.contains("client_secret=PLANTED") {
        true => (200, json!({"access_token": "app", "expires_in": 3600}).to_string()),
        false if request.contains("/denied") => (403, "AuthenticationFailed".to_owned()),
        false => (
            200,
            "\u{feff}<EnumerationResults><Blobs><Blob><Name>a//b</Name></Blob></Blobs></EnumerationResults>".to_owned(),
        ),
    })
    .await;
    let url = &*mock.url;
    let connection = |rest| format!("storage_connection_string: 'BlobEndpoint={url}/a;{rest};'");
    let variables = [("AZURE_STORAGE_TOKEN", "other"), ("AZURE_AUTHORITY_HOST", url)];
    for (fields, sent) in [
        (connection("AccountName=a;AccountKey=PLANTEDA"), "SharedKey a:"),
        (
            connection("SharedAccessSignature=sv=1&sig=PLANTED%2B"),
            "sig=PLANTED%2B",
        ),
        (
            format!("endpoint: '{url}/a', az_tenant_id: t, client_id: c, client_secret: PLANTED"),
            "Bearer app",
        ),
    ] {
        let document = |name| format!("{{type: AZURE, config: {{storage_account: a, container: {name}, {fields}}}}}");
        bucket_ls(&document("c"), &variables).await.unwrap();
        mock.assert_last(&["GET /a/c?", sent]);
        let error = bucket_ls(&document("denied"), &variables).await.unwrap_err();
        assert!(
            error.contains("AuthenticationFailed") && !error.contains("PLANTED"),
            "{error}"
        );
    }
}

/// A metadata service that has no IMDSv2 and issues the keys `key0`, `key1` and so on, until `issued_max`. It is also a
/// store that fails with each of `codes` in turn.
async fn instance(issued_max: usize, codes: &'static [&str]) -> (Mock, String) {
    let counts = Arc::<[AtomicUsize; 2]>::default();
    let mock = Mock::start(move |request| match () {
        () if request.starts_with("PUT") => (503, String::new()),
        () if request.contains("/role") => match counts[0].fetch_add(1, SeqCst) {
            number if number < issued_max => {
                let id = format!("key{number}");
                (
                    200,
                    json!({"AccessKeyId": id, "SecretAccessKey": "s", "Expiration": EXPIRY}).to_string(),
                )
            }
            _ => (403, String::new()),
        },
        () if request.contains("/latest/") => (200, "role\n".to_owned()),
        () => match codes.get(counts[1].fetch_add(1, SeqCst)) {
            Some(code) => (400, format!("<Error><Code>{code}</Code></Error>")),
            None => (200, "<ListBucketResult/>".to_owned()),
        },
    })
    .await;
    let config = json!({"bucket": "b", "region": "r", "endpoint": mock.url, "sts_endpoint": mock.url});
    (mock, json!({"type": "S3", "config": config}).to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_errors_are_retried_with_renewed_keys_or_else_the_previous_ones() {
    for (issued_max, id) in [(2, "Credential=key1/"), (1, "Credential=key0/")] {
        let (mock, document) = instance(issued_max, &["Throttling", "ExpiredToken"]).await;
        bucket_ls(&document, &[("AWS_EC2_METADATA_DISABLED", "false")])
            .await
            .unwrap();
        mock.assert_last(&["GET /b?", id]);
    }
    let (_mock, document) = instance(0, &["InvalidArgument"]).await;
    assert!(bucket_ls(&document, &[]).await.unwrap_err().contains("InvalidArgument"));
}

#[tokio::test(flavor = "multi_thread")]
async fn malformed_tokens_give_an_error_and_a_final_newline_does_not() {
    let (dir, (mock, s3)) = (TempDir::new().unwrap(), instance(1, &[]).await);
    let (url, role) = (&*mock.url, format!("{}/role", mock.url));
    let (good, bad) = (file(&dir, "good", "a\n"), file(&dir, "bad", "a\nb"));
    let container = |file| {
        [
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", &*role),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", file),
        ]
    };
    bucket_ls(&s3, &container(&*good)).await.unwrap();
    let azure = format!("{{type: AZURE, config: {{storage_account: a, container: c, endpoint: '{url}'}}}}");
    for (document, variables) in [
        (&s3, &container(&*bad)[..]),
        (&azure, &[("AZURE_STORAGE_TOKEN", "a\nb")]),
        (&azure, &[("AZURE_STORAGE_TOKEN", "a"), ("AZURE_TENANT_ID", "a\n")]),
    ] {
        let error = bucket_ls(document, variables).await.unwrap_err();
        assert!(error.contains("line break") && !error.contains("panic"), "{error}");
    }
}
