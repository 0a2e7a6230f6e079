//! `narthex tools backup`: uploads the heads of a running node or cluster, and copies its bucket.

use super::{
    bucket::{Location, TempDir, open_given},
    server::{Credentials, call, server},
};
use crate::{
    backup::{
        create,
        deletions::describe,
        manifest::{Limits, Manifest},
        prune::prune,
    },
    ops::{
        backup_status::{self, Stage},
        banner::say,
        views::flush::Flushed,
    },
};
use anyhow::{Context, bail, ensure};
use base64::{Engine as _, prelude::BASE64_STANDARD};
use clap::Args;
use config::Secret;
use model::env::Env;
use object_store::ObjectStore;
use serde_json::Value;
use std::{num::NonZeroUsize, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};
use storage::bucket::{DeletionState, UndoBlocks, clear_undo_staging, list_deletion_states};
use ulid::Ulid;

/// The timeout of the flush request. It is longer than the time that the server waits for its members.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20 * 60);

/// The bucket that holds the backups.
#[derive(Debug, Args)]
pub(super) struct BackupLocation {
    /// The backup bucket in Thanos's objstore YAML
    #[arg(
        long = "objstore-backup.config-file",
        value_name = "FILE",
        required_unless_present = "backup_config",
        conflicts_with = "backup_config"
    )]
    backup_config_file: Option<PathBuf>,
    /// The same YAML inline
    #[arg(long = "objstore-backup.config", value_name = "YAML", allow_hyphen_values = true)]
    backup_config: Option<Secret>,
}

impl BackupLocation {
    pub(super) fn open(&self, env: &Env) -> anyhow::Result<Arc<dyn ObjectStore>> {
        let store = open_given(env, &self.backup_config, &self.backup_config_file).context("the backup bucket")?;
        store.context("give --objstore-backup.config-file")
    }
}

/// Flags of `backup`.
#[derive(Debug, Args)]
pub(crate) struct Backup {
    #[command(flatten)]
    bucket: Location,
    #[command(flatten)]
    backup: BackupLocation,
    /// HTTP address of the node, or of any ring member: HOST:PORT or a URL, optionally with user:password@. All members
    /// must run with --web.enable-admin-api
    #[arg(long, value_name = "URL", default_value = "http://127.0.0.1:10902", value_parser = server)]
    server: String,
    /// Contact no server. The backup then lacks the limits, the Pushgateway groups, and the samples that are not uploaded yet
    #[arg(long, conflicts_with = "server")]
    bucket_only: bool,
    /// After a complete backup, delete all but this many complete backups. Default: keep all
    #[arg(long, value_name = "COUNT")]
    keep: Option<NonZeroUsize>,
    /// After a complete backup, delete this backup, even if --keep spares it (repeatable)
    #[arg(long, value_name = "ID")]
    forget: Vec<Ulid>,
    /// How much of the earlier copies to read again, starting with those that have waited longest
    #[arg(long, value_name = "BYTES", default_value = "4GiB", value_parser = config::parse_bytes)]
    verify_bytes: u64,
    /// The servers raise an alert once the last complete backup is this old; 0 for a backup that is not repeated
    #[arg(long, value_name = "DURATION", default_value = "50h", value_parser = crate::settings::duration)]
    max_age: Duration,
    #[command(flatten)]
    credentials: Credentials,
}

impl Backup {
    /// Runs the backup. The exit code is 1 if it is incomplete.
    pub(crate) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let (source, began) = (self.bucket.open(env)?, env.clock.now());
        backup_status::record(&*source, Stage::Begun, began, self.max_age).await;
        let target = self.backup.open(env)?;
        let id = Ulid::from_parts(env.clock.now().unsigned_abs(), env.rng.next_u64().into());
        for id in &self.forget {
            ensure!(
                Manifest::ids(&*target).await?.contains(id),
                "there is no backup {id} to forget"
            );
        }
        let scratch = TempDir::new(env);
        let mut backup = create::Backup::begin(env, &scratch.path, &source, &*target, id).await?;
        backup.verify_bytes = self.verify_bytes;
        let mut flushed = Flushed::default();
        if !self.bucket_only {
            let prepared = self.flush().await;
            (flushed, backup.manifest.limits) =
                prepared.context("upload the server's recent samples (--bucket-only goes without them)")?;
        }
        if flushed.pushgateway.is_none() && !self.bucket_only {
            tracing::warn!("the server is of an earlier release, and gives no Pushgateway groups to a backup");
        }
        for (tenant, groups) in flushed.pushgateway.take().into_iter().flatten() {
            backup.pushed.insert(tenant, BASE64_STANDARD.decode(groups)?.into());
        }
        flushed.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        backup.manifest.problems = flushed.problems;
        let done = Box::pin(backup.run(&flushed.blocks, &flushed.undo)).await;
        if !self.bucket_only
            && let Err(error) = clear_undo_staging(&*source, &[]).await
        {
            tracing::warn!("cannot remove the copies of undo blocks from the source bucket: {error}");
        }
        done?;
        let (manifest, (copied, copied_bytes)) = (&backup.manifest, backup.copied);
        let (rule_groups, deletions) = manifest.count_objects();
        let bytes: u64 = manifest.blocks.values().map(|block| block.bytes).sum();
        say(format_args!(
            "backup {}: {} blocks ({bytes} bytes), {rule_groups} rule groups, {deletions} deletion requests\n\
             copied {copied} new blocks ({copied_bytes} bytes)",
            manifest.id,
            manifest.blocks.len(),
        ));
        if let (unread @ 1.., Some(round)) = (backup.unread.blocks.len(), backup.unread.round) {
            say(format_args!(
                "did not read {unread} earlier copies; --verify-bytes reads all of them in {round} backups"
            ));
        }
        // Failing to list the deletion requests only skips these warnings; the backup has copied them regardless.
        for stored in list_deletion_states(&*target).await.unwrap_or_default() {
            let (request, now) = (&stored.request, env.clock.now());
            let is_open = stored.state == DeletionState::Undecided && request.refusal(stored.state, now).is_none();
            if !is_open || request.id() != request.deletion_id() {
                continue;
            }
            let restored = UndoBlocks::read(&*target, request.id()).await.ok().flatten();
            let mut undo = manifest.undo.get(&request.id()).into_iter().chain(&restored);
            if !undo.any(|undo| undo.is_complete) {
                tracing::warn!(
                    "{} can still be cancelled, but the backup may lack deleted samples that were not uploaded yet",
                    describe(request)
                );
            }
        }
        if !manifest.problems.is_empty() {
            bail!("the backup is incomplete:\n{}", manifest.problems.join("\n"));
        }
        backup_status::record(&*source, Stage::Complete, began, self.max_age).await;
        if self.keep.is_some() || !self.forget.is_empty() {
            let pruned = prune(env, &*target, (manifest, &backup.stored), self.keep, &self.forget).await;
            let (deleted, spared) = pruned.context("delete old backups")?;
            say(format_args!("deleted {deleted} old backups"));
            ensure!(
                spared.is_empty(),
                "the backup is complete, but --keep has spared older ones:\n{}\n\
                 Restore what is missing with `tools restore --backup=ID`, or delete a backup with --forget=ID. \
                 Give each source its own prefix in the backup bucket",
                spared.join("\n")
            );
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn flush(&self) -> anyhow::Result<(Flushed, Limits)> {
        let client = self.credentials.client(&self.server, FLUSH_TIMEOUT)?;
        let url = format!("{}/api/v1/admin/flush?partial_response=true", self.server);
        let mut flushed: Flushed = serde_json::from_value(call(client.post(&url), &url).await?["data"].take())?;
        let limits = Limits {
            file: flushed.limits_file.take(),
            ..ring_limits(&client, &self.server).await?
        };
        Ok((flushed, limits))
    }
}

/// The limits that the ring of `server` stores.
pub(super) async fn ring_limits(client: &reqwest::Client, server: &str) -> anyhow::Result<Limits> {
    let url = format!("{server}/api/v1/cluster/ring");
    let mut ring = call(client.get(&url), &url).await?;
    let tenants = ring["tenants"].as_object().into_iter().flatten();
    Ok(Limits {
        tenants: tenants.map(|(name, limits)| (name.clone(), limits.clone())).collect(),
        default: Some(ring["limits"].take()).filter(Value::is_object),
        file: None,
    })
}
