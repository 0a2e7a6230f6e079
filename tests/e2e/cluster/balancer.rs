//! A TCP load balancer that assigns new connections to nodes round-robin.

use loadtest::workload::population::mix;
use std::{
    io::{Read, Write},
    net::{Shutdown, SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc, Mutex,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    thread,
    time::Duration,
};

/// Forwards connections until dropped.
pub(crate) struct Balancer {
    pub(crate) address: SocketAddr,
    shared: Arc<Shared>,
}

struct Shared {
    /// Nodes and whether they are in rotation.
    nodes: Mutex<Vec<(SocketAddr, bool)>>,
    counter: AtomicUsize,
    /// Open connections: id, node, and the client and server sockets.
    open: Mutex<Vec<(usize, SocketAddr, [TcpStream; 2])>>,
    /// Simulates lost responses: out of every 1,000 reads of response data, this many close the connection instead.
    lost_of_thousand: AtomicUsize,
    ended: AtomicBool,
}

impl Balancer {
    pub(crate) fn start(nodes: Vec<SocketAddr>) -> anyhow::Result<Self> {
        let listener = TcpListener::bind("127.0.0.1:0")?;
        let address = listener.local_addr()?;
        let shared = Arc::new(Shared {
            nodes: Mutex::new(nodes.into_iter().map(|node| (node, true)).collect()),
            counter: AtomicUsize::new(0),
            open: Mutex::default(),
            lost_of_thousand: AtomicUsize::new(0),
            ended: AtomicBool::new(false),
        });
        let accepting = Arc::clone(&shared);
        thread::spawn(move || {
            while let Ok((stream, _)) = listener.accept() {
                if accepting.ended.load(Ordering::Relaxed) {
                    return;
                }
                let shared = Arc::clone(&accepting);
                thread::spawn(move || forward(&shared, &stream));
            }
        });
        Ok(Self { address, shared })
    }

    pub(crate) fn add(&self, node: SocketAddr) {
        self.shared.nodes.lock().unwrap().push((node, true));
    }

    /// Removes a node from rotation or adds it back. Open connections stay; [`Balancer::evict`] closes them.
    pub(crate) fn set(&self, node: SocketAddr, in_rotation: bool) {
        for (address, state) in self.shared.nodes.lock().unwrap().iter_mut() {
            if *address == node {
                *state = in_rotation;
            }
        }
    }
}

impl Balancer {
    /// Removes a node from rotation and closes its connections, as after a failed health check.
    pub(crate) fn evict(&self, node: SocketAddr) {
        self.set(node, false);
        for (_, _, ends) in self.shared.open.lock().unwrap().iter().filter(|open| open.1 == node) {
            for end in ends {
                // The connection may already be closed.
                let _ = end.shutdown(Shutdown::Both);
            }
        }
    }

    /// Drops this many of every 1,000 responses by closing their connections.
    pub(crate) fn drop_responses(&self, of_thousand: usize) {
        self.shared.lost_of_thousand.store(of_thousand, Ordering::Relaxed);
    }
}

impl Drop for Balancer {
    fn drop(&mut self) {
        self.shared.ended.store(true, Ordering::Relaxed);
        // Wake the accepting thread.
        drop(TcpStream::connect(self.address));
    }
}

fn forward(shared: &Shared, client: &TcpStream) {
    let nodes: Vec<SocketAddr> = {
        let nodes = shared.nodes.lock().unwrap();
        nodes
            .iter()
            .filter(|(_, state)| *state)
            .map(|(node, _)| *node)
            .collect()
    };
    let first = shared.counter.fetch_add(1, Ordering::Relaxed);
    let reached = (0..nodes.len()).find_map(|step| {
        let node = nodes[(first + step) % nodes.len()];
        Some((node, TcpStream::connect_timeout(&node, Duration::from_secs(1)).ok()?))
    });
    let Some((node, server)) = reached else { return };
    let _ = (client.set_nodelay(true), server.set_nodelay(true));
    if let (Ok(one), Ok(other)) = (client.try_clone(), server.try_clone()) {
        shared.open.lock().unwrap().push((first, node, [one, other]));
    }
    thread::scope(|scope| {
        scope.spawn(|| copy(client, &server, &|| false));
        copy(&server, client, &|| {
            let lost = shared.lost_of_thousand.load(Ordering::Relaxed) as u64;
            lost > 0 && mix(shared.counter.fetch_add(1, Ordering::Relaxed) as u64) % 1000 < lost
        });
    });
    shared.open.lock().unwrap().retain(|(number, _, _)| *number != first);
}

fn copy(mut from: &TcpStream, mut to: &TcpStream, is_lost: &dyn Fn() -> bool) {
    let mut buffer = vec![0; 64 << 10];
    while let Ok(length @ 1..) = from.read(&mut buffer) {
        if is_lost() || to.write_all(&buffer[..length]).is_err() {
            break;
        }
    }
    // When either direction ends, close both.
    let _ = from.shutdown(Shutdown::Both);
    let _ = to.shutdown(Shutdown::Both);
}
