//! Connections on demand. The only standing connection to a member is that of the push session.
//!
//! Reads and control requests open connections of their own, so that they and writes cannot delay each other. Periodic
//! requests do not keep such a connection open: they move to the standing connection once no other request needs it.

use super::{
    release::{self, TooOld},
    security::Security,
};
use hyper_util::client::legacy::connect::HttpConnector;
use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};
use tokio::time::Instant;
use tonic::transport::{Channel, Endpoint};
use tower::ServiceExt as _;
use tracing_mutex::parkinglot::Mutex;

/// How long a connection outlasts its last request that was not periodic. It exceeds the usual interval of rules.
const IDLE_MAX: Duration = Duration::from_secs(90);

/// One client's connection to an address.
#[derive(Debug)]
pub(crate) struct Link {
    /// How to connect again; `None` if the channel is never closed.
    target: Option<(String, Endpoint, Security)>,
    state: Mutex<State>,
    release_check: ReleaseCheck,
}

/// Whether the peer has passed the check of its release since the link last connected.
#[derive(Debug, Clone, Default)]
struct ReleaseCheck(Arc<AtomicBool>);

impl ReleaseCheck {
    /// Returns a hook for a connector's requests. A new connection may lead to another process.
    fn reset(&self) -> impl FnMut(http::Uri) -> http::Uri + Send + use<> {
        let has_passed = self.0.clone();
        move |uri| {
            has_passed.store(false, Relaxed);
            uri
        }
    }

    fn channel(&self, endpoint: &Endpoint, security: &Security) -> Channel {
        endpoint.connect_with_connector_lazy(security.connector().map_request(self.reset()))
    }
}

#[derive(Debug)]
struct State {
    channel: Channel,
    is_used: bool,
    needed_until: Option<Instant>,
}

impl State {
    fn new(channel: Channel) -> Self {
        Self {
            channel,
            is_used: false,
            needed_until: None,
        }
    }
}

impl Link {
    /// Creates a link to another node, without connecting.
    pub(crate) fn new(address: &str, endpoint: Endpoint, security: &Security) -> Self {
        let release_check = ReleaseCheck::default();
        Self {
            state: Mutex::new(State::new(release_check.channel(&endpoint, security))),
            target: Some((address.to_owned(), endpoint, security.clone())),
            release_check,
        }
    }

    /// Creates a link that sends everything over one channel, with the TLS settings of `endpoint`.
    pub(crate) fn fixed(endpoint: &Endpoint) -> Self {
        let (mut tcp, release_check) = (HttpConnector::new(), ReleaseCheck::default());
        tcp.enforce_http(false);
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(endpoint.get_connect_timeout());
        let channel = endpoint.connect_with_connector_lazy(tcp.map_request(release_check.reset()));
        Self {
            target: None,
            state: Mutex::new(State::new(channel)),
            release_check,
        }
    }

    /// Fails if the peer, which has responded on `channel`, is too old.
    pub(super) async fn check_release(&self, channel: Channel) -> Result<(), TooOld> {
        if !self.release_check.0.load(Relaxed) {
            Box::pin(release::check(channel)).await?;
            self.release_check.0.store(true, Relaxed);
        }
        Ok(())
    }

    /// Returns the channel for one request.
    pub(super) fn channel(&self, is_periodic: bool) -> Channel {
        let (mut state, now) = (self.state.lock(), Instant::now());
        if !is_periodic {
            state.needed_until = Some(now + IDLE_MAX);
        } else if state.needed_until < Some(now)
            && let Some((address, endpoint, security)) = &self.target
            && let Some(standing) = security.standing().get(address)
        {
            // The replaced connection closes when its calls have ended.
            if state.is_used {
                *state = State::new(self.release_check.channel(endpoint, security));
            }
            return standing;
        }
        state.is_used = true;
        state.channel.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn periodic_requests_need_no_connection_beside_a_prompt_push_session() {
        let (security, address) = (Security::default(), "127.0.0.1:1");
        let endpoint = Endpoint::from_static("http://127.0.0.1:1");
        let link = Link::new(address, endpoint.clone(), &security);
        let connects = |is_periodic| {
            link.channel(is_periodic);
            link.state.lock().is_used
        };
        assert!(connects(true), "there is no session");
        let standing = security.standing().share(address, endpoint.connect_lazy());
        assert_eq!([true, false, true].map(connects), [false, true, true]);
        tokio::time::advance(2 * IDLE_MAX).await;
        for is_congested in [false, true, false] {
            standing.is_congested.store(is_congested, Relaxed);
            assert_eq!(connects(true), is_congested);
        }
        drop(standing);
        assert!(connects(true), "the session has ended");
    }
}
