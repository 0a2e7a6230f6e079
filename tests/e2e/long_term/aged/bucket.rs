//! Fills a bucket as a ring leaves it after a long time.
//!
//! Only the raw blocks are written directly, already merged and with the sources of their uploads. A node makes the
//! deletions. The compactor applies one of them, downsamples, and expires raw blocks.

use crate::{
    interop::fleet::{Node, TIMEOUT},
    long_term::{
        aged::samples::{DAY, Deletion, FORTNIGHT, HOUR, MINUTE, Metric, Past, WINDOW},
        site::Site,
    },
};
use anyhow::{Context, Result, ensure};
use loadtest::harness::{
    api::seconds,
    clock::now_ms,
    http::{Client, form},
};
use model::{label::Labels, sample::SampleBuffer};
use std::{collections::BTreeSet, ops::Range, path::Path, sync::Arc};
use storage::{
    block::{BlockInfo, BlockMeta, BlockWriter},
    chunk::encode_samples,
    disk::Disk,
};
use tempfile::TempDir;
use ulid::Ulid;

/// The flag that every compactor of an aged bucket needs.
pub(crate) const RETENTION: &str = "--retention.resolution-raw=14d";

/// The lengths of blocks by compaction level, longest first.
const LEVELS: [(u32, i64); 4] = [(5, FORTNIGHT), (4, 2 * DAY), (3, 8 * HOUR), (2, WINDOW)];

/// A directory for the site of [`fill`], in memory if there is room. On a disk, syncing thousands of small files takes
/// several times as long as making them.
pub(crate) fn scratch() -> Result<TempDir> {
    const MEMORY: &str = "/dev/shm";
    let has_room = rustix::fs::statvfs(MEMORY).is_ok_and(|space| space.f_bavail * space.f_frsize >= 1 << 30);
    Ok(match has_room {
        true => tempfile::tempdir_in(MEMORY)?,
        false => tempfile::tempdir()?,
    })
}

fn write_block(dir: &Path, past: &Past, tenant: usize, level: u32, times: Range<i64>) -> Result<()> {
    // Members count from 1. The merged block has the number 0.
    let id = |at: i64, member: usize| Ulid::from_parts(at as u64, (tenant as u128) << 32 | member as u128);
    let external = [("tenant_id".to_owned(), past.tenants[tenant].clone())].into();
    let mut meta = BlockMeta::new(id(times.end, 0), times.start, times.end).with_thanos(external, "compactor");
    let uploads = |start: i64| (1..=past.age.members).map(move |member| id(start + WINDOW, member));
    meta.compaction.sources = times.clone().step_by(WINDOW as usize).flat_map(uploads).collect();
    meta.compaction.level = level;

    let mut all = Vec::new();
    for metric in Metric::ALL {
        for series in past.series(tenant, metric) {
            let (own, mut samples) = (series.labels(), SampleBuffer::default());
            let pairs = own.iter().map(|(name, value)| (&**name, &**value));
            (series.written(times.clone())).for_each(|(at, value)| samples.push_float(at, value));
            let labels = Labels::new(pairs.chain([("__name__", metric.name())]))?;
            all.push((labels, encode_samples(&samples)));
        }
    }
    let pairs = all.iter().flat_map(|(labels, _)| labels.iter());
    let symbols = BTreeSet::from_iter(pairs.flat_map(|(name, value)| [name, value]));
    let mut writer = BlockWriter::create(Arc::new(Disk), dir, meta, symbols)?;
    for (labels, chunks) in &all {
        writer.add_series(labels, chunks)?;
    }
    writer.finish()?;
    Ok(())
}

fn write_raw_blocks(dir: &Path, past: &Past, tenant: usize) -> Result<()> {
    let mut start = past.times.start;
    for (level, length) in LEVELS {
        while start + length <= past.times.end {
            write_block(dir, past, tenant, level, start..start + length)?;
            start += length;
        }
    }
    Ok(())
}

fn delete(site: &Site, past: &Past, deletion: &Deletion) -> Result<()> {
    let node = Node::narthex(None)?.start(&[&site.flag("objstore")])?;
    let selector = format!("{}{{instance={:?}}}", Metric::Gauge.name(), deletion.instance);
    let (start, end) = (seconds(deletion.times.start), seconds(deletion.times.end - 1));
    let parameters = form(&[("match[]", &selector), ("start", &start), ("end", &end)]);
    let header = [("X-Scope-OrgID".to_owned(), past.tenants[0].clone())];
    let path = format!("/api/v1/admin/tsdb/delete_series?{parameters}");
    let response = Client::new(&node.launch.url, &header, TIMEOUT).post(&path, "", &[])?;
    ensure!(response.status == 204, "deleting {selector}: {}", response.text());
    node.stop()
}

/// Fails unless each tenant has 14-day blocks with a ring's sources, downsampled blocks from the start, and no raw
/// samples from 30 days ago.
fn check_blocks(site: &Site, past: &Past) -> Result<()> {
    let blocks = site.live_blocks()?.into_iter();
    let blocks = blocks.map(|(_, meta)| serde_json::from_value::<BlockInfo>(meta));
    let blocks = blocks.collect::<Result<Vec<_>, _>>()?;
    let uploads = (FORTNIGHT / WINDOW) as usize * past.age.members;
    for tenant in &past.tenants {
        for resolution in [0, 5 * MINUTE, HOUR] {
            let own = blocks.iter().filter(|meta| {
                let mut thanos = meta.thanos.iter();
                thanos.any(|thanos| thanos.labels["tenant_id"] == *tenant && thanos.downsample.resolution == resolution)
            });
            let name = format!("{tenant} at {resolution} ms");
            let oldest = own.min_by_key(|meta| meta.min_time);
            let oldest = oldest.with_context(|| format!("{name} has no block"))?;
            let (start, end, sources) = (oldest.min_time, oldest.max_time, oldest.compaction.sources.len());
            let starts_right = match resolution {
                0 => start > now_ms() - 30 * DAY,
                _ => start == past.times.start,
            };
            // For some hours after a 14-day range ends, the history may not reach that end yet.
            let is_full = (end - start == FORTNIGHT && sources >= uploads) || start + FORTNIGHT > past.times.end;
            ensure!(
                starts_right && is_full,
                "the oldest block of {name} covers {start}..{end} and has {sources} sources"
            );
        }
    }
    Ok(())
}

/// Fills the empty bucket of `site` with `past`, which must have ended within the last day.
pub(crate) fn fill(site: &Site, past: &Past) -> Result<()> {
    (0..past.tenants.len()).try_for_each(|tenant| write_raw_blocks(&site.bucket, past, tenant))?;
    let [applied, pending] = past.deletions();
    delete(site, past, &applied)?;
    site.run("compact --consistency-delay=0s --delete-delay=0s", &[RETENTION])?;
    delete(site, past, &pending)?;
    check_blocks(site, past)
}

/// Like [`fill`], for a bucket of any type with the configuration `document`. The history is compacted as in a bucket
/// that Narthex has founded, and the first ring on it becomes its owner.
pub(crate) fn hand_over(document: &str, past: &Past) -> Result<()> {
    let dir = scratch()?;
    let site = Site::new(dir.path(), "aged")?;
    std::fs::write(site.bucket.join(storage::bucket::OWNER_FILE), r#"{"ids": [1]}"#)?;
    fill(&site, past)?;
    site.run("tools bucket replicate", &[&format!("--objstore-to.config={document}")])
        .map(drop)
}
