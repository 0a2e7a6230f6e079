//! Requests to other members, with a timeout.

use bytes::Bytes;
use cluster::peers::{Destination, PeerError, Peers};
use model::env::{Clock, Env};
use std::time::Duration;

/// Sends `request` to the process at `address`, whichever member it is, and returns its response.
pub(crate) async fn request(
    peers: &dyn Peers,
    address: &str,
    request: Bytes,
    timeout: Duration,
    env: &Env,
) -> Result<Bytes, PeerError> {
    let (id, address) = (None, address.to_owned());
    let response = with_timeout(&*env.clock, timeout, peers.send(Destination { id, address }, request));
    response.await.map_err(PeerError::Unreachable)?
}

/// Waits up to `timeout` for `response`. On a timeout, returns an error message that states the duration.
pub(crate) fn with_timeout<T>(
    clock: &dyn Clock,
    timeout: Duration,
    response: impl Future<Output = T>,
) -> impl Future<Output = Result<T, String>> {
    let describe = move |response: Option<T>| response.ok_or_else(|| format!("no response within {timeout:?}"));
    futures::FutureExt::map(model::env::within(clock, timeout, response), describe)
}
