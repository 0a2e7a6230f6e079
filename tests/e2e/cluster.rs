//! Tests rings of real processes on loopback that are killed, paused, partitioned and resized under load, and verifies
//! them with the write ledger.
//!
//! The short variants run with all tests; `make cluster` runs the long ones.
#![expect(clippy::disallowed_methods, reason = "tests live in real time beside real servers")]

pub(crate) mod balancer;
mod wires;
mod ring;
mod latency;
mod kill;
mod stop;
mod change;
mod roll;
mod placement;
mod file;
mod tenants;
mod partition;
mod resend;
mod recover;
mod gaps;
mod identity;
mod repair;
mod holes;
mod upgrade;
mod shards;
mod backfill;
mod outages;
mod cost;
mod clients;
mod pushgateway;
mod rehearsal;
