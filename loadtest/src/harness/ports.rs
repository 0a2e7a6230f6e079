//! Hands out loopback ports that no other test process gets, also while their server restarts.
//!
//! A process reserves a block of TCP ports by binding the block's first port for UDP until it exits. Unlike a lock
//! file, that is valid for exactly one network namespace and for every user. Blocks keep the number of descriptors
//! small.

use anyhow::Context as _;
use std::{
    io,
    net::{SocketAddr, TcpStream, UdpSocket},
    ops::Range,
    sync::{Mutex, PoisonError},
};

/// The ports to hand out. They are below the ephemeral range, so that outgoing connections cannot take them, and above
/// the fixed ports of the rings in the release fixtures.
const PORTS: Range<u16> = 22_000..32_000;
const BLOCK: u16 = 20;
const BLOCKS: u16 = (PORTS.end - PORTS.start) / BLOCK;

#[derive(Default)]
struct Reservations {
    blocks: Vec<UdpSocket>,
    /// The ports of the latest block that have not been handed out.
    unused: Range<u16>,
}

impl Reservations {
    fn next(&mut self) -> anyhow::Result<u16> {
        loop {
            match self.unused.find(|port| is_free(*port)) {
                Some(port) => return Ok(port),
                None => self.reserve_block()?,
            }
        }
    }

    /// Each process starts at another block, so that a server's port is not reused as soon as its test ends.
    fn reserve_block(&mut self) -> anyhow::Result<()> {
        let offset = (std::process::id() % u32::from(BLOCKS)) as u16;
        let mut starts = (offset..BLOCKS)
            .chain(0..offset)
            .map(|block| PORTS.start + block * BLOCK);
        let reserved = starts.find_map(|start| Some((start, UdpSocket::bind(("127.0.0.1", start)).ok()?)));
        let (start, socket) = reserved.with_context(|| format!("all ports in {PORTS:?} are reserved on 127.0.0.1"))?;
        self.blocks.push(socket);
        self.unused = start + 1..start + BLOCK;
        Ok(())
    }
}

/// Probes by connecting, because a child that another thread spawns at that moment would briefly inherit a listener.
fn is_free(port: u16) -> bool {
    TcpStream::connect(("127.0.0.1", port)).is_err_and(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Returns a free loopback port, which stays reserved until this process exits.
pub fn free_port() -> anyhow::Result<u16> {
    static RESERVED: Mutex<Option<Reservations>> = Mutex::new(None);
    let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
    reserved.get_or_insert_default().next()
}

/// Returns a loopback address with a [`free_port`]. Panics if there is none.
pub fn free_address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], free_port().expect("a port is free")))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::{collections::BTreeSet, net::TcpListener};

    /// Like two processes with the same offset, the two sets of reservations share only the kernel.
    #[test]
    fn independent_reservations_never_return_the_same_port() {
        let mut both = [Reservations::default(), Reservations::default()];
        let ports = BTreeSet::from_iter((0..200).map(|turn| both[turn % 2].next().unwrap()));
        assert_eq!(ports.len(), 200);
    }

    #[test]
    fn port_with_a_listener_is_skipped() {
        let mut reservations = Reservations::default();
        reservations.reserve_block().unwrap();
        let port = reservations.unused.clone().find(|port| is_free(*port)).unwrap();
        let _listener = TcpListener::bind(("127.0.0.1", port)).unwrap();
        assert_ne!(reservations.next().unwrap(), port);
    }
}
