//! The `narthex tools` commands: thin wrappers around library functions and the HTTP API of a running process.

mod server;
pub mod promqltest;
pub mod bucket;
mod adopt;
pub mod cut;
pub mod healthcheck;
pub mod import;
pub mod ring;
pub(crate) mod rules;
pub(crate) mod compact;
pub(crate) mod manual;
mod convert;
mod rewrite;
mod transfer;
mod upload;
mod import_mimir;
pub(crate) mod backup;
pub(crate) mod restore;
pub(crate) mod export;
pub(crate) mod migrate;
pub(crate) mod usage;
pub(crate) mod bucket_tool;
pub(crate) mod owner;

use clap::Subcommand;
use std::process::ExitCode;

/// `narthex tools …`
#[derive(Debug, Subcommand)]
pub(crate) enum Tool {
    /// Run PromQL test scripts (`.test` files, or directories of them)
    Promqltest(promqltest::Promqltest),
    /// Inspect or change a bucket
    #[command(subcommand)]
    Bucket(Box<bucket_tool::BucketTool>),
    /// Inspect a local block
    #[command(subcommand)]
    Block(bucket::BlockTool),
    /// Cut the head of a running process into blocks and ship them now, instead of every two hours
    Cut(cut::Cut),
    /// Import the blocks and WAL of a stopped Prometheus into the bucket
    Import(Box<import::Import>),
    /// Show or change the ring of a running process
    Ring(ring::Ring),
    /// Test or backfill rules
    #[command(subcommand)]
    Rules(rules::RulesTool),
    /// Validate rule files, with the flags of `thanos tools rules-check`
    RulesCheck(rules::Patterns),
    /// Copy a running node or cluster to another bucket; a repeated run copies only what is new
    Backup(Box<backup::Backup>),
    /// Bring back a backup, or one tenant or time range of it
    Restore(Box<restore::Restore>),
    /// Write raw samples from a server or a bucket as CSV, Parquet or OpenMetrics
    Export(Box<export::Export>),
    /// Copy history from a running store through the write API, and verify that it has arrived
    Migrate(Box<migrate::Migrate>),
    /// Rank what unused metrics and labels cost, and print the configuration that saves it; changes nothing
    Usage(Box<usage::Usage>),
    #[command(flatten)]
    Manual(manual::Manual),
}

fn exit_code(is_success: bool) -> ExitCode {
    ExitCode::from(u8::from(!is_success))
}
