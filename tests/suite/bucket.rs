//! Tests of buckets: conformance of every kind, behaviour under faults, and the cost of reads.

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
