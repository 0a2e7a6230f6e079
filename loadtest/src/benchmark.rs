//! The side-by-side benchmark and its reports.

pub mod floor;
pub mod target;
pub mod compare;
mod deployment;
pub(crate) mod bucket;
pub(crate) mod cluster;
pub(crate) mod dashboards;
pub(crate) mod history;
pub mod html;
pub mod suite;
pub mod markdown;
