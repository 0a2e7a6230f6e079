//! `/api/v1/cluster/blocks`: the blocks that a process and its sources serve from buckets.
//!
//! Ring members serve the same blocks, so a first round collects a digest from each process, and a second one fetches
//! one list per digest.

use super::{Views, error};
use axum::{
    body::Bytes,
    extract::State,
    http::{StatusCode, header},
    response::{IntoResponse as _, Response},
    routing::{MethodRouter, get},
};
use model::{
    memory::{Budget, Charge, Consumer, Exhausted},
    tenant::Tenant,
    time::Timestamp,
};
use querier::cluster::Topic;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};
use storage::block::BlockInfo;
use tokio::sync::Mutex;
use ulid::Ulid;

/// How many blocks one process lists, newest first.
const BLOCKS_MAX: usize = 10_000;

/// Estimated memory of one listed block while it is decoded, merged and encoded.
const BLOCK_BYTES: usize = 4096;

#[derive(Serialize, Deserialize)]
struct ServedBlocks {
    /// The processes that are to list their blocks, by [`Served::process`].
    listers: Vec<u64>,
}

impl Topic for ServedBlocks {
    const NAME: &'static str = "served-blocks";
    type Reply = Served;
}

#[derive(Serialize, Deserialize)]
struct Served {
    process: u64,
    digest: u64,
    total: usize,
    blocks: Vec<Block>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Block {
    id: Ulid,
    min_time: Timestamp,
    max_time: Timestamp,
    resolution: i64,
    level: u32,
    labels: BTreeMap<String, String>,
    series: u64,
    samples: u64,
    bytes: u64,
}

impl Block {
    fn of(meta: &BlockInfo) -> Self {
        let files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
        Self {
            id: meta.ulid,
            min_time: meta.min_time,
            max_time: meta.max_time,
            resolution: meta.resolution(),
            level: meta.compaction.level,
            series: meta.stats.num_series,
            samples: meta.stats.num_samples,
            bytes: files.map(|file| file.size_bytes).sum(),
            labels: (meta.thanos.as_ref())
                .map(|thanos| thanos.labels.clone())
                .unwrap_or_default(),
        }
    }
}

pub(super) fn serve(views: &Views) {
    let Some(gateway) = views.gateway.clone() else { return };
    let process = views.cluster.process();
    views.cluster.serve(move |ServedBlocks { listers }| {
        let gateway = gateway.clone();
        async move {
            gateway.load(&Tenant::all()).await;
            let (blocks, mut digest) = (gateway.pick_blocks(|meta| Some(Block::of(meta))), DefaultHasher::new());
            blocks.iter().for_each(|block| block.id.hash(&mut digest));
            let listed = if listers.contains(&process) { BLOCKS_MAX } else { 0 };
            Ok(Served {
                process,
                digest: digest.finish(),
                total: blocks.len(),
                blocks: blocks.into_iter().rev().take(listed).collect(),
            })
        }
    });
}

pub(super) fn route() -> MethodRouter<Arc<Views>> {
    // The lists are large, so requests take turns.
    let turns = Arc::<Mutex<()>>::default();
    get(move |State(views)| list(views, turns.clone()))
}

async fn list(views: Arc<Views>, turns: Arc<Mutex<()>>) -> Response {
    let _turn = turns.lock().await;
    let (replies, mut warnings) = views.cluster.view(&ServedBlocks { listers: Vec::new() }).await;
    let by_digest = BTreeMap::from_iter(replies.iter().rev().map(|(_, served)| (served.digest, served)));
    let listed = by_digest.values().map(|served| served.total.min(BLOCKS_MAX)).sum();
    let charge = match reserve(views.env.memory(), listed) {
        Ok(charge) => charge,
        Err(reason) => return error(StatusCode::SERVICE_UNAVAILABLE, "unavailable", &reason.to_string()),
    };
    let listers = by_digest.values().map(|served| served.process).collect();
    let (replies, later) = views.cluster.view(&ServedBlocks { listers }).await;
    warnings.extend(later);
    let mut blocks = BTreeMap::new();
    for (node, served) in replies {
        if (1..served.total).contains(&served.blocks.len()) {
            let (listed, total) = (served.blocks.len(), served.total);
            warnings.push(format!(
                "node {node} lists only the newest {listed} of its {total} blocks"
            ));
        }
        blocks.extend(served.blocks.into_iter().map(|block| (block.id, block)));
    }
    warnings.sort();
    warnings.dedup();
    respond(Vec::from_iter(blocks.into_values()), warnings, charge)
}

fn reserve(budget: &Arc<Budget>, blocks: usize) -> Result<Charge, Exhausted> {
    let (charge, bytes) = (budget.charge(Consumer::Reads), blocks * BLOCK_BYTES);
    charge.try_grow(budget.read_demand(bytes), bytes)?;
    Ok(charge)
}

#[derive(Serialize)]
struct Listing {
    status: &'static str,
    data: Vec<Block>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    warnings: Vec<String>,
}

/// A response body that stays charged until it has been sent.
struct ChargedBody {
    json: Vec<u8>,
    _charge: Charge,
}

impl AsRef<[u8]> for ChargedBody {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

fn respond(data: Vec<Block>, warnings: Vec<String>, charge: Charge) -> Response {
    let status = "success";
    let json = serde_json::to_vec(&Listing { status, data, warnings }).expect("all keys are strings");
    charge.set(json.capacity());
    let body = Bytes::from_owner(ChargedBody { json, _charge: charge });
    ([(header::CONTENT_TYPE, "application/json")], body).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn block_list_must_fit_the_budget_and_stays_charged_until_it_is_sent() {
        let budget = Budget::new(64 << 20);
        assert!(reserve(&budget, 2 * BLOCKS_MAX).is_err());
        let response = respond(Vec::new(), vec!["w".repeat(1000)], reserve(&budget, 100).unwrap());
        assert!((1000..BLOCK_BYTES).contains(&budget.charged(Consumer::Reads)));
        drop(response);
        assert_eq!(budget.charged(Consumer::Reads), 0);
    }
}
