//! The wire format of push sessions, a compact encoding of `model::push` between nodes.
//!
//! A *session* is one bidirectional stream that lasts as long as the connection. The server starts with
//! [`ServerMessage::Hello`]. A series is sent with its labels once; the response assigns it a session-scoped number,
//! which replaces the labels afterwards. Messages are protobuf, so fields can be added. Samples are stored in columns:
//! series numbers and timestamps as deltas, and values as their significant bytes. A sample of a known series takes 1.5
//! bytes plus its value, whose first byte is often omitted.
//!
//! ```text
//! series   one varint each: (zigzag delta of the number) << 2 | has counts << 1 | has labels
//!          then, with counts: the numbers of floats, histograms and exemplars; without: exactly one float
//! labels   for each series with labels: their number, then each name and value with a length prefix;
//!          a Snappy block in a field of its own, if the server has version 3
//! times    zigzag delta to the previous timestamp, the first to the arrival time; trailing zeros are omitted
//! lengths  four bits per float, low nibble first: 0 to 8 is the number of bytes in `values`; 9 to 15 mean 2 to 8
//!          bytes, of which the first is omitted because it equals that of the previous non-zero value
//! values   the bits of each float, big-endian, without trailing zero bytes
//! starts   0 if unknown, else 1 + the zigzag delta to the sample's timestamp; absent if all are unknown
//! ```
//!
//! The input is untrusted: decoding never panics, validates everything, and allocates only in proportion to the message
//! size.

mod read;
mod write;

pub use read::{read_client_message, read_server_message};
#[cfg(feature = "grpc")]
pub(crate) use read::{read_note, read_push_header};
pub use write::{Name, PushWriter, Sent, Written, write_hello, write_outcome, write_ping, write_pong};
#[cfg(feature = "grpc")]
pub(crate) use write::{write_note, write_origin, write_token};

use crate::{histogram::HistogramError, protobuf::WireError};
use model::{
    label::LabelError,
    push::{PushError, WriteBatch, WriteOutcome},
    tenant::TenantError,
    time::Timestamp,
};

/// The protocol version. Clients do not push to a server with a lower version.
pub const PROTOCOL_VERSION: u64 = 3;

/// Maximum size of a received message.
pub const MESSAGE_BYTES_MAX: usize = 24 << 20;

/// Number of bytes of labels, histograms and exemplars after which the writer starts a new message.
pub const MESSAGE_BYTES_SPLIT: usize = 4 << 20;

/// Maximum number of series, and of samples of each kind, in one message.
pub const MESSAGE_ITEMS_MAX: usize = 1 << 20;

/// An estimate of the memory of a batch's columns, without labels and buckets.
pub fn batch_bytes(batch: &WriteBatch) -> usize {
    size_of_val(&batch.series[..])
        + size_of_val(&batch.floats[..])
        + size_of_val(&batch.histograms[..])
        + size_of_val(&batch.exemplars[..])
}

/// A message from the client to the server.
#[derive(Debug)]
pub enum ClientMessage {
    /// A batch of samples.
    Push(PushRequest),
    /// A liveness check.
    Ping {
        /// Echoed in the pong.
        id: u64,
    },
}

/// A request to push a batch.
#[derive(Debug)]
pub struct PushRequest {
    /// The request id, echoed in the response.
    pub id: u64,
    /// The arrival time of the samples, by the client's clock.
    pub received: Timestamp,
    /// The samples to push. In this batch, the ref of a known series is the number that the session assigned to it.
    pub batch: WriteBatch,
}

/// A message from the server to the client.
#[derive(Debug, Clone, PartialEq)]
pub enum ServerMessage {
    /// Opens the session.
    Hello {
        /// The server's protocol version.
        version: u64,
        /// The id that the server process chose at startup; 0 if not reported.
        process: u64,
    },
    /// The response to a push.
    Outcome {
        /// The id of the request.
        id: u64,
        /// The result of the push. The series refs in it are the numbers that the session assigned.
        result: Result<WriteOutcome, PushError>,
    },
    /// The response to a ping.
    Pong {
        /// The id of the ping.
        id: u64,
    },
}

/// An error from decoding a push message.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum MessageError {
    /// The protobuf is malformed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The columns are inconsistent.
    #[error("invalid push message: {0}")]
    Column(&'static str),
    /// A label set is invalid.
    #[error("invalid push message: {0}")]
    Labels(#[from] LabelError),
    /// The tenant id is invalid.
    #[error("invalid push message: {0}")]
    Tenant(#[from] TenantError),
    /// A histogram is invalid.
    #[error("invalid push message: {0}")]
    Histogram(#[from] HistogramError),
}

/// Added to a float's byte length in the `lengths` column when its first byte is omitted because it repeats the
/// previous value's. This gives the codes 9 to 15.
const SAME_FIRST: u8 = 7;

/// Protobuf field numbers of client messages and server messages.
mod field {
    pub(super) const ID: u32 = 1;
    pub(super) const KIND: u32 = 2;
    pub(super) const TENANT: u32 = 3;
    pub(super) const RECEIVED: u32 = 4;
    pub(super) const SERIES: u32 = 5;
    pub(super) const LABELS: u32 = 6;
    pub(super) const TIMES: u32 = 7;
    pub(super) const LENGTHS: u32 = 8;
    pub(super) const VALUES: u32 = 9;
    pub(super) const STARTS: u32 = 10;
    pub(super) const HISTOGRAM: u32 = 11;
    pub(super) const EXEMPLAR: u32 = 12;
    pub(super) const METADATA: u32 = 13;
    pub(super) const COMPRESSED_LABELS: u32 = 14;
    /// The origin of the series, as an index into `ORIGINS`.
    #[cfg(feature = "grpc")]
    pub(super) const ORIGIN: u32 = 15;
    /// The fencing token, unless it is 0.
    #[cfg(feature = "grpc")]
    pub(super) const TOKEN: u32 = 16;

    pub(super) const VERSION: u32 = 3;
    pub(super) const UNAVAILABLE: u32 = 4;
    pub(super) const RETRY_AFTER_MS: u32 = 5;
    pub(super) const EXCEPTIONS: u32 = 6;
    pub(super) const REFS: u32 = 7;
    pub(super) const UNKNOWN: u32 = 8;
    pub(super) const PROCESS: u32 = 9;
    /// A text that explains why new series were refused. The next fields have its kind and its explosion.
    pub(super) const NOTE: u32 = 10;
    pub(super) const NOTE_KIND: u32 = 11;
    pub(super) const NOTE_METRIC: u32 = 12;
    pub(super) const NOTE_LABEL: u32 = 13;
}

/// Values of the field `KIND`.
mod kind {
    pub(super) const PUSH: u64 = 0;
    pub(super) const PING: u64 = 1;

    pub(super) const OUTCOME: u64 = 0;
    pub(super) const PONG: u64 = 1;
    pub(super) const HELLO: u64 = 2;
}

/// Flag bits in each varint of the `series` column. `WITH_LABELS` means that the series' labels are sent, and
/// `WITH_COUNTS` that its numbers of samples are.
const WITH_LABELS: u64 = 1;
const WITH_COUNTS: u64 = 2;

/// Verdict codes. A rejection is `REASONS_FROM` plus the index of its reason in [`REASONS`].
const DUPLICATE: u64 = 0;
const REASONS_FROM: u64 = 1;

/// Origins in wire order. New ones must be appended.
#[cfg(feature = "grpc")]
const ORIGINS: [model::push::Origin; 4] = {
    use model::push::Origin::*;
    [New, Admitted, Moved, Merged]
};

/// Rejection reasons in wire order. New ones must be appended.
const REASONS: [model::verdict::Reason; 13] = {
    use model::verdict::Reason::*;
    [
        OutOfOrder,
        DuplicateTimestamp,
        TooOld,
        TooFarInFuture,
        MissingMetricName,
        InvalidLabel,
        DuplicateLabel,
        TooManyLabels,
        InvalidHistogram,
        SeriesLimit,
        InvalidSymbolRef,
        NoSamples,
        InvalidExemplar,
    ]
};

#[cfg(test)]
mod tests;
