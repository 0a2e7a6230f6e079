//! Tests TLS between real processes. A ring with one CA works like a plain-text ring, rejects other peers with a
//! helpful message, and reloads certificates without a restart. Also tests a querier's client certificate for its
//! endpoints.
#![expect(
    clippy::disallowed_methods,
    reason = "a test that starts processes and waits for them"
)]

mod limits;
mod lost_writes;

use loadtest::harness::{
    process::{Process, free_address, narthex_command},
    wait::until_async,
};
use model::sample::FloatSample;
use proto::{
    compression::snappy,
    remote_write::encode::{Points, V1Encoder},
};
use serde_json::Value;
use std::{
    fs::{File, read_to_string},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

/// A process that is killed when dropped.
struct Node {
    child: Process,
    http: SocketAddr,
    grpc: SocketAddr,
    log: PathBuf,
}

impl Node {
    /// Starts a receiver named `name`, reusing the addresses of `before` if given.
    fn start(dir: &Path, name: &str, before: Option<Node>, flags: &[&str]) -> Self {
        Self::start_as("receive", dir, name, before, flags)
    }

    fn start_as(role: &str, dir: &Path, name: &str, before: Option<Node>, flags: &[&str]) -> Self {
        let (http, grpc) = match before {
            Some(before) => (before.http, before.grpc),
            None => (free_address(), free_address()),
        };
        let log = dir.join(format!("{name}.log"));
        let data = dir.join(name);
        let mut command = narthex_command(&[role, "--endpoint.interval=1s"], &data, http, grpc);
        let child = Process::spawn(command.args(flags).stderr(File::create(&log).unwrap())).unwrap();
        Self { child, http, grpc, log }
    }

    async fn get(&self, path: &str) -> Option<String> {
        self.response(path)
            .await
            .filter(|(is_good, _)| *is_good)
            .map(|(_, text)| text)
    }

    /// Sends a GET and returns whether it succeeded, and the response body.
    async fn response(&self, path: &str) -> Option<(bool, String)> {
        let response = client().get(format!("http://{}{path}", self.http)).send().await.ok()?;
        let is_good = response.status().is_success();
        Some((is_good, response.text().await.ok()?))
    }

    /// Returns the number of active, reachable ring members.
    async fn reached(&self) -> usize {
        let ring = self.get("/api/v1/cluster/ring").await.unwrap_or_default();
        let ring: Value = serde_json::from_str(&ring).unwrap_or_default();
        let members = ring["members"].as_array().cloned().unwrap_or_default();
        let is_well = |member: &&Value| member["state"] == "ACTIVE" && member["reachable"] == true;
        members.iter().filter(is_well).count()
    }

    async fn write(&self, name: &str) -> u16 {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap();
        let floats = [FloatSample {
            at: now.as_millis() as i64,
            value: 1.0,
            start: 0,
        }];
        let mut encoder = V1Encoder::default();
        encoder.series(
            [("__name__", name)],
            Points {
                floats: &floats,
                ..Points::default()
            },
        );
        let url = format!("http://{}/api/v1/write", self.http);
        let request = client().post(url).header("content-encoding", "snappy");
        let response = request.body(snappy(&encoder.finish())).send().await;
        response.map_or(0, |response| response.status().as_u16())
    }

    async fn until_log_says(&self, phrase: &str) {
        until_async(phrase, || async {
            read_to_string(&self.log).is_ok_and(|log| log.contains(phrase))
        })
        .await;
    }

    /// Returns the number of samples replicated to other nodes.
    async fn sent(&self) -> f64 {
        let metrics = self.get("/metrics").await.unwrap_or_default();
        let lines = metrics
            .lines()
            .filter(|line| line.starts_with("narthex_receiver_peer_sent_samples_total"));
        lines
            .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
            .sum()
    }
}

pub(crate) fn client() -> reqwest::Client {
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = reqwest::Client::builder().no_proxy().timeout(Duration::from_secs(20));
    builder.build().unwrap()
}

fn openssl(dir: &Path, arguments: &str) -> bool {
    let mut command = Command::new("openssl");
    let command = command
        .args(arguments.split(' '))
        .current_dir(dir)
        .stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Creates a CA and a node certificate signed by it, in files that start with `name`.
fn authority(dir: &Path, name: &str) -> bool {
    let new = "req -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes";
    std::fs::write(dir.join("names"), "subjectAltName=DNS:localhost,IP:127.0.0.1").unwrap();
    let own = format!("{new} -x509 -days 2 -subj /CN={name} -keyout {name}-ca.key -out {name}-ca.pem");
    let request = format!("{new} -subj /CN=node -keyout {name}.key -out {name}.csr");
    let sign = format!(
        "x509 -req -in {name}.csr -CA {name}-ca.pem -CAkey {name}-ca.key -CAcreateserial -days 2 -extfile names -out {name}.pem"
    );
    openssl(dir, &own) && openssl(dir, &request) && openssl(dir, &sign)
}

/// Writes a gRPC TLS configuration with these certificates and returns the flag that selects it.
fn config(dir: &Path, file: &str, own: &str, trusts: &str) -> String {
    let text = format!(
        "tls_server_config: {{cert_file: {own}.pem, key_file: {own}.key, client_ca_file: {trusts}-ca.pem, client_auth_type: RequireAndVerifyClientCert}}\n"
    );
    std::fs::write(dir.join(file), text).unwrap();
    format!("--grpc.config.file={}", dir.join(file).display())
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn ring_over_tls_works_and_rejects_untrusted_peers() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(["ours", "theirs"].iter().all(|name| authority(dir, name)));
    let secure = config(dir, "grpc.yml", "ours", "ours");
    let first = Node::start(dir, "first", None, &[&secure, "--cluster.replication-factor=2"]);
    let join = format!("--cluster.join={}", first.grpc);
    until_async("the ring already exists", || async { first.reached().await == 1 }).await;
    let second = Node::start(dir, "second", None, &[&secure, &join]);
    for node in [&first, &second] {
        until_async("both are there", || async { node.reached().await == 2 }).await;
    }
    assert_eq!(first.write("a").await, 204);
    until_async("the second got its copy", || async { first.sent().await > 0.0 }).await;
    // A query on the second node must also read from the first; without partial responses it fails if the first is
    // unreachable.
    let query_path = "/api/v1/query?query=a&partial_response=false";
    until_async("the answer is whole", || async {
        second
            .get(query_path)
            .await
            .is_some_and(|response| response.contains("\"a\"") && !response.contains("warnings"))
    })
    .await;

    let plain = Node::start(dir, "plain", None, &[&join]);
    plain.until_log_says("this port uses TLS").await;
    let stranger = config(dir, "stranger.yml", "theirs", "theirs");
    let stranger = Node::start(dir, "stranger", None, &[&stranger, &join]);
    stranger.until_log_says("its certificate is not trusted").await;
    // This node trusts the ring's CA, but the ring does not trust its certificate.
    let follower = config(dir, "follower.yml", "theirs", "ours");
    let follower = Node::start(dir, "follower", None, &[&follower, &join]);
    first.until_log_says("invalid peer certificate: UnknownIssuer").await;
    follower.until_log_says("it rejects this node's certificate").await;
    assert_eq!(first.reached().await, 2);
    drop(first);
    drop(second);
    // The reverse case: a TLS node tries to join a plain-text ring.
    let clear = Node::start(dir, "clear", None, &[]);
    until_async("the other ring is founded", || async { clear.reached().await == 1 }).await;
    let join = format!("--cluster.join={}", clear.grpc);
    let third = Node::start(dir, "third", None, &[&secure, &join]);
    third.until_log_says("it does not use TLS").await;
    assert_eq!(clear.reached().await, 1);
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn querier_presents_a_client_certificate_to_its_endpoints() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(["ours", "theirs"].iter().all(|name| authority(dir, name)));
    let receiver = Node::start(dir, "receiver", None, &[&config(dir, "grpc.yml", "ours", "ours")]);
    until_async("a sample is taken", || async { receiver.write("a").await == 204 }).await;
    let querier = |name: &str, own: Option<&str>, trusts: &str| {
        let file = |name: &str, kind: &str| format!("{}/{name}{kind}", dir.display());
        let mut flags = vec![
            format!("--endpoint={}", receiver.grpc),
            "--endpoint.tls".to_owned(),
            format!("--endpoint.tls-ca={}", file(trusts, "-ca.pem")),
        ];
        if let Some(own) = own {
            flags.push(format!("--endpoint.tls-cert={}", file(own, ".pem")));
            flags.push(format!("--endpoint.tls-key={}", file(own, ".key")));
        }
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        Node::start_as("query", dir, name, None, &flags)
    };
    let response = async |node: &Node| node.get("/api/v1/query?query=a").await.unwrap_or_default();
    let known = querier("known", Some("ours"), "ours");
    until_async("the endpoint answers", || async {
        let response = response(&known).await;
        response.contains("\"a\"") && !response.contains("warnings")
    })
    .await;
    // Three queriers must fail with an error that names the cause: one has no client certificate, one has a certificate
    // from another CA, and one does not trust the endpoint.
    for (name, own, trusts) in [
        ("nameless", None, "ours"),
        ("stranger", Some("theirs"), "ours"),
        ("wary", Some("ours"), "theirs"),
    ] {
        let refused = querier(name, own, trusts);
        until_async(name, || async {
            let Some((is_good, text)) = refused.response("/api/v1/query?query=a").await else {
                return false;
            };
            assert!(!text.contains("\"a\""), "{name}: {text}");
            let reasons = ["CertificateRequired", "DecryptError", "UnknownCA", "UnknownIssuer"].iter();
            !is_good && reasons.into_iter().any(|reason| text.contains(reason))
        })
        .await;
    }
    assert!(response(&known).await.contains("\"a\""));
}

#[tokio::test]
#[ignore = "needs openssl"]
async fn certificates_are_reloaded_without_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    assert!(["old", "new"].iter().all(|name| authority(dir, name)));
    let secure = config(dir, "grpc.yml", "old", "old");
    let first = Node::start(dir, "first", None, &[&secure, "--cluster.replication-factor=2"]);
    let join = format!("--cluster.join={}", first.grpc);
    let second = Node::start(dir, "second", None, &[&secure, &join]);
    until_async("both are there", || async { first.reached().await == 2 }).await;
    // Both nodes read this file. An invalid version leaves the settings unchanged.
    std::fs::write(dir.join("grpc.yml"), "tls_server_config: {cert_file: nowhere.pem}\n").unwrap();
    first
        .until_log_says("reload failed; keeping the previous settings")
        .await;
    config(dir, "grpc.yml", "new", "new");
    for node in [&first, &second] {
        node.until_log_says(": reloaded").await;
    }
    // Existing connections survive the reload, so restart a node to force new ones. They work only if both nodes use
    // the new CA, as client and as server.
    let second = Node::start(dir, "second", Some(second), &[&secure, &join]);
    until_async("the first is reached", || async { second.reached().await == 2 }).await;
    let sent = first.sent().await;
    until_async("the second is reached", || async {
        first.write("a").await == 204 && first.sent().await > sent
    })
    .await;
}
