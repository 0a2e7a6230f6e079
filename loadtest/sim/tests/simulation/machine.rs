//! A simulated machine: its disk, its clock and the real server code that runs on it.

use crate::{bucket::Bucket, env, world};
use anyhow::Context as _;
use axum::{body::Body, extract::Request, http::StatusCode};
use clap::{Args as _, FromArgMatches as _};
use model::env::{Fs as _, memory::MemoryFs};
use node::{
    Role,
    assemble::{Addresses, assemble, assemble_compactor},
    settings::Settings,
};
use std::{
    cell::{Cell, RefCell},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    rc::Rc,
    sync::{Arc, atomic::AtomicI64},
    time::Duration,
};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt as _;

const GRPC_PORT: u16 = 10901;

/// How long a client waits for a response.
const CLIENT_TIMEOUT: Duration = Duration::from_secs(20);

pub(crate) type Response = (StatusCode, String);

type Call = (Request, oneshot::Sender<Response>);

/// The kind of crash, which determines the data that remains on disk.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Crash {
    Kill,
    PowerLoss,
    DiskLoss,
}

pub(crate) struct Machine {
    pub(crate) ip: IpAddr,
    /// The role of the process; `None` for the compactor.
    pub(crate) role: Option<Role>,
    /// The machine's zone; empty in a ring without zones.
    pub(crate) zone: &'static str,
    flags: Vec<String>,
    /// The data directory. It also exists on the real disk, below the working directory, because sled bypasses the
    /// simulated one.
    data_dir: RefCell<PathBuf>,
    /// Another process that has this address while the machine is off.
    pub(crate) guest: RefCell<Option<Rc<Machine>>>,
    pub(crate) fs: RefCell<MemoryFs>,
    pub(crate) skew: Arc<AtomicI64>,
    pub(crate) bucket: Bucket,
    /// Whether the machine should be running.
    pub(crate) is_on: Cell<bool>,
    pub(crate) has_exited: Cell<bool>,
    /// Whether the simulated operator has taken the machine out of service, so that no fault restarts it.
    pub(crate) is_parked: Cell<bool>,
    /// The channel that stands in for the HTTP listener. HTTP requests do not cross the simulated network.
    calls: RefCell<Option<mpsc::UnboundedSender<Call>>>,
}

pub(crate) fn grpc_address(ip: IpAddr) -> SocketAddr {
    SocketAddr::new(ip, GRPC_PORT)
}

impl Machine {
    pub(crate) fn new(ip: IpAddr, role: Option<Role>, flags: Vec<String>, bucket: Bucket) -> Self {
        Self {
            ip,
            role,
            zone: "",
            flags,
            data_dir: RefCell::new(format!("disk-{:016x}", world::random()).into()),
            guest: RefCell::default(),
            fs: RefCell::default(),
            skew: Arc::default(),
            bucket,
            is_on: Cell::new(false),
            has_exited: Cell::new(false),
            is_parked: Cell::new(false),
            calls: RefCell::default(),
        }
    }

    pub(crate) fn in_zone(mut self, zone: &'static str) -> Self {
        self.flags
            .extend((!zone.is_empty()).then(|| format!("--cluster.zone={zone}")));
        Self { zone, ..self }
    }

    fn data_dir(&self) -> PathBuf {
        self.data_dir.borrow().clone()
    }

    /// Exchanges the disks of two machines that are off.
    pub(crate) fn swap_disks(&self, other: &Machine) {
        self.fs.swap(&other.fs);
        self.data_dir.swap(&other.data_dir);
    }

    /// Creates a machine at `ip` with this machine's flags and a copy of its data directory. This machine must be off.
    pub(crate) fn clone_to(&self, ip: IpAddr) -> std::io::Result<Self> {
        let clone = Self::new(ip, self.role, self.flags.clone(), self.bucket.connect());
        let (from, to) = (self.data_dir(), clone.data_dir());
        copy_dir((&self.fs.borrow(), &from), (&clone.fs.borrow(), &to))?;
        let mut files = Vec::new();
        if from.join("ring").exists() {
            read_files(&from.join("ring"), &mut files)?;
        }
        for (path, bytes) in files {
            write_file(&to.join(path.strip_prefix(&from).unwrap()), &bytes)?;
        }
        Ok(clone)
    }

    /// Writes a configuration file durably, whatever the faults of the disk.
    pub(crate) fn configure(&self, path: &str, text: &str) {
        let (fs, path) = (self.fs.borrow(), Path::new(path));
        if fs.size(path).is_err() {
            fs.create_dir(path.parent().unwrap()).unwrap();
            fs.create(path).unwrap();
            fs.sync_all(path).unwrap();
        }
        fs.tamper(path, |bytes| *bytes = text.into()).unwrap();
    }

    /// Crashes the machine. `stop` must drop the process; nothing that it writes while being dropped reaches the disk.
    pub(crate) fn crash(&self, crash: Crash, stop: impl FnOnce()) -> std::io::Result<()> {
        self.calls.take();
        self.has_exited.set(false);
        self.fs.replace_with(|fs| match crash {
            Crash::Kill => fs.kill(),
            Crash::PowerLoss => fs.power_loss(world::random()),
            Crash::DiskLoss => MemoryFs::new(),
        });
        let (ring, mut files) = (self.data_dir().join("ring"), Vec::new());
        if ring.exists() && !matches!(crash, Crash::DiskLoss) {
            read_files(&ring, &mut files)?;
        }
        stop();
        if ring.exists() {
            // Remove the directory; its files are rewritten below. That also drops the file lock that the crashed
            // process's leaked database still holds.
            std::fs::remove_dir_all(&ring)?;
        }
        for (path, bytes) in files {
            write_file(&path, &bytes)?;
        }
        Ok(())
    }

    /// Runs the machine's process, or its guest, until the simulation crashes the host. A failure to start is recorded
    /// in `has_exited`.
    pub(crate) async fn run(&self) {
        let guest = self.guest.borrow().clone();
        if let Some(guest) = guest {
            return Box::pin(guest.run()).await;
        }
        if self.is_on.get()
            && let Err(error) = self.serve(&CancellationToken::new()).await
        {
            world::trace("start_failed", format_args!("{} {error:#}", self.ip));
            self.has_exited.set(true);
        }
        // turmoil can crash only a host that is running.
        std::future::pending().await
    }

    async fn serve(&self, stop: &CancellationToken) -> anyhow::Result<()> {
        let env = env::env(self.fs.borrow().clone(), self.skew.clone());
        let own = [
            "narthex".to_owned(),
            format!("--data.dir={}", self.data_dir().display()),
        ];
        let matches = Settings::augment_args(clap::Command::new("narthex"))
            .try_get_matches_from(own.iter().chain(&self.flags))
            .unwrap();
        let settings = Settings::from_arg_matches(&matches).unwrap();
        let (http, grpc) = (SocketAddr::new(self.ip, 10902), grpc_address(self.ip));
        let store = self.bucket.store();
        let Some(role) = self.role else {
            drop(assemble_compactor(&settings, store, http, &env, stop)?);
            return std::future::pending().await;
        };
        let shown = store.to_string();
        let bucket = Some(node::settings::bucket::Bucket { store, shown });
        let incoming = env::listen(GRPC_PORT).await?;
        let assembly = assemble(role, &settings, Addresses { http, grpc }, env, bucket, stop.clone());
        let assembly = assembly.await?;
        let (ready, services) = (assembly.readiness(), assembly.services.clone());
        let services = services
            .into_axum_router()
            .layer(axum::middleware::map_request(async |request: Request| {
                tracing::debug!(target: "calls", "{}", request.uri().path());
                world::add(
                    "pushgateway_calls",
                    request.uri().path().ends_with("/pushgateway").into(),
                );
                request
            }));
        let stopped = stop.clone().cancelled_owned();
        tokio::spawn(proto::grpc::serve_sockets(incoming, ready, services.into(), stopped));
        let (sender, mut calls) = mpsc::unbounded_channel::<Call>();
        self.calls.replace(Some(sender));
        loop {
            let (request, client) = calls.recv().await.context("the listener was closed")?;
            tokio::spawn(respond(assembly.front.router.clone(), request, client));
        }
    }

    pub(crate) async fn get(&self, path: &str) -> Option<Response> {
        self.call(Request::get(path).body(Body::empty()).unwrap()).await
    }

    /// Returns the values of metrics without labels, each `None` if the process does not respond with it.
    pub(crate) async fn metrics<const N: usize>(&self, names: [&str; N]) -> [Option<u64>; N] {
        let (_, text) = self.get("/metrics").await.unwrap_or_default();
        names.map(|name| {
            text.lines()
                .find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok())
        })
    }

    /// Sends an HTTP request to the process. Returns `None` if it is down, crashes or does not respond in time.
    pub(crate) async fn call(&self, request: Request) -> Option<Response> {
        let (client, response) = oneshot::channel();
        self.calls.borrow().as_ref()?.send((request, client)).ok()?;
        tokio::time::timeout(CLIENT_TIMEOUT, response).await.ok()?.ok()
    }
}

async fn respond(router: axum::Router, request: Request<Body>, mut client: oneshot::Sender<Response>) {
    let response = async {
        let (head, body) = router.oneshot(request).await.ok()?.into_parts();
        let body = axum::body::to_bytes(body, usize::MAX).await.ok()?;
        Some((head.status, String::from_utf8_lossy(&body).into_owned()))
    };
    tokio::select! {
        Some(response) = response => drop(client.send(response)),
        () = client.closed() => {}
    }
}

fn read_files(dir: &Path, files: &mut Vec<(PathBuf, Vec<u8>)>) -> std::io::Result<()> {
    for entry in std::fs::read_dir(dir)? {
        let path = entry?.path();
        match path.is_dir() {
            true => read_files(&path, files)?,
            false => files.push((path.clone(), std::fs::read(path)?)),
        }
    }
    Ok(())
}

fn write_file(path: &Path, bytes: &[u8]) -> std::io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap())?;
    std::fs::write(path, bytes)
}

fn copy_dir((from_fs, from): (&MemoryFs, &Path), (to_fs, to): (&MemoryFs, &Path)) -> std::io::Result<()> {
    to_fs.create_dir(to)?;
    for entry in from_fs.list(from)? {
        let (from, to) = (from.join(&entry.name), to.join(&entry.name));
        match entry.is_dir {
            true => copy_dir((from_fs, &from), (to_fs, &to))?,
            false => to_fs.create(&to)?.append(&from_fs.read(&from)?)?,
        }
    }
    Ok(())
}
