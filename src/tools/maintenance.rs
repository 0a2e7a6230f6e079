//! The subcommands of `narthex tools bucket` that change blocks or test the bucket. [`super::bucket::BucketTool`] is a
//! released enum that cannot grow, so these are attached to the same command here.

use super::{
    bucket::Check, compact::Pass, convert::Convert, import_mimir::ImportMimir, rewrite::Rewrite, transfer::Replicate,
    upload::UploadBlocks,
};
use clap::{ArgMatches, Command, FromArgMatches as _, Subcommand};
use model::env::Env;
use std::process::ExitCode;
use storage::compact::Scope;

#[derive(Debug, Subcommand)]
pub(crate) enum Maintenance {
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

impl Maintenance {
    /// Adds the subcommands to the root command.
    pub(crate) fn attach(root: Command) -> Command {
        root.mut_subcommand("tools", |tools| {
            tools.mut_subcommand("bucket", Self::augment_subcommands)
        })
    }

    /// The subcommand that the root command's `matches` name, if it is one of these.
    pub(crate) fn chosen(matches: &ArgMatches) -> Option<Result<Self, clap::Error>> {
        let bucket = matches.subcommand_matches("tools")?.subcommand_matches("bucket")?;
        Self::has_subcommand(bucket.subcommand_name()?).then(|| Self::from_arg_matches(bucket))
    }

    pub(crate) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        match self {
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
