//! What operators see of a running process: health, metrics, status pages and the start-up banner.

pub mod metrics;
mod health;
mod openapi;
pub mod status;
pub(crate) mod traces;
pub(crate) mod agreement;
pub mod banner;
pub mod admin;
pub(crate) mod blocks;
pub(crate) mod ui;
pub(crate) mod views;
pub(crate) mod replica_labels;
pub(crate) mod backup_status;
