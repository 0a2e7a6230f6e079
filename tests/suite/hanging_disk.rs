//! A member whose disk hangs is not ready, closes its senders' connections and fails reads at once, until it recovers.

use clap::{Args as _, FromArgMatches as _};
use config::Role;
use futures::future::BoxFuture;
use model::{
    env::{Clock, Env, Spawn},
    select::SelectError,
    tenant::Tenant,
    time::TimeRange,
};
use node::{
    assemble::{Addresses, assemble},
    server,
    settings::Settings,
};
use proto::thanos::StoreClient;
use std::{sync::Arc, time::Duration};
use tokio::{net::TcpListener, sync::watch};
use tokio_util::sync::CancellationToken;

/// A spawner and clock that simulate a hanging disk. While `hangs` is true, WAL writes wait, and each one advances the
/// monotonic clock by 5 s.
struct Faulty {
    real: Env,
    hangs: watch::Sender<bool>,
    skipped: watch::Sender<Duration>,
}

impl Spawn for Faulty {
    fn task(&self, name: &str, task: BoxFuture<'static, ()>) {
        self.real.spawn.task(name, task);
    }

    fn blocking(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        if name != "wal" || !*self.hangs.borrow() {
            return self.real.spawn.blocking(name, work);
        }
        self.skipped.send_modify(|skipped| *skipped += Duration::from_secs(5));
        let (mut hangs, spawn) = (self.hangs.subscribe(), self.real.spawn.clone());
        Box::pin(async move {
            hangs.wait_for(|hangs| !hangs).await.map(drop).unwrap();
            spawn.blocking("wal", work).await;
        })
    }

    fn thread(&self, name: &str, work: Box<dyn FnOnce() + Send>) -> std::io::Result<()> {
        self.real.spawn.thread(name, work)
    }
}

impl Clock for Faulty {
    fn now(&self) -> i64 {
        self.real.clock.now()
    }

    fn monotonic(&self) -> Duration {
        self.real.clock.monotonic() + *self.skipped.borrow()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        self.real.clock.sleep(duration)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_with_a_hanging_disk_refuses_writes_and_reads_until_it_recovers() {
    let (dir, stop) = (tempfile::tempdir().unwrap(), CancellationToken::new());
    let faulty = Arc::new(Faulty {
        real: node::env::real(tokio::runtime::Handle::current()),
        hangs: watch::Sender::new(false),
        skipped: watch::Sender::default(),
    });
    let env = Env {
        clock: faulty.clone(),
        spawn: faulty.clone(),
        ..faulty.real.clone()
    };
    let command = Settings::augment_args(clap::Command::new("narthex"));
    let matches = command.get_matches_from(["narthex", "--data.dir", dir.path().to_str().unwrap()]);
    let settings = Settings::from_arg_matches(&matches).unwrap();
    let listen = async || TcpListener::bind("127.0.0.1:0").await.unwrap();
    let listeners = (listen().await, listen().await);
    let (http, grpc) = (listeners.0.local_addr().unwrap(), listeners.1.local_addr().unwrap());
    let assembly = assemble(
        Role::Receive,
        &settings,
        Addresses { http, grpc },
        env.clone(),
        None,
        stop.clone(),
    );
    let assembly = Box::pin(assembly).await.unwrap();
    let (services, security) = (assembly.services.clone(), assembly.security.clone());
    server::serve_rpc(
        listeners.1,
        assembly.readiness(),
        services,
        security,
        &env,
        stop.clone(),
    );
    let serve = server::serve(
        listeners.0,
        assembly.front.clone(),
        assembly.web.clone(),
        env.clone(),
        stop.clone(),
    );
    env.spawn.task("http", Box::pin(serve));
    let until_ready_is = async |expected: bool| {
        let mut ready = assembly.readiness();
        let reached = tokio::time::timeout(Duration::from_secs(60), ready.wait_for(|ready| *ready == expected));
        reached.await.unwrap().map(drop).unwrap();
    };
    let client = crate::between_nodes::client();
    let write = async |name: &'static str| {
        let request = client
            .post(format!("http://{http}/api/v1/import/prometheus"))
            .body(format!("{name} 1\n"));
        let response = request.send().await.unwrap();
        (
            response.status().as_u16(),
            response.headers().contains_key("connection"),
        )
    };
    let (store, tenant) = (StoreClient::new(&grpc.to_string(), None).unwrap(), Tenant::default());
    let read = async || store.label_values(&tenant, "__name__", &[], TimeRange::ALL, 0).await;

    until_ready_is(true).await;
    assert_eq!(write("before").await, (204, false));
    // Let the WAL writer finish the previous write before the disk starts to hang.
    env.clock.sleep(Duration::from_millis(100)).await;
    faulty.hangs.send_replace(true);
    let meanwhile = async {
        until_ready_is(false).await;
        assert_eq!(write("refused").await, (503, true));
        let unavailable = SelectError::unavailable("the member's disk does not respond");
        assert_eq!(read().await.unwrap_err(), unavailable);
        assert_eq!(store.ping().await, Err(unavailable));
        faulty.hangs.send_replace(false);
    };
    assert_eq!(tokio::join!(write("waiting"), meanwhile).0.0, 204);
    until_ready_is(true).await;
    assert_eq!(write("after").await, (204, false));
    assert_eq!(read().await.unwrap().items, ["after", "before", "waiting"]);
    stop.cancel();
    assembly.shutdown().await;
}
