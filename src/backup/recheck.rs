//! Chooses the copies of earlier backups that a backup reads again.

use super::manifest::{CHECKSUMS_DIR, id_of};
use anyhow::{Context as _, Result};
use futures::TryStreamExt as _;
use model::time::Timestamp;
use object_store::ObjectStore;
use std::collections::{BTreeMap, BTreeSet};
use storage::bucket::BlockListing;
use ulid::Ulid;

/// The least that a file counts against the budget, because requests are billed too.
const FILE_BYTES_MIN: u64 = 1 << 20;

/// The copies that a backup does not read.
#[derive(Default)]
pub(crate) struct Unread {
    pub(crate) blocks: BTreeSet<Ulid>,
    /// How many backups it takes to read every copy once; `None` without a budget.
    pub(crate) round: Option<u64>,
}

/// Decides which of `copies` are not read again. Each copy comes with the time at which it was last found intact.
/// Copies that were modified since then are read, followed by the least recently checked ones, up to `budget` bytes.
pub(super) async fn unread(
    target: &dyn ObjectStore,
    mut copies: Vec<(&BlockListing, Timestamp)>,
    budget: u64,
) -> Result<Unread> {
    let records = target.list(Some(&CHECKSUMS_DIR.into()));
    let records = records.map_ok(|record| (id_of(&record.location), record.last_modified.timestamp_millis()));
    let records: BTreeMap<_, _> = records
        .try_collect()
        .await
        .context("list the checksums of the backup")?;
    copies.retain(|(copy, checked)| {
        let recorded = records.get(&Some(copy.ulid));
        recorded.is_some_and(|at| copy.modified.max(*at) <= *checked)
    });
    // Break ties by the random part of the ID, so that each backup checks blocks of all ages.
    copies.sort_by_key(|(copy, checked)| (*checked, copy.ulid.random()));
    let (mut blocks, mut round, mut spent) = (BTreeSet::new(), 1, 0);
    for (copy, _) in copies {
        if spent >= budget {
            (round, spent) = (round + 1, 0);
        }
        blocks.extend((round > 1).then_some(copy.ulid));
        spent += (copy.files.values().map(|bytes| (*bytes).max(FILE_BYTES_MIN))).sum::<u64>();
    }
    let round = (budget > 0).then_some(round);
    Ok(Unread { blocks, round })
}
