//! Lets a simulation replace TCP with its own network for all gRPC clients of a process.

use futures::future::BoxFuture;
use std::{io, sync::OnceLock};
use tokio::io::{AsyncRead, AsyncWrite};

/// A connection of a replacement network.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Connects to a host and port.
pub type Dial = fn(String, u16) -> BoxFuture<'static, io::Result<Box<dyn Socket>>>;

static DIAL: OnceLock<Dial> = OnceLock::new();

/// Makes all gRPC clients of this process connect with `dial`; [`super::serve_sockets`] is the server side. Such a
/// network has no TLS. Fails if one is installed already.
pub fn install(dial: Dial) -> io::Result<()> {
    DIAL.set(dial)
        .map_err(|_| io::Error::other("a replacement network is already installed"))
}

pub(crate) fn installed() -> Option<Dial> {
    DIAL.get().copied()
}
