//! A scripted HTTP server, and a way to run the binary that keeps it on loopback.

use axum::{
    Router,
    http::{Response, request::Parts},
};
use std::{
    process::Command,
    sync::{Arc, Mutex},
};

/// An HTTP server whose responses come from a function. The function sees each request as text: the request line, the
/// headers and the body.
pub(crate) struct Mock {
    pub(crate) url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Mock {
    #[expect(clippy::disallowed_methods, reason = "a test's server")]
    pub(crate) async fn start(respond: impl Fn(&str) -> (u16, String) + Clone + Send + Sync + 'static) -> Self {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let requests = Arc::<Mutex<Vec<String>>>::default();
        let log = requests.clone();
        let router = Router::new().fallback(move |head: Parts, body: String| async move {
            let headers = head
                .headers
                .iter()
                .map(|(name, value)| format!("{name}: {}\n", value.to_str().unwrap()));
            let request = format!("{} {}\n{}\n{body}", head.method, head.uri, headers.collect::<String>());
            let (status, body) = respond(&request);
            log.lock().unwrap().push(request);
            let code = if status == 404 { &body } else { "" };
            Response::builder()
                .status(status)
                .header("x-ms-error-code", code)
                .body(body)
                .unwrap()
        });
        tokio::spawn(async move { axum::serve(listener, router).await });
        Self { url, requests }
    }

    pub(crate) fn requests(&self) -> Vec<String> {
        self.requests.lock().unwrap().clone()
    }

    #[track_caller]
    pub(crate) fn assert_last(&self, parts: &[&str]) {
        let last = self.requests().pop().unwrap();
        assert!(
            parts.iter().all(|part| last.contains(part)),
            "expected {parts:?} in {last}"
        );
    }
}

/// Returns a function that creates commands for the binary with an empty environment, and a mock proxy. The commands
/// send requests for any host but loopback to the proxy, which refuses them, so a broken credential chain cannot reach
/// a cloud or metadata service.
pub(crate) async fn confined() -> (impl Fn() -> Command, Mock) {
    let proxy = Mock::start(|_| (403, String::new())).await;
    let url = proxy.url.clone();
    let command = move || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_narthex"));
        command.env_clear().envs([
            ("HTTP_PROXY", &*url),
            ("HTTPS_PROXY", &url),
            ("AWS_EC2_METADATA_DISABLED", "true"),
            ("AWS_METADATA_ENDPOINT", &url),
        ]);
        command
    };
    (command, proxy)
}

/// Runs `tools bucket ls` and returns its standard error: as `Ok` if the command succeeded, otherwise as `Err`.
pub(crate) async fn bucket_ls(document: &str, variables: &[(&str, &str)]) -> Result<String, String> {
    let (narthex, proxy) = confined().await;
    let output = narthex()
        .args(["tools", "bucket", "ls", "--objstore.config", document])
        .envs(variables.iter().copied())
        .output()
        .unwrap();
    assert_eq!(proxy.requests(), [""; 0]);
    let log = String::from_utf8(output.stderr).unwrap();
    if output.status.success() { Ok(log) } else { Err(log) }
}

#[tokio::test(flavor = "multi_thread")]
async fn confined_test_binary_sends_requests_for_other_hosts_to_the_mock_proxy() {
    let (narthex, proxy) = confined().await;
    let url = "http://bucket.invalid";
    let document = format!("{{type: S3, config: {{bucket: b, endpoint: '{url}', access_key: k, secret_key: s}}}}");
    narthex()
        .args(["tools", "bucket", "ls", "--objstore.config", &document])
        .output()
        .unwrap();
    proxy.assert_last(&[url]);
}
