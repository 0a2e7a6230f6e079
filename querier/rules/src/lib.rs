//! The ruler: evaluates Prometheus recording and alerting rules, and notifies Alertmanager.
//!
//! [`group::Group`] is the evaluator. It reads and writes through the traits in [`backend`], so the server, the
//! separate role and rule unit tests all run the same code. [`ruler::Ruler`] schedules the groups that this node owns.
//!
//! Each module declared here imports only from the modules declared before it.
#![warn(missing_docs)]

pub mod backend;
mod template;
pub mod metadata;
pub mod spec;
mod alerts;
mod reads;
pub mod client;
pub mod outage;
pub mod group;
pub mod notifier;
pub mod remote_query;
pub mod remote_write;
pub mod files;
pub mod store;
mod status;
pub mod sharding;
pub mod ruler;
pub mod api;
pub mod backfill;
pub mod unit_test;
#[cfg(test)]
mod testing;

pub use status::override_labels;
pub use template::{LinkTemplate, template_functions};
