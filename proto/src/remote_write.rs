//! Decoders and encoders of remote write 1.0 and 2.0.

pub mod v1;
pub mod v2;
pub mod plain;
pub mod encode;
