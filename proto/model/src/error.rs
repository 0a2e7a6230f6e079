//! The kinds of errors on which callers base decisions, such as whether to retry.
//!
//! Between processes, a kind travels in [`KIND_HEADER`]. The error types and warnings of the public interfaces hold
//! only a string, so there it travels as a fixed marker, which survives any wrapping: format the kind into the message,
//! and test for it with [`ErrorKind::is_in`]. The rest of a message is free to change.

pub mod compat;

use std::fmt;

/// The HTTP response header and gRPC metadata key that holds the ID of an error's kind.
pub const KIND_HEADER: &str = "x-narthex-error-kind";

/// The cause of an error or warning. It is displayed as its marker. One error may have several kinds.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ErrorKind {
    /// Concurrent requests have used up a shared limit, so a retry may succeed.
    Overload,
    /// The process lacks the memory. The marker starts the message.
    MemoryLimit,
    /// A push-down cannot hold its series in memory, so they must be streamed.
    TooLargeToHold,
    /// A read that requires raw samples found only downsampled ones.
    OnlyDownsampled,
    /// The time range exceeds the tenant's limit.
    RangeLimit,
    /// A block was removed while it was read. The next read syncs first, and finds its replacement.
    BlockVanished,
    /// The list of ring members was out of date.
    UnknownMembers,
    /// An expression exceeds the parser's depth limit, but may be valid.
    TooDeep,
    /// An expression calls a function that the server lacks.
    UnknownFunction,
    /// The route is denied to credentials with a selector.
    RestrictedCredential,
    /// One source of a fan-out failed. The marker stands between its name and its error.
    SourceFailed,
    /// A draining member no longer has the local data that a read was planned with. The read must be planned again.
    HandedOver,
}

/// The kinds that [`KIND_HEADER`] can name. If an error has several kinds, the header names the first in this list.
const IDS: [(ErrorKind, &str); 10] = [
    (ErrorKind::Overload, "overload"),
    (ErrorKind::MemoryLimit, "memory_limit"),
    (ErrorKind::TooLargeToHold, "too_large_to_hold"),
    (ErrorKind::OnlyDownsampled, "only_downsampled"),
    (ErrorKind::RangeLimit, "range_limit"),
    (ErrorKind::BlockVanished, "block_vanished"),
    (ErrorKind::UnknownMembers, "unknown_members"),
    (ErrorKind::TooDeep, "too_deep"),
    (ErrorKind::UnknownFunction, "unknown_function"),
    (ErrorKind::HandedOver, "handed_over"),
];

impl fmt::Display for ErrorKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.marker())
    }
}

/// Returns the value of [`KIND_HEADER`] to send with an error.
pub fn kind_id(message: &str) -> &'static str {
    IDS.iter()
        .find(|(kind, _)| kind.is_in(message))
        .map_or("other", |(_, id)| id)
}

/// Gives a received error the kind that its [`KIND_HEADER`] names, however the sender has worded it.
pub fn with_kind(message: String, header: Option<&[u8]>) -> String {
    match IDS.iter().find(|(_, id)| header == Some(id.as_bytes())) {
        Some((kind, _)) if !kind.is_in(&message) => format!("{kind}: {message}"),
        _ => message,
    }
}

#[cfg(test)]
mod tests;
