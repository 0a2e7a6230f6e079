//! Counts and logs the failed TLS handshakes of all listeners of the process.

use rustls::{AlertDescription as Alert, Error};
use std::{
    io,
    net::SocketAddr,
    sync::atomic::{AtomicU64, Ordering::Relaxed},
};

const REASONS: [&str; 5] = [
    "client_certificate",
    "server_certificate",
    "plain_text",
    "protocol",
    "other",
];

static COUNTS: [AtomicU64; REASONS.len()] = [const { AtomicU64::new(0) }; REASONS.len()];

/// Returns the error for a client that does not use TLS.
pub fn plain_text() -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, "the client does not use TLS")
}

/// Records that a handshake with `peer` has failed. A client that only disconnects, as TCP probes do, does not count.
pub fn record_failure(peer: Option<SocketAddr>, error: &io::Error) {
    let position = match error.get_ref().and_then(|inner| inner.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(_) | Error::NoCertificatesPresented) => 0,
        Some(Error::AlertReceived(Alert::CloseNotify | Alert::UserCanceled)) => return,
        // OpenSSL sends its alert about a certificate unencrypted, when TLS 1.3 already expects encryption.
        Some(Error::AlertReceived(_) | Error::DecryptError) => 1,
        None if error.kind() == io::ErrorKind::Unsupported => 2,
        Some(Error::PeerIncompatible(_) | Error::NoApplicationProtocol) => 3,
        Some(_) => 4,
        None => return,
    };
    let (reason, count) = (REASONS[position], COUNTS[position].fetch_add(1, Relaxed) + 1);
    // Limit the log lines, because a refused client retries at once.
    if count <= 10 || count.is_multiple_of(100) {
        tracing::warn!(?peer, reason, count, %error, "refused a connection: the TLS handshake failed");
    }
}

/// Returns the number of failures for each reason.
pub fn failures() -> impl Iterator<Item = (&'static str, u64)> {
    REASONS.into_iter().zip(COUNTS.iter().map(|count| count.load(Relaxed)))
}
