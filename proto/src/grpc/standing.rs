//! The connections of a process's push sessions, which periodic requests may share.

use std::{
    collections::HashMap,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
};
use tonic::transport::Channel;
use tracing_mutex::parkinglot::Mutex;

/// The connection of a push session. It is shared until the session drops this.
pub(super) struct Standing {
    channel: Channel,
    /// Whether a response is overdue, so that another request would probably wait too.
    pub(super) is_congested: AtomicBool,
}

#[derive(Default)]
pub(super) struct StandingConnections(Mutex<HashMap<String, Weak<Standing>>>);

impl StandingConnections {
    pub(super) fn share(&self, address: &str, channel: Channel) -> Arc<Standing> {
        let (mut all, is_congested) = (self.0.lock(), AtomicBool::new(false));
        let standing = Arc::new(Standing { channel, is_congested });
        all.retain(|_, other| other.strong_count() > 0);
        all.insert(address.to_owned(), Arc::downgrade(&standing));
        standing
    }

    pub(super) fn get(&self, address: &str) -> Option<Channel> {
        let standing = self.0.lock().get(address)?.upgrade()?;
        (!standing.is_congested.load(Relaxed)).then(|| standing.channel.clone())
    }
}
