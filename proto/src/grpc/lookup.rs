//! Host name lookups that outlive the connection attempt that started them.
//!
//! The system resolver waits 5 s for a name server before it tries the next, which is longer than the connect timeout.
//! If each attempt relied only on its own lookup, none would succeed while a name server is down.

use futures::{
    FutureExt as _,
    future::{BoxFuture, Either, Shared, select},
};
use std::{
    collections::HashMap,
    io,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};
use tokio::time::Instant;
use tracing_mutex::parkinglot::Mutex;

/// How long after its start a lookup may serve later attempts. It exceeds the longest pause between two attempts.
const AGE_MAX: Duration = Duration::from_secs(60);

type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, Arc<io::Error>>>>;

/// For each name, the oldest lookup whose result no caller has received, with its start time. Results are not cached.
#[derive(Default)]
pub(super) struct Lookups(Mutex<HashMap<(String, u16), (Instant, Lookup)>>);

impl Lookups {
    /// Returns the addresses of `host`. If the future is dropped, its lookup can serve the next call.
    pub(super) async fn resolve(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(address, port)]);
        }
        let name = (host.to_owned(), port);
        let lookup = tokio::net::lookup_host(name.clone()).map(|found| found.map(Vec::from_iter));
        self.share(name, lookup.boxed()).await
    }

    /// Returns the result of `new`, unless the pending lookup of `name` succeeds first.
    async fn share(
        &self,
        name: (String, u16),
        new: BoxFuture<'static, io::Result<Vec<SocketAddr>>>,
    ) -> io::Result<Vec<SocketAddr>> {
        let new = new.map(|found| found.map_err(Arc::new)).boxed().shared();
        let oldest = {
            let mut pending = self.0.lock();
            pending.retain(|_, (started, _)| started.elapsed() < AGE_MAX);
            let entry = pending.entry(name).or_insert_with(|| (Instant::now(), new.clone()));
            entry.1.clone()
        };
        let first = select(new, oldest.clone()).await;
        self.0.lock().retain(|_, (_, other)| !other.ptr_eq(&oldest));
        let found = match first {
            Either::Right((Err(_), new)) => new.await,
            Either::Left((found, _)) | Either::Right((found, _)) => found,
        };
        found.map_err(|error| io::Error::new(error.kind(), error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::time::{sleep, timeout};

    /// Waits 2 s for a lookup that finds `port` after `seconds`. Port 0 stands for a failure.
    async fn attempt(lookups: &Lookups, seconds: u64, port: u16) -> Option<u16> {
        let lookup = sleep(Duration::from_secs(seconds)).map(move |()| match port {
            0 => Err(io::Error::other("no such host")),
            _ => Ok(vec![SocketAddr::from(([127, 0, 0, 1], port))]),
        });
        let shared = lookups.share(("peer".to_owned(), 1), lookup.boxed());
        let found = timeout(Duration::from_secs(2), shared).await.ok()?;
        Some(found.map_or(0, |addresses| addresses[0].port()))
    }

    #[tokio::test(start_paused = true)]
    async fn lookup_slower_than_the_connect_timeout_serves_a_later_attempt() {
        let lookups = Lookups::default();
        assert_eq!(attempt(&lookups, 5, 1).await, None);
        assert_eq!(attempt(&lookups, 5, 2).await, None);
        assert_eq!(attempt(&lookups, 5, 3).await, Some(1));
        // This lookup ends between two attempts.
        assert_eq!(attempt(&lookups, 5, 4).await, None);
        sleep(Duration::from_secs(30)).await;
        assert_eq!(attempt(&lookups, 5, 5).await, Some(4));
    }

    #[tokio::test(start_paused = true)]
    async fn earlier_lookup_that_hangs_or_fails_does_not_delay_recovery() {
        let lookups = Lookups::default();
        for seconds in [40, 3] {
            assert_eq!(attempt(&lookups, seconds, 0).await, None);
            sleep(Duration::from_secs(2)).await;
            assert_eq!(attempt(&lookups, 1, 1).await, Some(1));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn received_and_old_results_are_not_reused() {
        let lookups = Lookups::default();
        for port in [0, 1, 2] {
            assert_eq!(attempt(&lookups, 1, port).await, Some(port));
        }
        assert_eq!(attempt(&lookups, 5, 3).await, None);
        sleep(AGE_MAX).await;
        assert_eq!(attempt(&lookups, 1, 4).await, Some(4));
        assert!(lookups.0.lock().is_empty());
    }
}
