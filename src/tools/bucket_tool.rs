//! The subcommands of `narthex tools bucket`.

use super::{
    bucket::{Check, Mark, Options, Verify},
    compact::Pass,
    convert::Convert,
    import_mimir::ImportMimir,
    rewrite::Rewrite,
    transfer::Replicate,
    upload::UploadBlocks,
};
use clap::Subcommand;
use model::env::Env;
use std::process::ExitCode;
use storage::compact::Scope;

#[derive(Debug, Subcommand)]
pub(crate) enum BucketTool {
    /// List the blocks of a bucket: id, span, level, resolution, series, samples, bytes, labels, marks
    Ls(Options),
    /// Sum up a bucket by stream of blocks (external labels and resolution)
    Inspect(Options),
    /// Check that every block is complete, and that every replaced block has its successor; with --deep read every sample
    Verify(Verify),
    /// Put a mark beside blocks: to be deleted, not to be compacted, downsampled or read
    Mark(Mark),
    /// Try the requests that a role makes, under a prefix of its own, and say what each failure costs
    Check(Check),
    /// Delete or relabel series in chosen blocks
    Rewrite(Rewrite),
    /// Convert blocks to the columnar format or back, with the same samples
    Convert(Convert),
    /// Apply retention and deletion requests once
    Retention(Box<Pass>),
    /// Delete marked blocks whose delay has passed, and abandoned uploads
    Cleanup(Box<Pass>),
    /// Write the missing 5m and 1h blocks once
    Downsample(Box<Pass>),
    /// Copy blocks and deletion requests to another bucket
    Replicate(Replicate),
    /// Upload local blocks
    UploadBlocks(UploadBlocks),
    /// Copy the blocks of a Mimir or Cortex bucket with their tenants; a repeated run copies only what is new
    ImportMimir(ImportMimir),
}

impl BucketTool {
    pub(crate) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        match self {
            Self::Ls(options) => options.list(env).await,
            Self::Inspect(options) => options.inspect(env).await,
            Self::Verify(tool) => tool.run(env).await,
            Self::Mark(tool) => tool.run(env).await.map(|()| ExitCode::SUCCESS),
            Self::Check(tool) => tool.run(env).await,
            Self::Rewrite(tool) => tool.run(env).await,
            Self::Convert(tool) => tool.run(env).await,
            Self::Retention(pass) => pass.run(Scope::Retention, env).await,
            Self::Cleanup(pass) => pass.run(Scope::Cleanup, env).await,
            Self::Downsample(pass) => pass.run(Scope::Downsample, env).await,
            Self::ImportMimir(tool) => tool.run(env).await,
            Self::Replicate(tool) => tool.run(env).await,
            Self::UploadBlocks(tool) => tool.run(env).await,
        }
    }
}
