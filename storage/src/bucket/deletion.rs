//! Durable deletion requests: `narthex-deletions/<ULID>.json`, written once and never changed.
//!
//! A request names the blocks that were in the bucket when it was made, each by one of its `compaction.sources`. It
//! therefore covers those blocks and everything compacted or downsampled from them, and no block that is uploaded
//! later. No clocks are compared. A covered block is *pending* until its `meta.json` records the request's id under
//! `thanos.rewrites`. Readers hide the deleted samples of pending blocks.
//!
//! A writer that derives a block from others must:
//!
//! 1. list the blocks first and call [`list_deletions`] afterwards, so that it knows every request that is older than
//!    one of its inputs;
//! 2. remove each input's own [`BlockDeletions`] from that input before merging;
//! 3. keep the inputs' `compaction.sources` and call [`record_deletions`] on the result.

mod apply;

pub use apply::{BlockDeletions, remove_intervals};

use super::BucketError;
use crate::block::BlockMeta;
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    matcher::{MatchOp, Matcher, RegexError},
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use object_store::{ObjectStore, ObjectStoreExt as _, PutPayload, path::Path};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};
use ulid::Ulid;

/// The prefix of deletion requests. It is not a ULID, so Thanos ignores it.
pub const DELETIONS_DIR: &str = "narthex-deletions";

/// The largest request that is written or read. It has room for about 500,000 blocks.
const REQUEST_BYTES_MAX: u64 = 16 << 20;

/// Requests read concurrently.
const READS_IN_FLIGHT: usize = 16;

/// The key in Thanos's part of `meta.json` that lists applied requests.
const REWRITES: &str = "rewrites";

/// A request to delete samples from the blocks of a bucket.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DeletionRequest {
    version: u32,
    id: Ulid,
    tenant: String,
    /// Name, operator and value of each matcher of each selector.
    selectors: Vec<Vec<(String, String, String)>>,
    min_time: Timestamp,
    max_time: Timestamp,
    blocks: Vec<BlockGroup>,
    /// Compiled on first use, so that applied requests hold no automata.
    #[serde(skip)]
    compiled: OnceLock<Vec<Vec<Matcher>>>,
}

/// Covered blocks whose series show the same external label names.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct BlockGroup {
    /// The external labels that the selectors see.
    visible_labels: BTreeSet<String>,
    /// One source of each block.
    sources: BTreeSet<Ulid>,
}

impl DeletionRequest {
    /// A request that covers no block yet. The timestamp of `id` is its creation time.
    pub fn new(id: Ulid, tenant: &Tenant, selectors: &[Vec<Matcher>], range: TimeRange) -> Self {
        let text = |matcher: &Matcher| {
            let operator = matcher.op.as_str().to_owned();
            (matcher.name.to_string(), operator, matcher.value.to_string())
        };
        let selectors = selectors.iter().map(|matchers| matchers.iter().map(text).collect());
        Self {
            version: 1,
            id,
            tenant: tenant.as_str().to_owned(),
            selectors: selectors.collect(),
            min_time: range.min,
            max_time: range.max,
            blocks: Vec::new(),
            compiled: OnceLock::new(),
        }
    }

    /// Extends the request to a block. `visible_labels` names the external labels that its series show.
    pub fn cover(&mut self, meta: &BlockMeta, visible_labels: BTreeSet<String>) {
        let source = meta.compaction.sources.first().copied().unwrap_or(meta.ulid);
        let mut groups = self.blocks.iter_mut();
        match groups.find(|group| group.visible_labels == visible_labels) {
            Some(group) => drop(group.sources.insert(source)),
            None => self.blocks.push(BlockGroup {
                visible_labels,
                sources: BTreeSet::from([source]),
            }),
        }
    }

    /// The request's id.
    pub fn id(&self) -> Ulid {
        self.id
    }

    /// The id of the tenant that made the request.
    pub fn tenant(&self) -> &str {
        &self.tenant
    }

    /// The time range to delete.
    pub fn range(&self) -> TimeRange {
        TimeRange::new(self.min_time, self.max_time)
    }

    /// Name, operator and value of each matcher of each selector.
    pub fn selectors(&self) -> &[Vec<(String, String, String)>] {
        &self.selectors
    }

    /// The selectors in PromQL syntax.
    pub fn selector_texts(&self) -> Vec<String> {
        self.selectors()
            .iter()
            .map(|matchers| selector_text(matchers))
            .collect()
    }

    /// Whether the block may still hold samples that this request deletes.
    pub fn is_pending_for(&self, meta: &BlockMeta) -> bool {
        self.group_of(meta).is_some() && !applied_ids(meta).any(|id| id == self.id)
    }

    fn group_of(&self, meta: &BlockMeta) -> Option<&BlockGroup> {
        if !meta.range().overlaps(self.range()) {
            return None;
        }
        let lineage = || meta.compaction.sources.iter().chain([&meta.ulid]);
        let covers = |group: &&BlockGroup| lineage().any(|source| group.sources.contains(source));
        self.blocks.iter().find(covers)
    }

    fn matchers(&self) -> Result<&[Vec<Matcher>], RegexError> {
        if let Some(compiled) = self.compiled.get() {
            return Ok(compiled);
        }
        let compile = |(name, operator, value): &(String, String, String)| {
            let known = [MatchOp::Equal, MatchOp::NotEqual, MatchOp::Regex, MatchOp::NotRegex];
            let op = known.into_iter().find(|op| op.as_str() == operator);
            let op = op.ok_or_else(|| RegexError::Invalid(format!("unknown operator {operator:?}")))?;
            Matcher::new(op, name, value)
        };
        let selectors = self.selectors.iter();
        let compiled = selectors.map(|matchers| matchers.iter().map(compile).collect());
        let compiled = compiled.collect::<Result<_, _>>()?;
        Ok(self.compiled.get_or_init(|| compiled))
    }
}

/// The entries of `thanos.rewrites`.
fn rewrites(meta: &BlockMeta) -> impl Iterator<Item = &Value> {
    let rewrites = meta.thanos.as_ref().and_then(|thanos| thanos.unknown.get(REWRITES));
    rewrites.and_then(Value::as_array).into_iter().flatten()
}

fn applied_ids(meta: &BlockMeta) -> impl Iterator<Item = Ulid> {
    let applied = rewrites(meta).filter_map(|rewrite| rewrite.get("deletions_applied")?.as_array());
    applied
        .flatten()
        .filter_map(|deletion| Ulid::from_string(deletion.get("request_id")?.as_str()?).ok())
}

/// A selector in PromQL syntax.
fn selector_text(matchers: &[(String, String, String)]) -> String {
    let quote = |text: &str| Value::from(text).to_string();
    let text = |(name, operator, value): &(String, String, String)| match model::label::is_legacy_name(name) {
        true => format!("{name}{operator}{}", quote(value)),
        false => format!("{}{operator}{}", quote(name), quote(value)),
    };
    format!("{{{}}}", matchers.iter().map(text).collect::<Vec<_>>().join(", "))
}

/// Records in `result` that it holds no sample deleted by any of `requests`. Its sources, time range and Thanos
/// section must be set. Only ids are recorded, because selectors can contain the label values that were to go.
pub fn record_deletions(result: &mut BlockMeta, requests: &[Arc<DeletionRequest>]) {
    let pending = requests.iter().filter(|request| request.is_pending_for(result));
    let applied: Vec<Value> = pending.map(|request| json!({ "request_id": request.id })).collect();
    if applied.is_empty() {
        return;
    }
    let mut entries: Vec<Value> = rewrites(result).cloned().collect();
    entries.push(json!({ "deletions_applied": applied }));
    let thanos = result.thanos.get_or_insert_default();
    thanos.unknown.insert(REWRITES.to_owned(), entries.into());
}

fn object_of(id: Ulid) -> Path {
    Path::from(format!("{DELETIONS_DIR}/{id}.json"))
}

/// The id of the request stored at `path`, if that is the path of a request.
pub(super) fn id_of(path: &Path) -> Option<Ulid> {
    let name = path.as_ref().strip_prefix(DELETIONS_DIR)?.strip_prefix('/')?;
    let id = Ulid::from_string(name.strip_suffix(".json")?).ok()?;
    (object_of(id) == *path).then_some(id)
}

/// Stores a request. Repeating the call is harmless.
pub async fn write_deletion(store: &dyn ObjectStore, request: &DeletionRequest) -> Result<(), BucketError> {
    let path = object_of(request.id);
    let bytes = serde_json::to_vec(request).map_err(|error| BucketError::invalid(&path, error.to_string()))?;
    check_size(&path, bytes.len() as u64)?;
    let put = store.put(&path, PutPayload::from(bytes)).await;
    put.map(drop).map_err(BucketError::store(format!("write {path}")))
}

fn check_size(path: &Path, bytes: u64) -> Result<(), BucketError> {
    if bytes <= REQUEST_BYTES_MAX {
        return Ok(());
    }
    let reason = format!("deletion request is too large ({bytes} bytes, limit {REQUEST_BYTES_MAX})");
    Err(BucketError::invalid(path, reason))
}

/// Reads one request; `None` if it does not exist.
pub(crate) async fn read_deletion(store: &dyn ObjectStore, id: Ulid) -> Result<Option<DeletionRequest>, BucketError> {
    let path = object_of(id);
    let got = match store.get(&path).await {
        Ok(got) => got,
        Err(object_store::Error::NotFound { .. }) => return Ok(None),
        Err(error) => return Err(BucketError::store(format!("read {path}"))(error)),
    };
    check_size(&path, got.meta.size)?;
    let bytes = got.bytes().await.map_err(BucketError::store(format!("read {path}")))?;
    let request: DeletionRequest =
        serde_json::from_slice(&bytes).map_err(|error| BucketError::invalid(&path, error.to_string()))?;
    if request.version != 1 || request.id != id {
        let reason = format!(
            "expected version 1 of {id}, found version {} of {}",
            request.version, request.id
        );
        return Err(BucketError::invalid(&path, reason));
    }
    Ok(Some(request))
}

/// The ids of all requests.
pub(crate) async fn list_deletion_ids(store: &dyn ObjectStore) -> Result<BTreeSet<Ulid>, BucketError> {
    let objects = store.list(Some(&Path::from(DELETIONS_DIR)));
    let ids = objects.try_filter_map(|object| std::future::ready(Ok(id_of(&object.location))));
    ids.try_collect()
        .await
        .map_err(BucketError::store("list deletion requests"))
}

/// All requests, oldest first. Fails if one is unreadable: a block written without it could mix samples from before
/// and after the request.
pub async fn list_deletions(store: &dyn ObjectStore) -> Result<Vec<Arc<DeletionRequest>>, BucketError> {
    let ids = list_deletion_ids(store).await?;
    let reads: Vec<_> = ids.into_iter().map(|id| read_deletion(store, id)).collect();
    let requests: Vec<_> = futures::stream::iter(reads)
        .buffered(READS_IN_FLIGHT)
        .try_collect()
        .await?;
    Ok(requests.into_iter().flatten().map(Arc::new).collect())
}

#[cfg(test)]
mod tests;
