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
pub(crate) mod maintenance;
pub(crate) mod owner;

use clap::Subcommand;
use std::process::ExitCode;
use tokio::runtime::Runtime;

/// `narthex tools …`
#[derive(Debug, Subcommand)]
pub enum Tool {
    /// Run PromQL test scripts (`.test` files, or directories of them)
    Promqltest(promqltest::Promqltest),
    /// Inspect or change a bucket
    #[command(subcommand)]
    Bucket(bucket::BucketTool),
    /// Inspect a local block
    #[command(subcommand)]
    Block(bucket::BlockTool),
    /// Cut the head of a running process into blocks and ship them now, instead of every two hours
    Cut(cut::Cut),
    /// Import the blocks and WAL of a stopped Prometheus into the bucket
    Import(Box<import::Import>),
    /// Show or change the ring of a running process
    Ring(ring::Ring),
}

impl Tool {
    /// Runs the tool and returns its exit code.
    pub fn run(self, runtime: &Runtime) -> anyhow::Result<ExitCode> {
        match self {
            Tool::Promqltest(tool) => tool.run(),
            Tool::Bucket(tool) => runtime.block_on(tool.run()),
            Tool::Block(tool) => tool.run(),
            Tool::Cut(tool) => runtime.block_on(tool.run()),
            Tool::Import(tool) => runtime.block_on(tool.run()),
            Tool::Ring(tool) => runtime.block_on(tool.run()),
        }
    }
}

fn exit_code(is_success: bool) -> ExitCode {
    ExitCode::from(u8::from(!is_success))
}
