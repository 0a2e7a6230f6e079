//! End-to-end tests: real Narthex processes beside real peers.

mod bad_input;
mod clients;
mod cluster;
mod commands;
mod compaction;
mod crash;
mod differential;
mod end_to_end;
mod equivalence;
mod features;
mod frontend;
mod first_minutes;
mod full_disk;
mod history;
mod import;
mod interop;
mod ledger;
mod long_term;
mod metrics;
mod migration;
mod protocols;
mod released;
mod rules;
mod rules_differential;
mod sidecar;
mod split;
