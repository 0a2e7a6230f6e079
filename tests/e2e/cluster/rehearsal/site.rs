//! The deployment, set up as in `docs/deploy/ring.md`: members in three zones with TLS, tokens, limits and rules, and
//! the proxy.

use crate::{
    cluster::{
        rehearsal::{
            observe::{Metrics, TIMEOUT, until},
            plan::{COPIES, MEMORY_MIB, Plan, ring_size_max},
            proxy::Proxy,
        },
        ring::Node,
    },
    long_term::aged::bucket::RETENTION,
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::Api,
    clock::now_ms,
    http::Url,
    process::{Launch, Server, narthex_binary},
    s3::Bucket,
};
use serde_json::{Value, json};
use std::{
    fs,
    ops::Range,
    path::{Path, PathBuf},
    process::Command,
};

pub(super) const OPENSSL: &str = "/usr/bin/openssl";

pub(super) const TENANT: &str = "acme";

/// The senders' token before and after the rotation.
pub(super) const AGENT_TOKENS: [&str; 2] = ["first-agent-token", "second-agent-token"];
pub(super) const READER_TOKEN: &str = "grafana-token";
pub(super) const BACKFILL_TOKEN: &str = "backfill-token";
pub(super) const OPERATOR_TOKEN: &str = "operator-token";

/// The ring is founded, and the certificates are issued, this long ago.
pub(super) const AGE_HOURS: i64 = 4;

pub(super) fn faketime_library() -> String {
    let architecture = std::env::consts::ARCH;
    format!("/usr/lib/{architecture}-linux-gnu/faketime/libfaketimeMT.so.1")
}

/// The environment of a process whose wall clock is [`AGE_HOURS`] behind.
pub(super) fn in_the_past() -> Vec<(String, String)> {
    let variables = [
        ("LD_PRELOAD", faketime_library()),
        ("FAKETIME", format!("-{AGE_HOURS}h")),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ];
    variables.map(|(name, value)| (name.to_owned(), value)).into()
}

pub(super) fn bearer(token: &str) -> [(String, String); 1] {
    [("Authorization".to_owned(), format!("Bearer {token}"))]
}

/// A client of the tenant with default parameters, whose queries fail rather than return a partial result.
pub(super) fn strict_api(url: &Url) -> Api {
    Api::new(url, &bearer(READER_TOKEN), TIMEOUT)
}

/// Replaces a file in one step, since its readers reload it.
pub(super) fn put(file: &Path, content: impl ToString) -> Result<()> {
    let temporary = file.with_extension("new");
    fs::write(&temporary, content.to_string())?;
    Ok(fs::rename(temporary, file)?)
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output()?;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    ensure!(output.status.success(), "{command:?}: {}: {text}", output.status);
    Ok(text)
}

fn issue_certificates(dir: &Path) -> Result<()> {
    let new = "req -x509 -days 2 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
    for subject in [
        "-subj /CN=ca -keyout ca.key -out ca.pem",
        "-subj /CN=node -keyout node.key -out node.pem -CA ca.pem -CAkey ca.key \
         -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE",
    ] {
        let arguments = new.split(' ').chain(subject.split(' '));
        run(Command::new(OPENSSL)
            .args(arguments)
            .envs(in_the_past())
            .current_dir(dir))?;
    }
    Ok(())
}

fn rules() -> Value {
    json!({"groups": [
        {"name": "control-plane", "rules": [
            {"record": "verb:requests:rate1m", "expr": "sum by (verb, code) (rate(apiserver_request_total[1m]))"},
            {"record": "job:up", "expr": "sum by (job) (up)"},
        ]},
        {"name": "workloads", "rules": [
            {"record": "instance:cpu:rate1m", "expr": "sum by (instance) (rate(container_cpu_usage_seconds_total[1m]))"},
            {"alert": "ConsumerLags", "expr": "max by (instance, consumergroup) (kafka_consumergroup_lag) > 0"},
        ]},
    ]})
}

pub(super) struct Site {
    pub(super) dir: PathBuf,
    /// All members, also those that run only while the ring is scaled up.
    pub(super) nodes: Vec<Node>,
    pub(super) proxy: Proxy,
}

impl Site {
    /// Writes the configuration, and starts the proxy.
    pub(super) fn new(plan: &Plan, dir: &Path, bucket: &Bucket) -> Result<Self> {
        issue_certificates(dir)?;
        fs::create_dir_all(dir.join("rules").join(TENANT))?;
        put(&dir.join("rules").join(TENANT).join("rules.yml"), rules())?;
        put(&dir.join("bucket.yml"), &bucket.document)?;
        let limits = json!({"tenants": {TENANT: {"active_series_max": plan.series_max}}});
        put(&dir.join("limits.yml"), limits)?;
        let grpc = "tls_server_config: {cert_file: node.pem, key_file: node.key, client_ca_file: ca.pem, \
                    client_auth_type: RequireAndVerifyClientCert}";
        put(&dir.join("grpc.yml"), grpc)?;
        let launch = |name: String, command: &str| {
            fs::create_dir(dir.join(&name))?;
            let mut launch = Launch::narthex(&dir.join(&name))?;
            launch.name = name;
            launch.arguments.insert(0, command.to_owned());
            anyhow::Ok(launch.with(&format!("--objstore.config-file={}/bucket.yml", dir.display())))
        };
        let members = (0..ring_size_max()).map(|number| launch(format!("member{number}"), "receive"));
        let mut members = members.collect::<Result<Vec<_>>>()?;
        let join = Vec::from_iter(members[..COPIES].iter().map(Launch::grpc_address)).join(",");
        let (shown, interval, sync) = (dir.display(), plan.interval.as_secs(), plan.sync_interval.as_secs());
        for (member, zone) in members.iter_mut().zip(["a", "b", "c"].iter().cycle()) {
            member.arguments.extend([
                format!("--cluster.join={join}"),
                format!("--cluster.zone={zone}"),
                format!("--memory.limit={MEMORY_MIB}MiB"),
                format!("--limits.file={shown}/limits.yml"),
                format!("--web.config.file={shown}/web.yml"),
                format!("--grpc.config.file={shown}/grpc.yml"),
                format!("--rule.tenant-dir={shown}/rules"),
                format!("--eval-interval={interval}s"),
                format!("--rule-query-offset={interval}s"),
                format!("--store.sync-interval={sync}s"),
                format!("--wait-interval={sync}s"),
                "--consistency-delay=0s".to_owned(),
                RETENTION.to_owned(),
                "--query.replica-label=replica".to_owned(),
                "--web.enable-admin-api".to_owned(),
            ]);
        }
        let proxy = Proxy::start(dir, &mut members, OPERATOR_TOKEN)?;
        let node = |launch: Launch| Node {
            grpc: launch.grpc_address().to_owned(),
            launch,
            server: None,
        };
        let site = Self {
            dir: dir.to_owned(),
            nodes: members.into_iter().map(node).collect(),
            proxy,
        };
        site.accept_agents(&AGENT_TOKENS[..1])?;
        Ok(site)
    }

    /// Writes the members' web configuration, with these tokens for senders.
    pub(super) fn accept_agents(&self, tokens: &[&str]) -> Result<()> {
        let entry = |token: &str, roles: &[&str], tenant: &str| json!({"name": token.trim_end_matches("-token"), "token": token, "roles": roles, "tenants": [tenant]});
        let others = [
            entry(READER_TOKEN, &["read"], TENANT),
            entry(BACKFILL_TOKEN, &["read", "write"], TENANT),
            entry(OPERATOR_TOKEN, &["read", "admin"], "*"),
        ];
        let agents = tokens.iter().map(|token| entry(token, &["write"], TENANT));
        let web = json!({
            "tls_server_config": {"cert_file": "node.pem", "key_file": "node.key"},
            "bearer_tokens": Vec::from_iter(agents.chain(others)),
        });
        put(&self.dir.join("web.yml"), web)
    }

    /// The members that run.
    pub(super) fn members(&self) -> impl Iterator<Item = &Server> {
        self.nodes.iter().filter_map(|node| node.server.as_ref())
    }

    pub(super) fn servers(&self) -> impl Iterator<Item = &Server> {
        self.members().chain([&self.proxy.server])
    }

    /// Starts members together, and waits until they are ready and the proxy uses them.
    pub(super) fn start(&mut self, numbers: Range<usize>) -> Result<()> {
        for node in &mut self.nodes[numbers.clone()] {
            self.proxy.wait_state(&node.launch, "DOWN")?;
            node.server = Some(node.launch.spawn()?);
        }
        for server in self.nodes[numbers].iter_mut().filter_map(|node| node.server.as_mut()) {
            server.wait_ready(TIMEOUT)?;
            self.proxy.wait_state(server.launch(), "UP")?;
        }
        Ok(())
    }

    /// Stops a member with SIGTERM. The proxy finds out by itself.
    pub(super) fn stop(&mut self, number: usize) -> Result<()> {
        let server = self.nodes[number].server.take().context("the member runs")?;
        let status = server.terminate(TIMEOUT)?;
        ensure!(status.success(), "member{number} ended with {status}");
        Ok(())
    }

    /// Waits until every running member sees `count` active ones.
    pub(super) fn wait_active(&self, count: usize) -> Result<()> {
        let mut running = self.nodes.iter().filter(|node| node.server.is_some());
        running.try_for_each(|node| {
            until(&format!("{count} members are active"), || {
                let ring = node.ring()?;
                let members = ring["members"].as_array().into_iter().flatten();
                ensure!(members.filter(|m| m["state"] == "ACTIVE").count() == count, "{ring}");
                Ok(())
            })
        })
    }

    /// Runs `narthex tools ARGUMENTS` in the site's directory, against the proxy. Returns the output.
    pub(super) fn tool(&self, token: &str, arguments: &str) -> Result<String> {
        run(Command::new(narthex_binary()?)
            .arg("tools")
            .args(arguments.split(' '))
            .args(["--server", &self.proxy.https, "--tls.ca=ca.pem", "--token", token])
            .current_dir(&self.dir))
    }

    /// Fails unless the rules still write their output and the members compact the bucket.
    pub(super) fn check_background_work(&self) -> Result<()> {
        let (mut api, since) = (strict_api(&self.proxy.plain), now_ms() / 1000 - 60);
        for name in ["verb:requests:rate1m", "job:up", "instance:cpu:rate1m", "ALERTS"] {
            until(&format!("the rules write {name}"), || {
                let result = api.instant(&format!("timestamp({name}) > {since}"), now_ms())?;
                ensure!(!result.series.is_empty(), "it has no sample after {since}");
                Ok(())
            })?;
        }
        until("the members compact", || {
            for member in self.members() {
                let idle = Metrics::of(member)?.sum("narthex_compact_standing_down")?;
                ensure!(idle == 0.0, "{}", member.log_tail());
            }
            let blocks = run(Command::new(narthex_binary()?)
                .args("tools bucket ls --objstore.config-file=bucket.yml --output=json".split(' '))
                .current_dir(&self.dir))?;
            ensure!(blocks.contains("columnar"), "no block is columnar");
            Ok(())
        })
    }
}
