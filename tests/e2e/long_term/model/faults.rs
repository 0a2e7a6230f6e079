//! Losses, each followed by the documented commands that must bring every sample back.

use super::{DAY, DAYS, HOUR, METRICS, TENANTS, World, post, server_flag, write};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{api::seconds, clock::now_ms, wait::eventually};
use std::{collections::BTreeMap, process::Command, time::Duration};

impl World {
    pub(super) fn maybe_fault(&mut self) -> Result<()> {
        if self.index_rng.percent(15) {
            self.disturb_index()?;
        }
        if !self.fault_rng.percent(15) {
            return Ok(());
        }
        std::mem::swap(&mut self.rng, &mut self.fault_rng);
        self.back_up()?;
        match self.rng.weighted(&[5, 1, 1, 2, 2]) {
            0 => self.damage_and_recover(),
            1 => self.damage_backup(),
            2 => self.empty_volume(),
            3 => self.undo_series_retention(),
            _ => self.undo_purge(),
        }?;
        std::mem::swap(&mut self.rng, &mut self.fault_rng);
        self.check()
    }

    /// Kills the node, and restarts it on an index whose shards are lost, damaged or as they were at the last such
    /// fault.
    fn disturb_index(&mut self) -> Result<()> {
        Command::new("kill")
            .args(["-9", &self.node.pid().to_string()])
            .status()?;
        self.node.wait_end(Duration::from_secs(10))?;
        let objects = self.storage.list(&self.site)?;
        let mut shards = BTreeMap::new();
        for path in objects
            .into_iter()
            .filter(|path| path.starts_with("narthex-index/blocks-"))
        {
            let (fault, old) = (
                self.index_rng.of(&["lose", "damage", "delay", "keep"]),
                self.old_index.remove(&path),
            );
            self.log.push(format!("{fault} {path}"));
            self.storage.change(&self.site, &path, |bytes| {
                shards.insert(path.clone(), bytes.clone());
                match (fault, old) {
                    ("damage", _) => bytes.truncate(bytes.len() / 2),
                    ("delay", Some(old)) => *bytes = old,
                    _ => {}
                }
            })?;
            if fault == "lose" {
                self.storage.remove(&self.site, &path)?;
            }
        }
        self.log.push("restart".to_owned());
        (self.old_index, self.node) = (shards, self.node.launch().start()?);
        self.check()
    }

    /// Flips a bit in an object of a live block, or removes the object or the whole block, in the bucket or in its
    /// backup.
    fn damage(&mut self, in_backup: bool) -> Result<()> {
        let blocks = self.storage.live_blocks(&self.site)?;
        let (id, meta) = &blocks[self.rng.below(blocks.len())];
        let files = meta["thanos"]["files"].as_array().context("no files")?;
        let name = files[self.rng.below(files.len())]["rel_path"]
            .as_str()
            .context("no path")?;
        // The `meta.json` of Thanos's format has no checksum, since operators edit it.
        let is_lost = self.rng.percent(30) || (name == "meta.json" && meta["version"] == 1 && !in_backup);
        let name = if is_lost && self.log.len().is_multiple_of(2) {
            ""
        } else {
            name
        };
        let (site, path) = (
            if in_backup { &self.backups } else { &self.site },
            format!("{id}/{name}"),
        );
        self.log.push(format!(
            "damage {path} {}, lost: {is_lost}, in the backup: {in_backup}",
            meta["thanos"]["downsample"]
        ));
        match is_lost {
            true => self.storage.remove(site, &path),
            false => self.storage.change(site, &path, |bytes| {
                let bytes = bytes.as_mut_slice();
                bytes[self.rng.below(bytes.len())] ^= 1 << self.rng.below(8)
            }),
        }
    }

    fn damage_and_recover(&mut self) -> Result<()> {
        if self.rng.percent(30) {
            // The backup then has only the inputs of the damaged block.
            self.compact(true, &[])?;
        }
        self.await_manifest()?;
        self.damage(false)?;
        self.check_or_warning()?;
        let remedy = self.rng.below(3);
        self.log.push(format!("remedy {remedy}"));
        if remedy == 0 {
            // Without the backup, the repair may lose samples or be refused.
            let report = self.site.run("tools bucket verify --repair", &[]);
            self.log
                .push(format!("repaired without the backup: {}", report.is_ok()));
            self.check_or_warning()?;
        }
        if remedy < 2 {
            self.restore(&[])?;
        }
        // A restore does not cover downsampled blocks that are newer than the backup, so repair them.
        self.site
            .run("tools bucket verify --repair", &[&self.backups.flag("objstore-from")])?;
        self.compact(false, &[])
    }

    /// Waits until the node has listed the present blocks.
    pub(super) fn await_manifest(&self) -> Result<()> {
        // Listing the deletions starts with a sync.
        self.deletion_ids(TENANTS[0]).map(drop)
    }

    pub(super) fn check_or_warning(&self) -> Result<()> {
        self.await_manifest()?;
        eventually(|| {
            TENANTS
                .into_iter()
                .try_for_each(|tenant| match self.check_windows(tenant, "") {
                    Err(error) if error.to_string().contains("\"warnings\":[\"") => Ok(()),
                    checked => checked,
                })
        })
    }

    fn damage_backup(&mut self) -> Result<()> {
        self.damage(true)?;
        self.back_up()?;
        self.restore_everything()
    }

    fn empty_volume(&mut self) -> Result<()> {
        self.log.push("restart on an empty volume".to_owned());
        let objects = self.storage.list(&self.backups)?;
        let ids = objects
            .iter()
            .filter_map(|path| path.strip_prefix("narthex-backup/manifests/")?.strip_suffix(".json"));
        self.site = self.storage.site(&format!("site{}", self.log.len()))?;
        self.old_index.clear();
        self.found_ring()?;
        write(&self.node, "other", "up", &[(now_ms(), 1.0)])?;
        let flags = [&*self.backups.flag("objstore-backup"), &server_flag(&self.node)];
        let pruned = self.site.run("tools backup --keep=1", &flags);
        ensure!(pruned.is_err_and(|error| error.to_string().contains("has spared")));
        self.restore(&[&format!("--backup={}", ids.clone().next_back().context("no backup")?)])?;
        let forget = String::from_iter(ids.map(|id| format!(" --forget={id}")));
        self.site.run(&format!("tools backup{forget}"), &flags).map(drop)
    }

    fn undo_series_retention(&mut self) -> Result<()> {
        let metric = self.rng.of(&METRICS);
        self.compact(
            true,
            &[&format!(
                "--retention.config={{series: [{{selector: {metric}, retention: 1d}}]}}"
            )],
        )?;
        let selector = format!("--match={metric}");
        let flags = Vec::from_iter(self.rng.percent(50).then_some(&*selector));
        self.log.push(format!("restore {flags:?}"));
        self.restore(&flags)
    }

    fn undo_purge(&mut self) -> Result<()> {
        let (tenant, metric) = (self.rng.of(&TENANTS), self.rng.of(&METRICS));
        let (known, start) = (self.deletion_ids(tenant)?, self.start + self.below(DAYS * 24) * HOUR);
        let range = format!("start={}&end={}", seconds(start), seconds(start + 2 * DAY - 1));
        let path = format!("/api/v1/admin/tsdb/delete_series?match[]={metric}&purge=true&{range}");
        post(&self.node, tenant, &path, "text/plain", "")?;
        let id = (&self.deletion_ids(tenant)? - &known)
            .pop_first()
            .context("no deletion")?;
        self.compact(true, &[])?;
        self.log.push(format!(
            "undo purge {id} of {tenant} {metric} from hour {}",
            (start - self.start) / HOUR
        ));
        self.restore(&[&format!("--undo-deletion={id}")])
    }
}
