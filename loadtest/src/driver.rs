//! Sends writes and queries to a server, and verifies what it stored.

pub mod outcome;
pub mod write;
pub mod ledger;
pub mod verify;
pub mod query;
pub mod mixed;
pub mod report;
