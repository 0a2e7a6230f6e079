//! Random writes, backfill, deletions, cancellations, compactions, retention changes, repairs, backups and restores.
//! With odd seeds the blocks are divided into partitions and the ring grows. Compactors are killed at random times.
//! After each step, every resolution must agree with a map of the samples. `NARTHEX_SEEDS` is a count or `FROM..TO`.
//! With `NARTHEX_BUCKET=seaweedfs` the buckets are on SeaweedFS.

mod faults;
mod ring;
mod storage;

use self::{ring::Ring, storage::Storage};
use super::site::{Site, get, get_despite, output_of, post, server_flag, write};
use crate::differential::chance::Rng;
use anyhow::{Context, Result, ensure};
use loadtest::harness::{api::seconds, clock::now_ms, http::form, process::Server, wait::eventually_within};
use serde_json::Value;
use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};
use tempfile::TempDir;

const MINUTE: i64 = 60_000;
const HOUR: i64 = 60 * MINUTE;
const DAY: i64 = 24 * HOUR;

const STEPS: usize = 40;
const DAYS: i64 = 6;
const TENANTS: [&str; 2] = ["main", "acme"];
const METRICS: [&str; 6] = ["a", "b", "c", "d", "e", "counter"];

/// The length of the time periods whose aggregates are compared with the model.
const PERIOD: i64 = 12 * HOUR;

type Key = (&'static str, &'static str, i64);

type Points = BTreeMap<String, Vec<(i64, f64)>>;

#[derive(Clone, Default)]
struct Model {
    /// The value of each sample, and the deletions that cover it.
    samples: BTreeMap<Key, (f64, BTreeSet<String>)>,
    /// The tenant and id of the deletions that can be cancelled.
    cancellable: Vec<(&'static str, String)>,
    /// Whether retention may have removed some raw samples, leaving only downsampled data.
    lacks_raw: bool,
}

impl Model {
    fn series(&self, tenant: &'static str, metric: &'static str) -> impl Iterator<Item = (i64, f64)> {
        let all = self
            .samples
            .range((tenant, metric, i64::MIN)..(tenant, metric, i64::MAX));
        all.filter(|(_, (_, deletions))| deletions.is_empty())
            .map(|((_, _, at), (value, _))| (*at, *value))
    }
}

struct World {
    rng: Rng,
    /// A separate generator for the faults, so that they do not change the other steps of a seed.
    fault_rng: Rng,
    index_rng: Rng,
    kill_rng: Rng,
    /// The shards of the bucket's index as they were at its last fault.
    old_index: BTreeMap<String, Vec<u8>>,
    /// The block formats that successive runs of the compactor write.
    formats: Vec<&'static str>,
    /// The start of the data, aligned to two days. In some runs the data crosses a 14-day boundary.
    start: i64,
    model: Model,
    /// The model at the last backup.
    backed_up: Option<Model>,
    /// The timestamp of the newest sample that was written in order.
    newest: i64,
    node: Server,
    ring: Ring,
    site: Site,
    backups: Site,
    storage: Storage,
    log: Vec<String>,
    dir: TempDir,
}

impl World {
    fn new(seed: u64) -> Result<Self> {
        let (dir, mut rng) = (tempfile::tempdir()?, Rng::new(seed));
        let storage = Storage::start(dir.path())?;
        let site = storage.site("site")?;
        let start = (now_ms() / (14 * DAY) - 3) * 14 * DAY + rng.of(&[0, 10]) * DAY;
        let ring = Ring::new(seed);
        Ok(Self {
            rng,
            kill_rng: Rng::new(seed + (2 << 32)),
            fault_rng: Rng::new(!seed),
            index_rng: Rng::new(seed + (1 << 32)),
            old_index: BTreeMap::new(),
            formats: [&["thanos"][..], &["columnar"], &["columnar", "thanos", "thanos"]][seed as usize % 3].to_vec(),
            start,
            model: Model::default(),
            backed_up: None,
            newest: start,
            node: ring.launch(&site)?.start()?,
            ring,
            site,
            backups: storage.site("backups")?,
            storage,
            log: Vec::new(),
            dir,
        })
    }

    fn below(&mut self, end: i64) -> i64 {
        self.rng.below(end as usize) as i64
    }

    fn step(&mut self) -> Result<()> {
        match self.rng.weighted(&[4, 4, 3, 3, 2, 6, 1, 2, 2, 2, 1, 1]) {
            0 => self.append(),
            1 => {
                let (from, span) = (
                    self.start + self.below(DAYS * DAY - 6 * HOUR),
                    self.rng.of(&[HOUR, 6 * HOUR]),
                );
                self.write(from, span)
            }
            2 => {
                self.log.push("cut".to_owned());
                self.cut()
            }
            3 => self.delete(),
            4 => self.cancel(),
            5 => {
                let finalizes = self.rng.percent(40);
                self.compact(finalizes, &[])
            }
            6 => self.expire_for_good(),
            7 => self.expire_by_mistake(),
            8 => self.repair(),
            9 => self.back_up(),
            10 => self.restore_lost_block(),
            _ => self.restore_everything(),
        }
    }

    fn append(&mut self) -> Result<()> {
        let span = (self.start + DAYS * DAY - self.newest).min(DAY);
        self.newest += span;
        (0..8).try_for_each(|_| self.write(self.newest - span, span))
    }

    /// Writes random samples in a time span. Each timestamp is written only once, because downsampled data cannot tell
    /// a repeated sample from a new one.
    fn write(&mut self, from: i64, span: i64) -> Result<()> {
        let (tenant, metric) = (self.rng.of(&TENANTS), self.rng.of(&METRICS));
        let mut samples = BTreeMap::new();
        for _ in 0..span / (20 * MINUTE) {
            let (at, gauge) = (from + self.below(span), self.below(1000) - 300);
            let value = if metric == "counter" {
                (at - self.start) / 1000
            } else {
                gauge
            };
            samples.insert(at, value as f64);
        }
        samples.retain(|at, _| !self.model.samples.contains_key(&(tenant, metric, *at)));
        let samples = Vec::from_iter(samples);
        if samples.is_empty() {
            return Ok(());
        }
        let hours = ((from - self.start) / HOUR, span / HOUR);
        self.log
            .push(format!("write {tenant} {metric} from hour {} for {}", hours.0, hours.1));
        write(&self.node, tenant, metric, &samples)?;
        let entries = samples
            .into_iter()
            .map(|(at, value)| ((tenant, metric, at), (value, BTreeSet::new())));
        self.model.samples.extend(entries);
        Ok(())
    }

    fn deletion_ids(&self, tenant: &str) -> Result<BTreeSet<String>> {
        let listed = get(&self.node, tenant, "admin/tsdb/deletions")?;
        let ids = listed
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(|request| request["id"].as_str());
        Ok(ids.map(str::to_owned).collect())
    }

    /// Deletes a random time range. A partly deleted downsampling interval is hidden entirely until it is rebuilt, so a
    /// deletion that splits an interval is purged and compacted at once.
    fn delete(&mut self) -> Result<()> {
        let (tenant, metric) = (self.rng.of(&TENANTS), self.rng.of(&METRICS));
        let (mut min, hours) = (self.start + self.below(DAYS * 24) * HOUR, self.rng.of(&[1, 7, 40]));
        let mut max = min + hours * HOUR - 1;
        let purges = self.rng.percent(25);
        let cuts_windows = purges && !self.model.lacks_raw;
        if cuts_windows {
            (min, max) = (min + self.below(HOUR / 2), max - self.below(HOUR / 2));
        }
        let known = self.deletion_ids(tenant)?;
        let (start, end, purge) = (seconds(min), seconds(max), purges.to_string());
        let fields = form(&[("match[]", metric), ("start", &start), ("end", &end), ("purge", &purge)]);
        let hour = (min - self.start) / HOUR;
        self.log.push(format!(
            "delete {tenant} {metric} from hour {hour} for {hours}, purge: {purges}"
        ));
        post(
            &self.node,
            tenant,
            &format!("/api/v1/admin/tsdb/delete_series?{fields}"),
            "text/plain",
            "",
        )?;
        // The server need not record a deletion that matches no samples, so there may be no new ID.
        let id = self.deletion_ids(tenant)?.difference(&known).next().cloned();
        for (_, (_, deletions)) in self
            .model
            .samples
            .range_mut((tenant, metric, min)..=(tenant, metric, max))
        {
            deletions.insert(id.clone().unwrap_or_default());
        }
        if purges {
            // A purge also erases the undo data of earlier deletions, and the compactor may apply those too. So compact
            // without a delete delay, after which no deletion can be cancelled.
            return self.compact(true, &[]);
        }
        self.model.cancellable.extend(id.map(|id| (tenant, id)));
        Ok(())
    }

    fn cancel(&mut self) -> Result<()> {
        if self.model.cancellable.is_empty() {
            return Ok(());
        }
        let index = self.rng.below(self.model.cancellable.len());
        let (tenant, id) = self.model.cancellable.remove(index);
        self.log.push(format!("cancel deletion {index} of {tenant}"));
        post(
            &self.node,
            tenant,
            &format!("/api/v1/admin/tsdb/cancel_deletion?id={id}"),
            "text/plain",
            "",
        )?;
        for (_, deletions) in self.model.samples.values_mut() {
            deletions.remove(&id);
        }
        Ok(())
    }

    /// Runs one or two compactors. With `finalizes`, they run without a delete delay, so no deletion can be cancelled
    /// afterwards.
    fn compact(&mut self, finalizes: bool, flags: &[&str]) -> Result<()> {
        self.ring.may_have_late_copies |= self.ring.has_copies();
        let count = self.rng.of(&[1, 2]);
        let delay = if finalizes {
            "--delete-delay=0s"
        } else {
            "--delete-delay=48h"
        };
        self.formats.rotate_left(1);
        let format = format!("--compact.block-format={}", self.formats[0]);
        self.log.push(format!("{count} compactors {delay} {format} {flags:?}"));
        if finalizes {
            self.model.cancellable.clear();
        }
        let flags = [&[delay, &format, "--consistency-delay=0s"], flags].concat();
        let start = |number| {
            self.site
                .spawn(&format!("compact --data.dir=compactor{number}"), &flags)
        };
        let unfinished = self.storage.unfinished_uploads(&self.site)?;
        if self.kill_rng.percent(40) {
            // The next compactor has the same directory, so it takes over the leases.
            let (mut child, millis) = (start(0)?, self.kill_rng.below(80));
            self.log.push(format!("first one is killed after {millis} ms"));
            std::thread::sleep(Duration::from_millis(millis as u64));
            child.kill()?;
            child.wait()?;
        }
        if count == 2 {
            // Concurrent compactors may skip each other's work or find an input block deleted, so a final single run
            // follows.
            for child in [start(0)?, start(1)?] {
                child.wait_with_output()?;
            }
        }
        output_of(start(0)?)?;
        // A compactor would delete these after two days. Until then, `verify` reports them.
        let mut left = &self.storage.unfinished_uploads(&self.site)? - &unfinished;
        // A member may be uploading a block right now.
        left.retain(|id| !self.has_local_block(id));
        left.iter().try_for_each(|id| self.storage.remove(&self.site, id))
    }

    /// Returns a retention flag that expires the first `days` of the data.
    fn retention(&self, flag: &str, days: i64) -> String {
        format!("--{flag}={}h", (now_ms() - self.start - days * DAY) / HOUR - 1)
    }

    fn expire_for_good(&mut self) -> Result<()> {
        let days = self.rng.of(&[2, 4, DAYS]);
        let flags = ["retention.resolution-raw", "retention.resolution-5m"].map(|flag| self.retention(flag, days));
        let count = self.rng.of(&[1, 2]);
        self.model.lacks_raw = true;
        self.compact(true, &Vec::from_iter(flags[..count].iter().map(String::as_str)))
    }

    fn expire_by_mistake(&mut self) -> Result<()> {
        let flag = self.rng.of(&["retention", "retention.resolution-raw"]);
        self.compact(false, &[&self.retention(flag, DAYS)])?;
        self.compact(false, &[])
    }

    /// Damages and repairs a block that can be rebuilt, either from the blocks that it was merged from or from raw
    /// data.
    fn repair(&mut self) -> Result<()> {
        let objects = self.storage.list(&self.site)?;
        let exists =
            |parent: &Value| objects.contains(&format!("{}/meta.json", parent["ulid"].as_str().unwrap_or_default()));
        let mut blocks = self.storage.live_blocks(&self.site)?;
        blocks.retain(|(_, meta)| match meta["thanos"]["downsample"]["resolution"] == 0 {
            true => {
                (meta["compaction"]["parents"].as_array()).is_some_and(|all| all.len() > 1 && all.iter().all(exists))
            }
            false => !self.model.lacks_raw,
        });
        if blocks.is_empty() {
            return Ok(());
        }
        let (block, meta) = &blocks[self.rng.below(blocks.len())];
        self.log
            .push(format!("repair {} {}", meta["ulid"], meta["thanos"]["downsample"]));
        // Overwrite more than parity corrects.
        let samples = objects
            .iter()
            .find(|path| path.starts_with(&format!("{block}/c")))
            .context("no samples")?;
        self.storage.change(&self.site, samples, |bytes| bytes[8..].fill(7))?;
        let id = format!("--id={}", meta["ulid"].as_str().unwrap_or_default());
        self.site.run("tools bucket verify --repair", &[&id])?;
        self.compact(false, &[])
    }

    fn back_up(&mut self) -> Result<()> {
        self.log.push("backup".to_owned());
        let flags = [
            &*self.backups.flag("objstore-backup"),
            &server_flag(&self.node),
            "--keep=2",
        ];
        self.site.run("tools backup", &flags)?;
        self.backed_up = Some(self.model.clone());
        Ok(())
    }

    fn restore_lost_block(&mut self) -> Result<()> {
        self.back_up()?;
        let blocks = self.storage.live_blocks(&self.site)?;
        let (block, meta) = &blocks[self.rng.below(blocks.len())];
        self.log.push(format!(
            "lose and restore {} {}",
            meta["ulid"], meta["thanos"]["downsample"]
        ));
        self.await_manifest()?;
        self.storage.remove(&self.site, block)?;
        self.check_or_warning()?;
        self.restore(&[])
    }

    fn restore(&self, flags: &[&str]) -> Result<()> {
        let restored = self.site.run(
            "tools restore",
            &[&[&*self.backups.flag("objstore-backup")], flags].concat(),
        );
        match restored {
            // It is not an error if nothing was restored because another block already has the same samples.
            Err(error) if error.to_string().contains("blocks that replaced it") => Ok(()),
            restored => restored.map(drop),
        }
    }

    fn restore_everything(&mut self) -> Result<()> {
        let Some(model) = self.backed_up.clone() else {
            return Ok(());
        };
        self.log.push("restore into a new site".to_owned());
        self.site = self.storage.site(&format!("site{}", self.log.len()))?;
        self.old_index.clear();
        self.site
            .run("tools restore", &[&self.backups.flag("objstore-backup")])?;
        self.model = model;
        self.found_ring()
    }

    /// Runs a query and returns the points of each series, keyed by its label `q` or else its metric name.
    /// Also returns whether it warned that counts and sums may be inexact.
    fn query(&self, tenant: &str, path: &str, fields: &[(&str, &str)]) -> Result<(Points, bool)> {
        let path = format!("{path}?{}", form(fields));
        let (data, is_inexact) = get_despite(&self.node, tenant, &path, &["may be inexact"])?;
        let mut found = BTreeMap::new();
        for series in data["result"].as_array().context("no result")? {
            let point = |point: &Value| {
                let at = (point[0].as_f64()? * 1e3).round() as i64;
                Some((at - self.start, point[1].as_str()?.parse().ok()?))
            };
            let points = series["values"].as_array().into_iter().flatten().filter_map(point);
            let name = series["metric"]["q"].as_str().or(series["metric"]["__name__"].as_str());
            found.insert(name.context("no name")?.to_owned(), points.collect());
        }
        Ok((found, is_inexact))
    }

    fn check_windows(&self, tenant: &'static str, resolution: &str) -> Result<()> {
        type Aggregate = (&'static str, fn(&[f64]) -> f64);
        let aggregates: [Aggregate; 4] = [
            ("count", |values| values.len() as f64),
            ("sum", |values| values.iter().sum()),
            ("min", |values| values.iter().copied().fold(f64::MAX, f64::min)),
            ("max", |values| values.iter().copied().fold(f64::MIN, f64::max)),
        ];
        let named = |query: String, name: &str| format!(r#"label_replace({query}, "q", "{name}", "", "")"#);
        let mut queries = vec![named("resets(counter[7d]) > 0".to_owned(), "resets")];
        let mut expected = BTreeMap::new();
        for metric in METRICS {
            let mut periods: BTreeMap<i64, Vec<f64>> = BTreeMap::new();
            for (at, value) in self.model.series(tenant, metric) {
                let end = (at - self.start) / PERIOD * PERIOD + PERIOD - 1;
                periods.entry(end).or_default().push(value);
            }
            for (function, aggregate) in aggregates {
                let name = format!("{function} {metric}");
                queries.push(named(format!("{function}_over_time({metric}[12h])"), &name));
                let points = Vec::from_iter(periods.iter().map(|(end, values)| (*end, aggregate(values))));
                expected.extend((!points.is_empty()).then_some((name, points)));
            }
        }
        let (start, end) = (seconds(self.start + PERIOD - 1), seconds(self.start + DAYS * DAY - 1));
        let fields = [
            ("query", &*queries.join(" or ")),
            ("start", &start),
            ("end", &end),
            ("step", "12h"),
            ("max_source_resolution", resolution),
            // `resets` is otherwise refused on downsampled data. Any other warning fails the check.
            ("partial_response", "true"),
        ];
        let (mut found, is_inexact) = self.query(tenant, "query_range", &fields)?;
        // Equal values can cause the warning by chance, so it excuses a wrong result only if samples may really have
        // been counted twice.
        if is_inexact && self.ring.may_have_late_copies {
            for points in [&mut found, &mut expected] {
                points.retain(|name, _| !name.starts_with("count ") && !name.starts_with("sum "));
            }
        }
        compare(&found, &expected)
    }

    fn check_raw(&self, tenant: &'static str) -> Result<()> {
        let points = |metric| {
            Vec::from_iter(
                self.model
                    .series(tenant, metric)
                    .map(|(at, value)| (at - self.start, value)),
            )
        };
        let mut expected = BTreeMap::from(METRICS.map(|metric| (metric.to_owned(), points(metric))));
        expected.retain(|_, points| !points.is_empty());
        let time = seconds(self.start + DAYS * DAY);
        let fields = [("query", "{__name__=~\".+\"}[7d]"), ("time", &time)];
        let (found, is_inexact) = self.query(tenant, "query", &fields)?;
        ensure!(!is_inexact, "raw samples are said to be inexact");
        compare(&found, &expected)
    }

    /// Checks all resolutions against the model, retrying until the node has listed the bucket.
    fn check(&self) -> Result<()> {
        let check_tenant = |tenant| {
            if !self.model.lacks_raw {
                self.check_raw(tenant)
                    .with_context(|| format!("raw samples of {tenant}"))?;
            }
            for resolution in ["", "5m", "auto", "1h"] {
                // Skip `5m` once retention has removed data: it excludes the 1h blocks, which may be all that is left.
                if resolution != "5m" || !self.model.lacks_raw {
                    let checked = self.check_windows(tenant, resolution);
                    checked.with_context(|| format!("{tenant} at resolution {resolution:?}"))?;
                }
            }
            anyhow::Ok(())
        };
        // Let the gateway sync first, or the check could pass on the state before the step.
        std::thread::sleep(Duration::from_millis(150));
        eventually_within(Duration::from_secs(20), || {
            TENANTS.into_iter().try_for_each(check_tenant)
        })
    }
}

fn compare(found: &Points, expected: &Points) -> Result<()> {
    for name in found.keys().chain(expected.keys()) {
        let [found, expected] = [found, expected].map(|series| series.get(name).cloned().unwrap_or_default());
        let only_in = |one: &[(i64, f64)], other: &[(i64, f64)]| {
            let points = one.iter().filter(|point| !other.contains(point));
            Vec::from_iter(
                points
                    .map(|(at, value)| format!("{value} in hour {}", at / HOUR))
                    .take(8),
            )
        };
        ensure!(
            found == expected,
            "{name}: found {:?}, expected {:?}",
            only_in(&found, &expected),
            only_in(&expected, &found)
        );
    }
    Ok(())
}

fn run(seed: u64) -> Result<()> {
    let mut world = World::new(seed)?;
    let mut outcome = world.append();
    for _ in 0..STEPS {
        outcome = outcome
            .and_then(|()| world.step())
            .and_then(|()| world.check())
            .and_then(|()| world.maybe_fault())
            .and_then(|()| world.maybe_grow());
    }
    if let Err(error) = outcome {
        let kept = world.dir.keep();
        return Err(error.context(format!(
            "seed {seed}, kept in {kept:?}, after:\n{}",
            world.log.join("\n")
        )));
    }
    Ok(())
}

#[test]
fn every_resolution_agrees_with_the_model() -> Result<()> {
    let text = std::env::var("NARTHEX_SEEDS").unwrap_or_else(|_| "3".to_owned());
    let (from, to) = text.split_once("..").unwrap_or(("0", &text));
    let seeds = from.parse()?..to.parse()?;
    ensure!(!seeds.is_empty(), "NARTHEX_SEEDS names no seed");
    seeds.into_iter().try_for_each(run)
}
