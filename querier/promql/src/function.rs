//! The computations behind PromQL functions, independent of how series are read and combined.
//!
//! Each kernel takes one window of samples, one number or one label set. The `operator` module applies it across steps
//! and series.

pub(crate) mod window;
pub(crate) mod math;
pub(crate) mod over_time;
pub(crate) mod change;
pub(crate) mod extent;
mod histogram_rate;
pub(crate) mod rate;
pub(crate) mod extended;
pub(crate) mod regression;
pub(crate) mod bucket;
pub(crate) mod label;
pub(crate) mod natural;
