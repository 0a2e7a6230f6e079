//! Remote read: the request (`prometheus.ReadRequest`) and its two response types.
//!
//! A samples response is one snappy-compressed message. A streamed response is a sequence of frames, each with a length
//! and a checksum, that carry chunks as they are stored. The querier serves both types.

mod frames;
mod request;
mod samples;

pub use frames::{FrameError, FramedSeries, encode_frame, frame_room, read_frame};
pub use request::{Hints, LabelMatcher, Query, ReadRequest, ResponseType};
pub use samples::{SampledSeries, SamplesEncoder, decode_samples};

/// Media type of a samples response.
pub const SAMPLES_MEDIA_TYPE: &str = "application/x-protobuf";

/// Media type of a streamed response.
pub const STREAMED_MEDIA_TYPE: &str = "application/x-streamed-protobuf; proto=prometheus.ChunkedReadResponse";
