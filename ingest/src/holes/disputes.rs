//! Decides whether a local value that the other owners contradict may have been acknowledged.
//!
//! Such a value could have reached a quorum only with a stand-in. So each other member of the tenant's shard reports
//! the time of the newest sample that it may have of the series, and only later values are replaced. A request holds
//! the tenant and the labels of each series; a response holds one timestamp per series.

use super::messages::find_chunks;
use crate::{
    codec::{Cursor, Damage, put_varint},
    state::Core,
    wal::payload::{LabelsReader, LabelsWriter, put_tenant, read_tenant},
};
use bytes::Bytes;
use model::{
    label::Labels,
    tenant::Tenant,
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use std::collections::BTreeMap;

/// A series for which a quorum of the other `owners` has a different value. `at` is the latest such timestamp.
pub(crate) struct Dispute {
    pub(crate) labels: Labels,
    pub(crate) owners: Vec<usize>,
    pub(crate) at: Timestamp,
}

/// For each series, the time from which no stand-in has a sample of it.
pub(crate) type Cleared = BTreeMap<Labels, Timestamp>;

pub(crate) fn request(tenant: &Tenant, disputes: &[Dispute]) -> Bytes {
    let (mut bytes, mut writer) = (Vec::new(), LabelsWriter::default());
    put_tenant(&mut bytes, tenant);
    for dispute in disputes {
        writer.put(&mut bytes, &dispute.labels);
    }
    bytes.into()
}

pub(crate) fn respond(core: &Core, request: &[u8]) -> Result<Vec<u8>, Damage> {
    let (mut cursor, mut reader) = (Cursor::new(request), LabelsReader::default());
    let tenant = read_tenant(&mut cursor)?;
    let (id, mut in_head) = (core.head.index.read().tenant_id(&tenant), Vec::new());
    while !cursor.is_empty() {
        let labels = reader.read(&mut cursor)?;
        let chunks = id.and_then(|id| find_chunks(core, id, &labels, Timestamp::MIN));
        in_head.push(chunks.and_then(|chunks| chunks.iter().map(|chunk| chunk.max_time).max()));
    }
    // Assume that any block may have the series. Read the blocks after the head, so that samples that a cut moves
    // meanwhile are not missed.
    let blocks = core.blocks.of(&tenant, TimeRange::ALL);
    let in_blocks = blocks.iter().map(|block| block.range().max).max();
    let committer = core.committer.lock_fair();
    let state = committer.tenants.iter().find(|state| state.tenant == tenant);
    let last_window = state.and_then(|state| {
        let whole = state.cut_until.map(|until| until.saturating_sub(BLOCK_RANGE_MS));
        whole.max(state.partly_cut.last().copied())
    });
    drop(committer);
    // Once the newest block has left this disk, only its window is known.
    let gone = last_window.filter(|window| in_blocks < Some(*window));
    let cut = gone.map(|window| window + BLOCK_RANGE_MS).or(in_blocks);
    let mut response = Vec::new();
    for newest in in_head {
        put_varint(&mut response, newest.max(cut).unwrap_or(Timestamp::MIN));
    }
    Ok(response)
}

/// Returns the series with a value that can be replaced, given the `responses` of all possible stand-ins.
pub(crate) fn clear(disputes: Vec<Dispute>, responses: &[(usize, Bytes)]) -> Option<Cleared> {
    let mut cursors = Vec::from_iter(responses.iter().map(|(peer, bytes)| (peer, Cursor::new(bytes))));
    let mut cleared = Cleared::new();
    for Dispute { labels, owners, at } in disputes {
        let mut newest = Timestamp::MIN;
        for (peer, cursor) in &mut cursors {
            let held = cursor.varint().ok()?;
            if !owners.contains(peer) {
                newest = newest.max(held);
            }
        }
        cleared.extend((newest < at).then(|| (labels, newest + 1)));
    }
    Some(cleared)
}
