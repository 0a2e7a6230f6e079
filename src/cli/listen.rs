//! Opens listening sockets.

use crate::{server, settings::Settings};
use anyhow::anyhow;
use socket2::SockRef;
use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    sync::Once,
};
use tokio::net::{TcpListener, TcpSocket};

/// The listen backlog: how many connections may wait to be accepted, for example after a restart. The kernel caps it at
/// `net.core.somaxconn`.
const BACKLOG: u32 = 65_535;

/// Listens on `address`, the value of `flag`. On a Thanos command line, it has the meaning that Go gives it.
pub(super) fn listen(settings: &Settings, address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    match settings.is_thanos() {
        true => listen_as_go(address, flag),
        false => listen_exactly(address, flag),
    }
}

/// Listens on `address`, where `0.0.0.0` includes IPv6.
pub(super) fn listen_as_go(mut address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    if address.ip().is_unspecified() {
        address.set_ip(Ipv6Addr::UNSPECIFIED.into());
    }
    listen_exactly(address, flag)
}

fn listen_exactly(address: SocketAddr, flag: &str) -> anyhow::Result<TcpListener> {
    static RAISED: Once = Once::new();
    RAISED.call_once(server::connections::raise_file_limit);
    let bound = bind(address).or_else(|error| {
        // The kernel may lack IPv6.
        match address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != ErrorKind::AddrInUse {
            true => bind((Ipv4Addr::UNSPECIFIED, address.port()).into()),
            false => Err(error),
        }
    });
    bound.map_err(|error| {
        let advice = match error.kind() {
            ErrorKind::AddrInUse => "; another process uses this port: stop it, or choose another port",
            ErrorKind::AddrNotAvailable => "; this machine has no such address",
            ErrorKind::PermissionDenied => "; ports below 1024 are for privileged users",
            _ => "",
        };
        anyhow!("listen on {address} ({flag}): {error}{advice}")
    })
}

fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = match address {
        SocketAddr::V4(_) => TcpSocket::new_v4()?,
        SocketAddr::V6(_) => {
            let socket = TcpSocket::new_v6()?;
            SockRef::from(&socket).set_only_v6(false)?;
            socket
        }
    };
    socket.set_reuseaddr(true)?;
    // Accepted connections inherit keepalive, so those to a vanished peer are eventually closed.
    socket.set_keepalive(true)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}
