//! `narthex tools restore`: brings back a backup, or part of one, and reports it.

use super::{
    backup::{BackupLocation, ring_limits},
    bucket::{Location, Output, TempDir, print, shown},
    server::{Credentials, call, server},
};
use crate::{
    backup::{
        copy::{delete, get_optional, put},
        identity,
        manifest::{Entry, Limits, Manifest},
        objects,
        restore::{self, Report, Selection},
    },
    backup_guard::is_backup_bucket,
    ops::banner::say,
    settings::bucket::time_bound,
};
use anyhow::{Context, bail, ensure};
use clap::Args;
use config::reload;
use model::{
    env::Env,
    time::{TimeRange, Timestamp},
};
use object_store::ObjectStore;
use serde_json::{Value, json};
use std::{collections::BTreeMap, path::PathBuf, process::ExitCode, sync::Arc, time::Duration};
use storage::{block::BlockFormat, bucket::list_blocks, gateway::TimeBound};
use ulid::Ulid;

const RING_TIMEOUT: Duration = Duration::from_secs(30);

/// Names the backup of an unfinished restore with `--if-empty`, so that the next run continues it.
const UNFINISHED: &str = "narthex-restore-unfinished";

/// Flags of `restore`.
#[derive(Debug, Args)]
pub(crate) struct Restore {
    #[command(flatten)]
    bucket: Location,
    #[command(flatten)]
    backups: BackupLocation,
    /// List the backups, and restore nothing
    #[arg(long, conflicts_with_all = ["backup", "tenant", "min_time", "max_time", "overwrite", "server", "limits_file"])]
    list: bool,
    /// The backup to restore. Default: the newest of this bucket, or else the newest
    #[arg(long, value_name = "ID")]
    backup: Option<Ulid>,
    /// Restore only this tenant (repeatable)
    #[arg(long, value_name = "ID")]
    tenant: Vec<String>,
    /// The tenant of blocks without a tenant label
    #[arg(long = "tenant.default", env = "NARTHEX_TENANT_DEFAULT", value_name = "TENANT", default_value = model::tenant::DEFAULT_TENANT)]
    default_tenant: String,
    /// Restore only blocks with samples at or after this time, and no rules or limits: RFC 3339, or a span such as -30d
    #[arg(long, value_name = "TIME", value_parser = time_bound, allow_hyphen_values = true)]
    min_time: Option<TimeBound>,
    /// The same for samples at or before this time
    #[arg(long, value_name = "TIME", value_parser = time_bound, allow_hyphen_values = true)]
    max_time: Option<TimeBound>,
    /// Restore only the series that match this selector, and no rules or limits (repeatable)
    #[arg(long = "match", value_name = "SELECTOR", conflicts_with_all = ["list", "server", "limits_file", "overwrite"])]
    selectors: Vec<String>,
    /// Also restore the samples that this final deletion removed (repeatable). Try it with --dry-run
    #[arg(long, value_name = "ID", conflicts_with = "list")]
    undo_deletion: Vec<Ulid>,
    /// Succeed without restoring if the bucket has data or there is no backup, as an init container needs
    #[arg(long, conflicts_with_all = ["list", "undo_deletion"])]
    if_empty: bool,
    /// HTTP address of a ring member, to restore the limits that the ring stored
    #[arg(long, value_name = "URL", value_parser = server, conflicts_with_all = ["min_time", "max_time"])]
    server: Option<String>,
    /// Where to write the limits file of the backup
    #[arg(long = "limits.file", value_name = "FILE", conflicts_with_all = ["min_time", "max_time", "tenant"])]
    limits_file: Option<PathBuf>,
    /// Restore no limits. Otherwise limits in the backup need --server or --limits.file
    #[arg(long, conflicts_with_all = ["list", "server"])]
    no_limits: bool,
    /// Replace rule groups and limits that have changed since the backup
    #[arg(long, conflicts_with_all = ["min_time", "max_time"])]
    overwrite: bool,
    /// Report what would be restored, and restore nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    credentials: Credentials,
}

impl Restore {
    /// Runs the restore. Fails if nothing is restored, or if part of the selection could not be restored.
    pub(crate) async fn run(self, env: &Env) -> anyhow::Result<ExitCode> {
        let backup = self.backups.open(env)?;
        let ids = Manifest::ids(&*backup).await?;
        if ids.is_empty() && self.if_empty && self.backup.is_none() {
            say("nothing to restore: the backup bucket holds no backup");
            return Ok(ExitCode::SUCCESS);
        }
        ensure!(!ids.is_empty(), "the backup bucket holds no backup");
        if self.list {
            return list(&*backup, &ids).await;
        }
        let selection = self.selection(env.clock.now())?;
        let target = self.open_target(env)?;
        ensure!(
            !is_backup_bucket(&*target).await?,
            "the bucket to restore into is a backup bucket; name the bucket that Narthex uses"
        );
        let has_blocks = list_blocks(&*target).await?.values().any(|block| block.is_complete());
        let is_empty = !has_blocks && objects::list(&*target, objects::RULES_DIR).await?.is_empty();
        let unfinished = get_optional(&*target, &UNFINISHED.into()).await?;
        if self.if_empty && !is_empty && unfinished.is_none() {
            say("nothing to restore: the bucket is not empty");
            return Ok(ExitCode::SUCCESS);
        }
        let begun = unfinished
            .as_ref()
            .and_then(|id| std::str::from_utf8(id).ok()?.parse().ok());
        let id = match self.backup.or(begun.filter(|id| self.if_empty && ids.contains(id))) {
            Some(id) => id,
            None => self.newest(&*backup, &*target).await?,
        };
        ensure!(ids.contains(&id), "there is no backup {id}; --list shows them");
        let (manifest, scratch) = (Manifest::read(&*backup, id).await?, TempDir::new(env));
        if self.if_empty && !self.dry_run {
            put(&*target, &UNFINISHED.into(), id.to_string().into()).await?;
        }
        // A bucket that takes the place of the source continues its series of backups, and has its defaults.
        if let Some(source) = manifest
            .source
            .filter(|_| is_empty && !self.dry_run && selection.has_settings() && self.tenant.is_empty())
        {
            identity::establish(&*target, source).await?;
            manifest.ownership.pass_on(&*target).await?;
        }
        let restore = restore::Restore {
            env,
            backup: &backup,
            target: &target,
            scratch: &scratch.path,
            manifest: &manifest,
            selection: &selection,
            overwrite: self.overwrite,
            dry_run: self.dry_run,
        };
        let mut report = restore.run().await?;
        if !self.dry_run {
            self.bucket.cover_blocks(env, Some(BlockFormat::Thanos))?;
            if (self.if_empty && report.failures.is_empty()) || (!self.if_empty && unfinished.is_some()) {
                delete(&*target, &UNFINISHED.into()).await?;
            } else if self.if_empty {
                report.warnings.push(format!(
                    "--if-empty will try again; to start with what was restored, delete {UNFINISHED} from the bucket"
                ));
            }
        }
        let mut limits = 0;
        if selection.has_settings() && !self.no_limits {
            limits += self.restore_limits_file(&manifest.limits, env, &mut report);
            let restored = self
                .restore_ring_limits(&manifest.limits, &selection, &mut report)
                .await;
            limits += restored.unwrap_or_else(|error| {
                report.failures.push(format!("the ring's limits: {error:#}"));
                0
            });
        }
        let is_known =
            |tenant: &&String| report.tenants.contains(*tenant) || manifest.limits.tenants.contains_key(*tenant);
        let unknown = Vec::from_iter(self.tenant.iter().filter(|tenant| !is_known(tenant)));
        let unknown = unknown
            .iter()
            .map(|tenant| format!("the backup has nothing selected of tenant {tenant:?}"));
        let lacks = (manifest.problems.iter()).map(|problem| format!("the backup is incomplete: {problem}"));
        report.failures.extend(unknown);
        report.shortfalls.extend(lacks);
        // With `--if-empty` these are only warnings: a failed init container is restarted, so the node would never
        // start.
        match self.if_empty {
            true => report.warnings.append(&mut report.shortfalls),
            false => report.failures.append(&mut report.shortfalls),
        }
        self.conclude(id, &selection, &report, limits)
    }

    /// The newest backup of `target`, or of any source if it has none.
    async fn newest(&self, backup: &dyn ObjectStore, target: &dyn ObjectStore) -> anyhow::Result<Ulid> {
        let ((all, mut errors), own) = (Manifest::read_all(backup).await?, identity::read(target).await?);
        if all.last().map(|manifest| manifest.id) != Manifest::ids(backup).await?.pop()
            && let Some(error) = errors.pop()
        {
            return Err(error.context("the newest backup is unreadable; name another with --backup"));
        }
        let of_target = all
            .iter()
            .rfind(|manifest| own.is_some() && (manifest.source == own || manifest.source.is_none()));
        let newest = of_target.or(all.last()).context("the backup bucket holds no backup")?;
        if let Some(other) = all
            .iter()
            .rfind(|other| other.source.is_some() && other.source != newest.source)
        {
            let text = format!(
                "backups {} and {} are of different buckets; --list shows them, and --backup chooses",
                newest.id, other.id
            );
            ensure!(of_target.is_some() || !self.if_empty, text);
            tracing::warn!("{text}");
        }
        Ok(newest.id)
    }

    fn selection(&self, now: Timestamp) -> anyhow::Result<Selection> {
        let min = self.min_time.map_or(Timestamp::MIN, |bound| bound.at(now));
        let max = self.max_time.map_or(Timestamp::MAX, |bound| bound.at(now));
        ensure!(min <= max, "--min-time is after --max-time");
        let selectors = self.selectors.iter().map(|text| promql::parse::parse_selector(text));
        Ok(Selection {
            selectors: selectors.collect::<Result<_, _>>().context("--match")?,
            undone: self.undo_deletion.iter().copied().collect(),
            tenants: self.tenant.clone(),
            default_tenant: self.default_tenant.clone(),
            range: self.min_time.or(self.max_time).map(|_| TimeRange::new(min, max)),
        })
    }

    /// Opens the bucket to restore into. Creates a missing directory, except in a dry run.
    fn open_target(&self, env: &Env) -> anyhow::Result<Arc<dyn ObjectStore>> {
        let Location {
            config,
            config_file,
            data_dir,
        } = &self.bucket;
        let own = (!self.dry_run).then_some(&**data_dir);
        let bucket = match (config, config_file) {
            (Some(text), _) => objstore::open_described(text.expose(), own, env),
            (None, Some(path)) => objstore::open_described(&reload::read(env, path)?, own, env),
            (None, None) if !self.dry_run => objstore::create_own(data_dir, env),
            (None, None) if env.fs.list(&data_dir.join("bucket")).is_ok() => objstore::open_own(data_dir, env),
            (None, None) => return Ok(Arc::new(object_store::memory::InMemory::new())),
        };
        Ok(bucket?.store)
    }

    /// Writes the backup's limits file to `--limits.file`. Returns the number of files written.
    fn restore_limits_file(&self, limits: &Limits, env: &Env, report: &mut Report) -> usize {
        match (&limits.file, &self.limits_file) {
            // The path may come from the settings file of a server that has its limits file.
            (None, Some(path)) if env.fs.size(path).is_ok() => {
                (report.warnings).push(format!(
                    "the backup has no limits file; {} stays as it is",
                    path.display()
                ));
            }
            (None, Some(_)) => report.failures.push("the backup has no limits file".to_owned()),
            (Some(_), None) if self.tenant.is_empty() => {
                let hint = "the backup has a limits file; --limits.file writes it, and --no-limits leaves it out";
                report.shortfalls.push(hint.to_owned());
            }
            (_, None) => {}
            (Some(text), Some(path)) => match env.fs.read(path) {
                Ok(found) if found == text.as_bytes() => report.present += 1,
                Ok(_) if !self.overwrite => (report.warnings).push(format!(
                    "{} differs from the backup; --overwrite replaces it",
                    path.display()
                )),
                _ if self.dry_run => return 1,
                _ => match std::path::absolute(path)
                    .and_then(|path| storage::file::replace(&*env.fs, &path, text.as_bytes()))
                {
                    Ok(()) => return 1,
                    Err(error) => report.failures.push(format!("write {}: {error}", path.display())),
                },
            },
        }
        0
    }

    /// Sets the backup's limits in the ring through `--server`. Returns the number of entries set.
    async fn restore_ring_limits(
        &self,
        limits: &Limits,
        selection: &Selection,
        report: &mut Report,
    ) -> anyhow::Result<usize> {
        let default = limits.default.iter().filter(|_| self.tenant.is_empty());
        let tenants = limits.tenants.iter().filter(|(tenant, _)| selection.has_tenant(tenant));
        let entries = default.map(|limits| (None, limits));
        let entries = Vec::from_iter(entries.chain(tenants.map(|(tenant, limits)| (Some(tenant), limits))));
        if entries.is_empty() {
            return Ok(0);
        }
        let Some(server) = &self.server else {
            let hint = "the backup has limits of the ring; repeat the restore with --server once the ring runs, or \
                        leave them out with --no-limits";
            report.shortfalls.push(hint.to_owned());
            return Ok(0);
        };
        let client = self.credentials.client(server, RING_TIMEOUT)?;
        let (current, mut restored) = (ring_limits(&client, server).await?, 0);
        let url = format!("{server}/api/v1/cluster/ring/limits");
        for (tenant, limits) in entries {
            match tenant.map_or(current.default.as_ref(), |tenant| current.tenants.get(tenant)) {
                Some(found) if found == limits => report.present += 1,
                Some(_) if !self.overwrite => report.warnings.push(format!(
                    "the ring's limits for {} differ from the backup; --overwrite replaces them",
                    tenant.map_or("all tenants".to_owned(), |tenant| format!("tenant {tenant}"))
                )),
                _ if self.dry_run => restored += 1,
                _ => {
                    let mut body = json!({"limits": limits});
                    if let Some(tenant) = tenant {
                        body["tenant"] = json!(tenant);
                    }
                    let response = call(client.post(&url).json(&body), &url).await?;
                    let warnings = response["warnings"].as_array().into_iter().flatten();
                    (report.warnings).extend(warnings.filter_map(Value::as_str).map(str::to_owned));
                    restored += 1;
                }
            }
        }
        Ok(restored)
    }

    fn conclude(&self, id: Ulid, selection: &Selection, report: &Report, limits: usize) -> anyhow::Result<ExitCode> {
        let mut streams: BTreeMap<(&str, i64), Vec<&Entry>> = BTreeMap::new();
        for block in &report.blocks {
            let key = (selection.tenant_of(block), block.resolution);
            streams.entry(key).or_default().push(block);
        }
        for ((tenant, resolution), blocks) in streams {
            let (from, until) = span(&blocks);
            let samples: u64 = blocks.iter().map(|block| block.samples).sum();
            let (level, unit) = match resolution {
                0 => ("raw".to_owned(), "samples"),
                _ => (
                    format!("{:#}", jiff::SignedDuration::from_millis(resolution)),
                    "windows",
                ),
            };
            say(format_args!(
                "tenant {tenant}, {level}: {} blocks, {samples} {unit}, {from} to {until}",
                blocks.len()
            ));
        }
        say(format_args!(
            "{} from backup {id} of {}: {} blocks, {} rule groups, {} deletion requests, {limits} sets of limits, \
             the Pushgateway groups of {} tenants; {} items were already there",
            if self.dry_run { "would restore" } else { "restored" },
            time_of(id),
            report.blocks.len(),
            report.rule_groups,
            report.deletions,
            report.pushed,
            report.present,
        ));
        report.warnings.iter().for_each(|warning| tracing::warn!("{warning}"));
        if !report.failures.is_empty() {
            bail!("the restore is incomplete:\n{}", report.failures.join("\n"));
        }
        if report.blocks.len() + report.rule_groups + report.deletions + limits > 0
            || (report.pushed > 0 && report.present == 0)
            || (self.if_empty && report.present > 0)
        {
            return Ok(ExitCode::SUCCESS);
        }
        match report.present {
            0 => bail!("nothing to restore: the backup has nothing that was selected; --list shows the backups"),
            _ => bail!(
                "nothing to restore{}: the bucket has everything that was selected, or blocks that replaced it. \
                 --undo-deletion undoes a deletion, and --list shows older backups",
                if report.pushed > 0 {
                    " but the Pushgateway groups that the ring lacks"
                } else {
                    ""
                }
            ),
        }
    }
}

async fn list(store: &dyn ObjectStore, ids: &[Ulid]) -> anyhow::Result<ExitCode> {
    let mut rows = Vec::new();
    for id in ids {
        let manifest = Manifest::read(store, *id).await;
        rows.push(match manifest {
            Err(error) => json!({"id": id, "time": time_of(*id), "state": format!("{error:#}")}),
            Ok(manifest) => {
                let (from, until) = span(&Vec::from_iter(manifest.blocks.values()));
                json!({
                    "source": manifest.source.map(|source| format!("bucket-{source}")),
                    "id": id, "time": time_of(*id), "blocks": manifest.blocks.len(), "from": from, "until": until,
                    "bytes": manifest.blocks.values().map(|block| block.bytes).sum::<u64>(),
                    "state": if manifest.problems.is_empty() { "complete" } else { "incomplete" },
                })
            }
        });
    }
    print(Output::Table, &rows);
    Ok(ExitCode::SUCCESS)
}

fn time_of(id: Ulid) -> String {
    shown(id.timestamp_ms() as i64)
}

/// Returns the earliest start and the latest end of `blocks`, formatted for display.
fn span(blocks: &[&Entry]) -> (String, String) {
    (
        blocks
            .iter()
            .map(|block| block.min_time)
            .min()
            .map(shown)
            .unwrap_or_default(),
        blocks
            .iter()
            .map(|block| block.max_time)
            .max()
            .map(shown)
            .unwrap_or_default(),
    )
}
