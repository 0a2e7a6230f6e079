//! `/api/v1/cluster/blocks`: the blocks that a process and its sources serve from buckets.
//!
//! Ring members serve the same blocks, so a first round collects a digest from each process, and a second one fetches
//! one list per digest.

use super::{Views, success};
use axum::{
    extract::State,
    response::Response,
    routing::{MethodRouter, get},
};
use model::time::Timestamp;
use querier::cluster::Topic;
use serde::{Deserialize, Serialize};
use std::{
    collections::BTreeMap,
    future::ready,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    sync::Arc,
};
use storage::block::BlockMeta;
use tokio::sync::Mutex;
use ulid::Ulid;

/// How many blocks one process lists, newest first.
const BLOCKS_MAX: usize = 10_000;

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
    fn of(meta: BlockMeta) -> Self {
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
            labels: meta.thanos.map(|thanos| thanos.labels).unwrap_or_default(),
        }
    }
}

pub(super) fn serve(views: &Views) {
    let Some(gateway) = views.gateway.clone() else { return };
    let process = views.cluster.process();
    views.cluster.serve(move |ServedBlocks { listers }| {
        let (metas, mut digest) = (gateway.blocks(), DefaultHasher::new());
        metas.iter().for_each(|meta| meta.ulid.hash(&mut digest));
        let listed = if listers.contains(&process) { BLOCKS_MAX } else { 0 };
        ready(Ok(Served {
            process,
            digest: digest.finish(),
            total: metas.len(),
            blocks: metas.into_iter().rev().take(listed).map(Block::of).collect(),
        }))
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
    let by_digest = BTreeMap::from_iter(replies.iter().rev().map(|(_, served)| (served.digest, served.process)));
    let listers = by_digest.into_values().collect();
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
    success(Vec::from_iter(blocks.into_values()), warnings)
}
