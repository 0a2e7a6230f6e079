//! The side-by-side benchmark and its reports.

pub mod floor;
pub mod target;
pub mod compare;
pub(crate) mod cluster;
pub mod html;
pub mod suite;
pub mod markdown;
