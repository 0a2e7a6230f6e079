//! The [`Env`] and the network of a simulated process.

use crate::world;
use futures::{Stream, future::BoxFuture, stream};
use model::env::{Clock, Env, Rng, Spawn, memory::MemoryFs};
use proto::grpc::network::Socket;
use std::{
    io,
    net::{IpAddr, Ipv4Addr},
    sync::{
        Arc,
        atomic::{AtomicI64, Ordering},
    },
    time::Duration,
};
use tokio::time::Instant;
use tokio_util::io::InspectWriter;
use turmoil::net::{TcpListener, TcpStream};

/// Returns the environment of a simulated process. `skew` is how far its wall clock is ahead, in milliseconds.
pub(crate) fn env(fs: MemoryFs, skew: Arc<AtomicI64>) -> Env {
    let started = Instant::now();
    let process = Arc::new(Process { started, skew });
    Env {
        clock: process.clone(),
        rng: process.clone(),
        fs: Arc::new(fs),
        spawn: process,
    }
}

struct Process {
    started: Instant,
    skew: Arc<AtomicI64>,
}

impl Clock for Process {
    fn now(&self) -> i64 {
        world::now() + self.skew.load(Ordering::Relaxed)
    }

    fn monotonic(&self) -> Duration {
        self.started.elapsed()
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(tokio::time::sleep(duration))
    }
}

impl Rng for Process {
    fn next_u64(&self) -> u64 {
        world::random()
    }
}

impl Spawn for Process {
    fn task(&self, _: &str, task: BoxFuture<'static, ()>) {
        tokio::spawn(task);
    }

    /// Runs `work` without interruption after a random delay, so that other tasks and crashes can come first.
    fn blocking(&self, _: &str, work: Box<dyn FnOnce() + Send>) -> BoxFuture<'static, ()> {
        let task = tokio::spawn(async move {
            world::sleep_ms(0..if world::percent(3) { 400 } else { 15 }).await;
            work();
        });
        Box::pin(async move { drop(task.await) })
    }

    fn thread(&self, name: &str, _: Box<dyn FnOnce() + Send>) -> io::Result<()> {
        panic!("thread {name} would make the run nondeterministic");
    }
}

/// Counts each write to the socket as a message.
fn counted(socket: TcpStream) -> Box<dyn Socket> {
    Box::new(InspectWriter::new(socket, |_| world::add("messages", 1)))
}

pub(crate) fn dial(host: String, port: u16) -> BoxFuture<'static, io::Result<Box<dyn Socket>>> {
    Box::pin(async move {
        let ip: IpAddr = host.parse().map_err(io::Error::other)?;
        Ok(counted(TcpStream::connect((ip, port)).await?))
    })
}

pub(crate) async fn listen(port: u16) -> io::Result<impl Stream<Item = io::Result<Box<dyn Socket>>>> {
    let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await?;
    Ok(stream::unfold(listener, async |listener| {
        let accepted = listener.accept().await.map(|(socket, _)| counted(socket));
        Some((accepted, listener))
    }))
}
