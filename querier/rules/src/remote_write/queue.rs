//! The durable queue of one destination. Each tenant has its own order, retries and share of the space.
//!
//! Each request is a file `SEQUENCE.TENANT.request`, or `.request2` for remote write 2.0, with the snappy body.

use super::{Destination, Tenancy};
use crate::{backend::Failure, client};
use model::{
    admission::{Bounds, Gate},
    env::{Env, Fs},
    memory::{Charge, Consumer},
    quota::offload,
    tenant::Tenant,
};
use prometheus_client::metrics::{counter::Counter, gauge::Gauge};
use std::{
    collections::{BTreeMap, VecDeque},
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tracing_mutex::parkinglot::Mutex;

/// The size limit of a queue. Each file counts as at least [`FILE_BYTES_MIN`].
const QUEUE_BYTES_MAX: u64 = 1 << 30;
const FILE_BYTES_MIN: u64 = 4096;

/// Estimated memory of the in-memory entry for one queued file. The file's content stays on disk.
const ENTRY_BYTES: usize = 128;

/// The settings, metrics and environment that the queues of all destinations share.
pub(super) struct Shared {
    pub(super) tenancy: Tenancy,
    pub(super) bytes: Gauge,
    pub(super) rejected: Counter,
    pub(super) errors: Counter,
    pub(super) env: Env,
    pub(super) stop: CancellationToken,
}

pub(super) struct Queue {
    pub(super) destination: Destination,
    dir: PathBuf,
    state: Mutex<State>,
    slots: Gate,
    charge: Charge,
    shared: Arc<Shared>,
}

#[derive(Default)]
struct State {
    tenant_queues: BTreeMap<Tenant, Arc<TenantQueue>>,
    bytes: u64,
    next: u64,
}

/// The queued requests of one tenant.
struct TenantQueue {
    tenant: Tenant,
    /// A lock held while a request file is written, so that files become durable in order.
    appending: tokio::sync::Mutex<()>,
    progress: watch::Sender<Progress>,
    filled: Notify,
}

#[derive(Default)]
struct Progress {
    requests: VecDeque<Request>,
    bytes: u64,
    /// The error of the last attempt to send a request, if it failed.
    error: Option<String>,
}

#[derive(Clone, Copy)]
pub(super) struct Request {
    sequence: u64,
    is_v2: bool,
    bytes: u64,
}

impl Request {
    fn name(&self, tenant: &Tenant) -> String {
        format!(
            "{:020}.{tenant}.request{}",
            self.sequence,
            if self.is_v2 { "2" } else { "" }
        )
    }
}

/// Lists the queued requests in `dir`, oldest first, and deletes leftover temporary files.
pub(super) fn scan(fs: &dyn Fs, dir: &Path) -> io::Result<Vec<(Tenant, Request)>> {
    let mut found = Vec::new();
    for entry in fs.list(dir)? {
        let parse = || {
            let (sequence, rest) = entry.name.split_once('.')?;
            let (tenant, suffix) = rest
                .rsplit_once('.')
                .filter(|(_, suffix)| ["request", "request2"].contains(suffix))?;
            let request = Request {
                sequence: sequence.parse().ok()?,
                is_v2: suffix == "request2",
                bytes: entry.size.max(FILE_BYTES_MIN),
            };
            Some((Tenant::new(tenant).ok()?, request))
        };
        found.extend(parse());
        if entry.name.ends_with(".tmp") {
            fs.remove_file(&dir.join(&entry.name))?;
        }
    }
    found.sort_by_key(|(_, request)| request.sequence);
    Ok(found)
}

/// Returns whether a tenant may queue `bytes` more, given that it holds `own` of the queue's `total` bytes. A tenant
/// may use three quarters of the space that other tenants leave free, so some space always remains.
fn has_room(own: u64, total: u64, bytes: u64) -> bool {
    own + bytes <= QUEUE_BYTES_MAX.saturating_sub(total - own) / 4 * 3
}

impl Queue {
    /// Opens the queue in `dir`, and appends to it the requests found in the `adopted` directories.
    pub(super) fn open(
        dir: PathBuf,
        adopted: &[PathBuf],
        destination: Destination,
        shared: Arc<Shared>,
    ) -> io::Result<Arc<Self>> {
        let fs = &*shared.env.fs;
        fs.create_dir(&dir)?;
        fs.sync_dir(dir.parent().unwrap_or(&dir))?;
        let mut requests = scan(fs, &dir)?;
        let mut next = requests.last().map_or(0, |(_, request)| request.sequence + 1);
        for source in adopted {
            for (tenant, old) in scan(fs, source)? {
                let request = Request { sequence: next, ..old };
                fs.rename(&source.join(old.name(&tenant)), &dir.join(request.name(&tenant)))?;
                requests.push((tenant, request));
                next += 1;
            }
            fs.sync_dir(&dir)?;
            fs.sync_dir(source)?;
        }
        let bounds = Bounds {
            running: destination.concurrency,
            tenant_running: 0,
            waiting: usize::MAX,
        };
        let queue = Arc::new(Self {
            destination,
            dir,
            state: Mutex::new(State {
                next,
                ..State::default()
            }),
            slots: Gate::new("remote write", bounds, |_, _| {}),
            charge: shared.env.memory().charge(Consumer::Rules),
            shared,
        });
        (requests.into_iter()).for_each(|(tenant, request)| queue.push(&queue.tenant_queue(&tenant), request));
        Ok(queue)
    }

    /// Returns the tenant's queue, creating it and its sender task if needed. Only tenants with rules get a queue, so
    /// there is no need to remove queues.
    fn tenant_queue(self: &Arc<Self>, tenant: &Tenant) -> Arc<TenantQueue> {
        let start = || {
            let tenant_queue = Arc::new(TenantQueue {
                tenant: tenant.clone(),
                appending: Default::default(),
                progress: Default::default(),
                filled: Notify::new(),
            });
            let deliver = self.clone().deliver(tenant_queue.clone());
            client::spawn(&self.shared.env, "rule-remote-write", self.shared.stop.clone(), deliver);
            tenant_queue
        };
        self.state
            .lock()
            .tenant_queues
            .entry(tenant.clone())
            .or_insert_with(start)
            .clone()
    }

    fn push(&self, tenant_queue: &TenantQueue, request: Request) {
        self.state.lock().bytes += request.bytes;
        self.shared.bytes.inc_by(request.bytes as i64);
        self.charge.grow(ENTRY_BYTES);
        tenant_queue.progress.send_modify(|progress| {
            progress.requests.push_back(request);
            progress.bytes += request.bytes;
        });
        tenant_queue.filled.notify_one();
    }

    /// Appends a request to the tenant's queue, and returns once it is durable. Fails with
    /// [`io::ErrorKind::QuotaExceeded`] if the queue is full.
    pub(super) async fn append(self: &Arc<Self>, tenant: &Tenant, body: Vec<u8>) -> io::Result<()> {
        let (tenant_queue, bytes) = (self.tenant_queue(tenant), (body.len() as u64).max(FILE_BYTES_MIN));
        let _appending = tenant_queue.appending.lock().await;
        let (own, count) = {
            let progress = tenant_queue.progress.borrow();
            (progress.bytes, progress.requests.len())
        };
        let request = {
            let mut state = self.state.lock();
            if !has_room(own, state.bytes.max(own), bytes) {
                let text = format!("tenant {tenant} has filled its share of the {QUEUE_BYTES_MAX} bytes");
                return Err(io::Error::new(io::ErrorKind::QuotaExceeded, text));
            }
            state.next += 1;
            Request {
                sequence: state.next - 1,
                is_v2: self.destination.form.is_v2,
                bytes,
            }
        };
        let budget = self.charge.budget();
        (budget.check(budget.read_demand(count * ENTRY_BYTES), ENTRY_BYTES)).map_err(io::Error::other)?;
        self.with_file(&tenant_queue, request, move |fs, path| {
            storage::file::replace(fs, path, &body)
        })
        .await?;
        self.push(&tenant_queue, request);
        Ok(())
    }

    async fn with_file<T: Send + 'static>(
        &self,
        tenant_queue: &TenantQueue,
        request: Request,
        work: impl FnOnce(&dyn Fs, &Path) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let (fs, path) = (
            self.shared.env.fs.clone(),
            self.dir.join(request.name(&tenant_queue.tenant)),
        );
        let done = offload(&*self.shared.env.spawn, "rule-queue", move || work(&*fs, &path)).await;
        done.unwrap_or_else(|| Err(io::Error::other("the operation panicked")))
    }

    /// Waits until the requests that the tenant has queued so far are sent, or one of them fails.
    pub(super) async fn delivered(&self, tenant: &Tenant) -> Result<(), Failure> {
        let tenant_queue = self.state.lock().tenant_queues.get(tenant).cloned();
        let Some(mut progress) = tenant_queue.map(|tenant_queue| tenant_queue.progress.subscribe()) else {
            return Ok(());
        };
        let last = progress.borrow().requests.back().map(|request| request.sequence);
        let is_sent = |progress: &Progress| {
            progress
                .requests
                .front()
                .is_none_or(|first| Some(first.sequence) > last)
        };
        let ended = progress
            .wait_for(|progress| is_sent(progress) || progress.error.is_some())
            .await;
        match ended
            .ok()
            .filter(|progress| !is_sent(progress))
            .and_then(|progress| progress.error.clone())
        {
            Some(error) => Err(Failure::Temporary(format!(
                "cannot send to {}: {error}",
                self.destination.name
            ))),
            None => Ok(()),
        }
    }

    async fn deliver(self: Arc<Self>, tenant_queue: Arc<TenantQueue>) {
        let (tenant, destination, mut failures) = (&tenant_queue.tenant, &self.destination.name, 0);
        loop {
            let first = tenant_queue.progress.borrow().requests.front().copied();
            let Some(request) = first else {
                tenant_queue.filled.notified().await;
                continue;
            };
            match self.send(&tenant_queue, request).await {
                Ok(()) => {}
                Err(Failure::Permanent(error)) => {
                    self.shared.rejected.inc();
                    tracing::warn!(destination, %tenant, ?error, "the receiver rejected rule output");
                }
                Err(Failure::Temporary(error)) => {
                    self.shared.errors.inc();
                    if failures == 0 {
                        tracing::warn!(destination, %tenant, ?error, "cannot send rule output; retrying");
                    }
                    tenant_queue
                        .progress
                        .send_modify(|progress| progress.error = Some(error));
                    self.shared
                        .env
                        .clock
                        .sleep(self.destination.backoff.delay(failures))
                        .await;
                    failures += 1;
                    continue;
                }
            }
            failures = 0;
            tenant_queue.progress.send_modify(|progress| {
                progress.requests.pop_front();
                (progress.bytes, progress.error) = (progress.bytes - request.bytes, None);
            });
            // Ignore a failure to delete the file. It would be sent again after a restart, which is harmless.
            let _ = self
                .with_file(&tenant_queue, request, |fs, path| fs.remove_file(path))
                .await;
            self.state.lock().bytes -= request.bytes;
            self.shared.bytes.dec_by(request.bytes as i64);
            self.charge.shrink(ENTRY_BYTES);
        }
    }

    async fn send(&self, tenant_queue: &TenantQueue, request: Request) -> Result<(), Failure> {
        let _slot = self.slots.enter(&tenant_queue.tenant).await;
        let body = self.with_file(tenant_queue, request, |fs, path| fs.read(path)).await;
        let body = body.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => {
                Failure::permanent(format!("{} was removed", request.name(&tenant_queue.tenant)))
            }
            _ => Failure::Temporary(format!("read {}: {error}", request.name(&tenant_queue.tenant))),
        })?;
        let default = &self.shared.tenancy.default_tenant;
        self.destination
            .send(body, request.is_v2, &tenant_queue.tenant, default)
            .await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tenants_that_fill_their_share_of_the_queue_leave_room_for_another() {
        let mut total = 0;
        for _tenant in 0..5 {
            let mut own = 0;
            while has_room(own, total, 1 << 16) {
                (own, total) = (own + (1 << 16), total + (1 << 16));
            }
            assert!(total < QUEUE_BYTES_MAX && has_room(0, total, 1 << 16));
        }
    }
}
