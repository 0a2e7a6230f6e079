//! The sidecar: makes a Prometheus server that stays in place part of a Narthex or Thanos installation.
//!
//! [`server::Sidecar`] serves its series, rules and targets, [`shipper::Shipper`] uploads its finished blocks, and
//! [`reloader::Reloader`] makes it reload changed files.
//!
//! A module imports only from those above it.
#![warn(missing_docs)]

pub mod api;
mod inventory;
mod read;
mod select;
pub mod setup;
pub mod shipper;
pub mod reloader;
pub mod server;
