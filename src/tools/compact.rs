//! `narthex compact`, and the bucket tools that run a part of it.

use super::{bucket::TempDir, exit_code};
use crate::{
    backup_guard::unless_backup,
    ops::banner::say,
    settings::{Settings, bucket, is_compactor_flag},
};
use clap::Args;
use model::env::Env;
use object_store::ObjectStore;
use prometheus_client::registry::Registry;
use std::process::ExitCode;
use storage::{
    bucket::{block_object, list_blocks},
    compact::{Compactor, Scope},
};

/// Flags of `narthex compact`.
#[derive(Debug, Args)]
pub(crate) struct Compact {
    /// Keep running: repeat after --wait-interval, and serve /metrics and /api/v1/blocks
    #[arg(long, short, conflicts_with = "dry_run")]
    pub(crate) wait: bool,

    #[command(flatten)]
    pub(crate) pass: Pass,
}

/// Flags of a single pass.
#[derive(Debug, Args)]
pub(crate) struct Pass {
    /// Print what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,

    #[command(flatten)]
    pub(crate) settings: Settings,
}

/// Whether a flag affects the subcommand `tool`. The other server settings are accepted with a warning.
pub(crate) fn uses(tool: &str, flag: &str) -> bool {
    let among = |prefixes: &[&str]| prefixes.iter().any(|prefix| flag.starts_with(prefix));
    among(&[
        "objstore.",
        "selector.",
        "compact.identity-file",
        "config.file",
        "data.dir",
        "dry-run",
        "tenant.default",
        "help",
    ]) || match tool {
        "compact" => {
            (is_compactor_flag(flag) && flag != "compact.enable")
                || among(&[
                    "wait",
                    "log.",
                    "memory.limit",
                    "http.address",
                    "http.data-api",
                    "shutdown-delay",
                    "web.config.file",
                    "web.route-prefix",
                    "web.external-url",
                ])
        }
        "cleanup" => flag == "delete-delay",
        "retention" => among(&["retention", "delete-delay", "downsampling.", "consistency-delay"]),
        _ => among(&["retention", "delete-delay", "consistency-delay"]),
    }
}

impl Pass {
    /// Opens the bucket, which must exist.
    pub(crate) fn open_bucket(&self, env: &Env) -> anyhow::Result<bucket::Bucket> {
        let settings = &self.settings;
        let served = settings.marked_blocks_served();
        if settings.compact.delete_delay < served {
            tracing::warn!(
                "--delete-delay is below {served:?}: running readers may fail on deleted blocks until their next sync"
            );
        }
        let existing = match settings.has_bucket() {
            true => bucket::open_to_read(settings, env)?,
            false => bucket::open_own(&settings.data_dir, env)?,
        };
        if !settings.has_bucket() && !self.dry_run {
            crate::data_format::cover_blocks(&*env.fs, &settings.data_dir, settings.compactor(env)?.block_format)?;
        }
        // Reopen a directory bucket for writing, so that new blocks are linked into it instead of copied.
        match existing.shown.contains("://") {
            true => Ok(existing),
            false => bucket::open(settings, env),
        }
    }

    /// Compacts until no work is left. The exit code is 1 if a step failed or is blocked.
    pub(crate) async fn run(self, scope: Scope, env: &Env) -> anyhow::Result<ExitCode> {
        let mut settings = self.settings.compactor(env)?;
        settings.scope = scope;
        for flag in self
            .settings
            .given
            .iter()
            .filter(|flag| scope == Scope::All && flag.starts_with("compact.scrub-"))
        {
            tracing::warn!("--{flag} has no effect without --wait; `narthex tools bucket verify --deep` verifies once");
        }
        let store = unless_backup(self.open_bucket(env)?.store);
        if let Some(identity) = crate::assemble::Identity::given(&self.settings, env)? {
            anyhow::ensure!(
                !identity.is_stranger_to(&*store).await?,
                storage::compact::StandDown::OtherOwner
            );
        }
        let mut compactor = Compactor::new(env.clone(), store.clone(), settings, &mut Registry::default());
        if self.dry_run {
            let steps = compactor.preview().await?;
            steps.iter().for_each(|step| say(format_args!("would {step}")));
            let losses = compactor.preview_losses(&TempDir::new(env).path).await?;
            losses.iter().for_each(|loss| say(format_args!("would {loss}")));
            if !losses.is_empty() {
                say("a sample counts once for each block that has it, so uncompacted copies of a ring add up");
            }
            say(format_args!("dry run: {} steps, nothing changed", steps.len()));
            return Ok(ExitCode::SUCCESS);
        }
        let report = compactor.run_once(&|line| say(line)).await?;
        say(&report);
        if scope == Scope::Cleanup {
            remove_empty_directories(&*store).await?;
        }
        Ok(exit_code(report.is_success()))
    }
}

/// Removes the directories of deleted blocks that other programs have left in a hierarchical namespace.
async fn remove_empty_directories(store: &dyn ObjectStore) -> anyhow::Result<()> {
    let dirs = store.list_with_delimiter(None).await?.common_prefixes;
    let blocks = list_blocks(store).await?;
    for id in dirs.iter().filter_map(|dir| dir.as_ref().parse().ok()) {
        if !blocks.contains_key(&id) {
            // Deleting an object also removes the empty directories above it. No block has a file of this name.
            crate::backup::copy::delete(store, &block_object(id, "chunks/none")).await?;
        }
    }
    Ok(())
}
