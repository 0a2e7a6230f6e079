//! Sends the output of rules by remote write, through a durable queue.
//!
//! Each request is a file `SEQUENCE.TENANT.request` with the snappy body, synced before the write returns.
//! Requests are sent in order and retried until the receiver accepts or permanently rejects them.

use crate::{
    backend::{self, Failure, Sink},
    client::{self, Client, HTTP_KEYS},
};
use anyhow::{Context as _, ensure};
use config::{Node, Secret};
use futures::future::BoxFuture;
use model::{
    env::Env,
    label::Labels,
    memory::{Charge, Consumer},
    tenant::Tenant,
};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use promql::value::VectorSample;
use reqwest::header::{HeaderMap, HeaderName, HeaderValue};
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::PathBuf,
    sync::Arc,
    time::Duration,
};
use tokio::sync::{Mutex, Notify, oneshot};
use tokio_util::sync::CancellationToken;

/// A full queue fails evaluations, which are caught up later. Each file counts as at least [`FILE_BYTES_MIN`].
const QUEUE_BYTES_MAX: u64 = 1 << 30;
const FILE_BYTES_MIN: u64 = 4096;

/// Memory for each queued file. Its content stays on disk.
const ENTRY_BYTES: usize = 128;

/// The receiver that a `remote_write` document names.
pub struct Destination {
    url: Secret,
    headers: HeaderMap,
    labels: Labels,
    client: Client,
}

impl Destination {
    /// Parses the `remote_write` section of a Prometheus configuration, with one entry. Series get the `labels` that they lack.
    pub fn parse(text: &str, labels: Labels, env: &Env) -> anyhow::Result<Self> {
        let root = Node::parse(text)?;
        root.check_keys(&["remote_write"])?;
        let list = root.get("remote_write");
        let [entry] = list.items()? else {
            anyhow::bail!("remote_write must have exactly one entry")
        };
        entry.check_keys(
            &[
                &HTTP_KEYS[..],
                &["url", "name", "headers", "remote_timeout", "queue_config"],
            ]
            .concat(),
        )?;
        if !entry.get("queue_config").is_blank() {
            tracing::warn!("remote_write.queue_config has no effect: requests are sent one at a time, in order");
        }
        let url: Secret = entry.get("url").decode()?;
        ensure!(
            reqwest::Url::parse(url.expose()).is_ok_and(|url| url.scheme().starts_with("http")),
            "remote_write needs an http or https url"
        );
        let mut headers = HeaderMap::new();
        for (name, value) in entry.get("headers").decode::<BTreeMap<String, Secret>>()? {
            headers.insert(HeaderName::try_from(name)?, HeaderValue::try_from(value.expose())?);
        }
        let timeout = crate::spec::duration(&entry.get("remote_timeout"))?
            .filter(|ms| *ms > 0)
            .unwrap_or(30_000);
        let http = HTTP_KEYS
            .map(|key| format!("{key}: {}", entry.get(key).to_yaml()))
            .join("\n");
        let client = Client::new(config::parse(&http)?, Duration::from_millis(timeout as u64), env)?;
        Ok(Self {
            url,
            headers,
            labels,
            client,
        })
    }
}

/// The durable queue.
pub struct RemoteWrite {
    dir: PathBuf,
    labels: Labels,
    /// Held while a file is written, so that files become durable in order.
    state: Mutex<State>,
    filled: Notify,
    charge: Charge,
    bytes: Gauge,
    rejected: Counter,
    env: Env,
}

#[derive(Default)]
struct State {
    /// Name, tenant and accounted size.
    files: VecDeque<(String, Tenant, u64)>,
    next: u64,
}

impl RemoteWrite {
    /// Opens the queue in `dir`, and sends from it in the background until `stop` is cancelled.
    pub fn start(
        dir: PathBuf,
        destination: Destination,
        default_tenant: Tenant,
        env: &Env,
        registry: &mut Registry,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<Self>> {
        let open = || {
            env.fs.create_dir(&dir)?;
            env.fs.sync_dir(dir.parent().unwrap_or(&dir))?;
            env.fs.list(&dir)
        };
        let mut entries = open().with_context(|| format!("open the queue {}", dir.display()))?;
        entries.sort_by(|a, b| a.name.cmp(&b.name));
        let (mut state, bytes, rejected) = (State::default(), Gauge::default(), Counter::default());
        for entry in entries {
            let parts = entry
                .name
                .strip_suffix(".request")
                .and_then(|name| name.split_once('.'));
            if let Some((sequence, tenant)) =
                parts.and_then(|(sequence, tenant)| Some((sequence.parse::<u64>().ok()?, Tenant::new(tenant).ok()?)))
            {
                state.next = sequence + 1;
                bytes.inc_by(entry.size.max(FILE_BYTES_MIN) as i64);
                state
                    .files
                    .push_back((entry.name, tenant, entry.size.max(FILE_BYTES_MIN)));
            } else if entry.name.ends_with(".tmp") {
                env.fs.remove_file(&dir.join(entry.name))?;
            }
        }
        registry.register(
            "narthex_rule_remote_write_queue_bytes",
            "Bytes of rule output waiting to be sent",
            bytes.clone(),
        );
        registry.register(
            "narthex_rule_remote_write_rejected",
            "Requests that the receiver rejected, in whole or in part",
            rejected.clone(),
        );
        let charge = env.memory().charge(Consumer::Rules);
        charge.set(state.files.len() * ENTRY_BYTES);
        let queue = Arc::new(Self {
            dir,
            labels: destination.labels.clone(),
            state: Mutex::new(state),
            filled: Notify::new(),
            charge,
            bytes,
            rejected,
            env: env.clone(),
        });
        client::spawn(
            env,
            "rule-remote-write",
            stop,
            queue.clone().deliver(destination, default_tenant),
        );
        Ok(queue)
    }

    async fn append(&self, tenant: &Tenant, body: Vec<u8>) -> io::Result<()> {
        let size = (body.len() as u64).max(FILE_BYTES_MIN);
        let mut state = self.state.lock().await;
        if self.bytes.get() as u64 + size > QUEUE_BYTES_MAX {
            return Err(io::Error::other(format!(
                "it holds the maximum of {QUEUE_BYTES_MAX} bytes"
            )));
        }
        let budget = self.charge.budget();
        let demand = budget.read_demand(self.charge.bytes());
        budget.check(demand, ENTRY_BYTES).map_err(io::Error::other)?;
        let name = format!("{:020}.{tenant}.request", state.next);
        state.next += 1;
        let (fs, path, (sender, written)) = (self.env.fs.clone(), self.dir.join(&name), oneshot::channel());
        let write = move || drop(sender.send(storage::file::replace(&*fs, &path, &body)));
        self.env.spawn.blocking("rule-queue", Box::new(write)).await;
        written.await.map_err(io::Error::other)??;
        state.files.push_back((name, tenant.clone(), size));
        self.bytes.inc_by(size as i64);
        self.charge.grow(ENTRY_BYTES);
        self.filled.notify_one();
        Ok(())
    }

    async fn deliver(self: Arc<Self>, destination: Destination, default_tenant: Tenant) {
        let mut failures = 0;
        loop {
            let Some((name, tenant, size)) = self.state.lock().await.files.front().cloned() else {
                self.filled.notified().await;
                continue;
            };
            let path = self.dir.join(name);
            match self
                .send(
                    &destination,
                    &path,
                    Some(&tenant).filter(|tenant| **tenant != default_tenant),
                )
                .await
            {
                Ok(()) => {}
                Err(Failure::Permanent(error)) => {
                    self.rejected.inc();
                    tracing::warn!(?error, "the receiver rejected rule output");
                }
                Err(Failure::Temporary(error)) => {
                    if failures == 0 {
                        tracing::warn!(?error, "cannot send rule output; retrying");
                    }
                    self.env.clock.sleep(client::backoff(failures)).await;
                    failures += 1;
                    continue;
                }
            }
            failures = 0;
            // A file that stays is sent again after a restart, which is harmless.
            let _ = self.env.fs.remove_file(&path);
            self.state.lock().await.files.pop_front();
            self.bytes.dec_by(size as i64);
            self.charge.shrink(ENTRY_BYTES);
        }
    }

    async fn send(&self, to: &Destination, path: &std::path::Path, tenant: Option<&Tenant>) -> Result<(), Failure> {
        let body = self.env.fs.read(path).map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => Failure::Permanent(format!("{} was removed", path.display())),
            _ => Failure::Temporary(format!("read {}: {error}", path.display())),
        })?;
        let build = |request: reqwest::RequestBuilder| {
            let request = request
                .header("Content-Type", "application/x-protobuf")
                .header("Content-Encoding", "snappy");
            request
                .header("X-Prometheus-Remote-Write-Version", "0.1.0")
                .headers(to.headers.clone())
                .body(body)
        };
        let response = to
            .client
            .post(to.url.expose(), tenant, build)
            .await
            .map_err(Failure::Temporary)?;
        match response.status().as_u16() {
            200..300 => Ok(()),
            400 | 409 | 413 | 422 => Err(Failure::Permanent(client::refusal(response).await)),
            // Wrong credentials or a wrong path can be corrected, so the data is kept.
            _ => Err(Failure::Temporary(client::refusal(response).await)),
        }
    }
}

impl Sink for RemoteWrite {
    fn write<'a>(&'a self, tenant: &'a Tenant, samples: &'a [VectorSample]) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let labelled = |sample: &VectorSample| VectorSample {
                labels: self.labels.overridden_by(&sample.labels),
                ..sample.clone()
            };
            let samples: Vec<_> = samples.iter().map(labelled).collect();
            for request in backend::requests(&samples) {
                let appended = self.append(tenant, proto::compression::snappy(&request)).await;
                appended
                    .map_err(|error| Failure::Temporary(format!("cannot write to the remote write queue: {error}")))?;
            }
            Ok(())
        })
    }
}
