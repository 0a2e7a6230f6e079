//! Buckets: one suite of checks for every kind, what happens when a store misbehaves, and what reading costs.

mod certificates;
mod conformance;
mod credentials;
mod faults;
mod look_alikes;
mod measures;
mod memory;
mod mock;
mod requests;
mod server;
mod settings;
mod world;
