//! Sends the output of rules by remote write, through a durable queue for each destination.
//!
//! A write returns once its requests are synced to disk. They are sent in order for each tenant, and retried until the
//! receiver accepts or permanently rejects them.

mod history;
mod form;
mod destination;
mod queue;
#[cfg(test)]
mod tests;

pub use destination::{Destination, ParseRelabel};

use crate::backend::{Failure, Sink};
use anyhow::Context as _;
use form::Described;
use futures::future::{BoxFuture, join_all};
use history::History;
use model::{
    env::{Env, Fs},
    metadata::Metadata,
    tenant::Tenant,
};
use prometheus_client::{
    metrics::{counter::Counter, gauge::Gauge},
    registry::Registry,
};
use promql::value::VectorSample;
use queue::{Queue, Shared};
use std::{
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// How receivers tell tenants apart.
#[derive(Debug, Clone, Default)]
pub struct Tenancy {
    /// The only tenant whose output a destination's configuration may redirect to another tenant.
    pub default_tenant: Tenant,
    /// Additional HTTP headers that carry the tenant ID, besides the standard ones.
    pub headers: Vec<String>,
    /// If set, the label whose value tells receivers which tenant a series belongs to.
    pub series_label: Option<String>,
}

/// A `Sink` that sends rule output by remote write, through one durable queue per destination.
pub struct RemoteWrite {
    queues: Vec<Arc<Queue>>,
    shared: Arc<Shared>,
    history: Mutex<History>,
    dropped: Counter,
}

/// Returns, for each queue directory in `dirs`, the other directories whose queued requests it should adopt.
///
/// The first queue adopts the requests in `root` itself, where earlier releases kept a single queue. If exactly one
/// destination was removed and one added, as when a URL is corrected, the old queue's directory is renamed to the new
/// one's.
fn inheritance(fs: &dyn Fs, root: &Path, dirs: &[PathBuf]) -> io::Result<Vec<Vec<PathBuf>>> {
    let existing = fs.list(root)?.into_iter().filter(|entry| entry.is_dir);
    let existing: Vec<_> = existing.map(|entry| root.join(entry.name)).collect();
    let mut orphans = Vec::new();
    for dir in existing.iter().filter(|dir| !dirs.contains(dir)) {
        match queue::scan(fs, dir)?.is_empty() {
            true => fs.remove_dir(dir)?,
            false => orphans.push(dir),
        }
    }
    let new: Vec<_> = dirs.iter().filter(|dir| !existing.contains(dir)).collect();
    if let ([orphan], [heir]) = (&orphans[..], &new[..]) {
        fs.rename(orphan, heir)?;
        orphans.clear();
    }
    for dir in orphans {
        tracing::warn!(
            "{} holds rule output for a destination that is no longer configured",
            dir.display()
        );
    }
    Ok((0..dirs.len())
        .map(|index| Vec::from_iter((index == 0).then(|| root.to_owned())))
        .collect())
}

impl RemoteWrite {
    /// Like [`Self::start_all`], for a single destination.
    pub fn start(
        dir: PathBuf,
        destination: Destination,
        default_tenant: Tenant,
        env: &Env,
        registry: &mut Registry,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<Self>> {
        let tenancy = Tenancy {
            default_tenant,
            ..Tenancy::default()
        };
        Self::start_all(&dir, vec![destination], tenancy, env, registry, stop)
    }

    /// Opens the queues in `dir`, and sends from them in the background until `stop` is cancelled.
    pub fn start_all(
        dir: &Path,
        mut destinations: Vec<Destination>,
        tenancy: Tenancy,
        env: &Env,
        registry: &mut Registry,
        stop: CancellationToken,
    ) -> anyhow::Result<Arc<Self>> {
        (destinations.iter_mut()).try_for_each(|to| to.client.add_tenant_headers(&tenancy.headers))?;
        let registry = registry.sub_registry_with_prefix("narthex_rule_remote_write");
        let bytes = Gauge::default();
        registry.register("queue_bytes", "Bytes of rule output waiting to be sent", bytes.clone());
        let mut counter = |name, help| {
            let counter = Counter::default();
            registry.register(name, help, counter.clone());
            counter
        };
        let shared = Arc::new(Shared {
            tenancy,
            bytes,
            rejected: counter("rejected", "Requests that the receiver rejected, in whole or in part"),
            errors: counter("errors", "Requests that failed and are retried"),
            env: env.clone(),
            stop,
        });
        let dropped = counter(
            "dropped",
            "Writes that a destination with a full queue missed while another got them",
        );
        let history = Mutex::new(History::new(destinations.iter().any(|to| to.form.needs_history()), env));
        let open = || {
            env.fs.create_dir(dir)?;
            env.fs.sync_dir(dir.parent().unwrap_or(dir))?;
            let dirs: Vec<_> = destinations
                .iter()
                .map(|to| dir.join(format!("{:016x}", to.id)))
                .collect();
            let adopted = inheritance(&*env.fs, dir, &dirs)?;
            let all = destinations.into_iter().zip(dirs).zip(adopted);
            all.map(|((to, dir), adopted)| Queue::open(dir, &adopted, to, shared.clone()))
                .collect::<io::Result<_>>()
        };
        let queues = open().with_context(|| format!("open the queue {}", dir.display()))?;
        Ok(Arc::new(Self {
            queues,
            shared,
            history,
            dropped,
        }))
    }

    /// Removes the samples whose tenant label names a tenant other than `tenant`, as local storage does. Returns an
    /// error if any were removed.
    fn confine(&self, tenant: &Tenant, samples: &mut Vec<Described>) -> Result<(), Failure> {
        let (Some(name), mut outcome) = (&self.shared.tenancy.series_label, Ok(())) else {
            return Ok(());
        };
        samples.retain(|(sample, _)| {
            let other = sample.labels.get(name).filter(|owner| *owner != tenant.as_str());
            if let (Some(other), Ok(())) = (other, &outcome) {
                let metric = sample.labels.metric_name();
                let text = format!("label {name} of {metric} names tenant {other:?}, but the rule belongs to {tenant}");
                outcome = Err(Failure::permanent(text));
            }
            other.is_none()
        });
        outcome
    }
}

impl Sink for RemoteWrite {
    fn write<'a>(
        &'a self,
        tenant: &'a Tenant,
        samples: &'a [VectorSample],
        metadata: Option<&'a Metadata>,
    ) -> BoxFuture<'a, Result<(), Failure>> {
        Box::pin(async move {
            let (mut outcome, mut errors) = (Ok(()), Vec::new());
            let outgoing = self.history.lock().note(tenant, samples, metadata);
            for queue in &self.queues {
                let (mut samples, shaped) = queue.destination.shape(&outgoing);
                outcome = outcome.and(shaped).and(self.confine(tenant, &mut samples));
                for body in queue.destination.bodies(&samples) {
                    if let Err(error) = queue.append(tenant, body).await {
                        errors.push((&queue.destination.name, error));
                        break;
                    }
                }
            }
            // A full queue fails the write only if every queue failed, so that one destination that has been down for
            // long does not stop the others.
            let are_all_full = errors.len() == self.queues.len();
            let failed = |(_, error): &&(_, io::Error)| are_all_full || error.kind() != io::ErrorKind::QuotaExceeded;
            if let Some((name, error)) = errors.iter().find(failed) {
                return Err(Failure::Temporary(format!(
                    "cannot write to the remote write queue of {name}: {error}"
                )));
            }
            for (destination, error) in errors {
                if (self.dropped.inc() + 1).is_power_of_two() {
                    tracing::warn!(destination, %error, "dropped rule output for a destination whose queue is full");
                }
            }
            outcome
        })
    }

    fn delivered<'a>(&'a self, tenant: &'a Tenant) -> BoxFuture<'a, Result<(), Failure>> {
        let all = join_all(self.queues.iter().map(|queue| queue.delivered(tenant)));
        Box::pin(async { all.await.into_iter().collect() })
    }
}
