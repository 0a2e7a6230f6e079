//! Durable deletion requests: `narthex-deletions/<ULID>.json`, written once and never changed.
//!
//! A request names the blocks that were in the bucket when it was made, each by one of its `compaction.sources`. It
//! therefore covers those blocks and everything compacted or downsampled from them, without comparing clocks. It also
//! covers the [`inputs`] of those blocks if they return, and no block that is uploaded later. A covered block is
//! *pending* until its `meta.json` records the request's id under
//! `thanos.rewrites`. Readers hide the deleted samples of pending blocks.
//!
//! A writer that derives a block from others must:
//!
//! 1. list the blocks first and call [`list_deletions`] afterwards, so that it knows every request that is older than
//!    one of its inputs;
//! 2. remove each input's own [`BlockDeletions`] from that input before merging;
//! 3. keep the inputs' `compaction.sources`, and call `DeletionRequest::pass_on` and then [`record_deletions`] on the
//!    result.
//!
//! It may do so only with requests that are final; see [`state`].

mod apply;
mod corrections;
mod inputs;
mod state;
mod undo;

pub use apply::{BlockDeletions, remove_intervals};
pub(crate) use corrections::CORRECTION_TIME_MS;
pub use corrections::Corrections;
pub use state::{
    Decision, DeletionIndex, DeletionState, StoredDeletion, cancel_deletion, decide_deletion, list_deletion_states,
    read_decision,
};
pub(crate) use state::{list_deletion_parts, list_tenant_deletions};
pub(crate) use undo::undo_staging_of;
pub use undo::{UndoBlocks, clear_undo_staging, undo_staging};

use super::{BucketError, object};
use crate::block::{BlockInfo, BlockMeta, extras::content_span};
use futures::{StreamExt as _, TryStreamExt as _};
use model::{
    matcher::{MatchOp, Matcher, RegexError},
    metadata::Families,
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};
use object_store::{ObjectStore, path::Path};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use std::{
    collections::BTreeSet,
    sync::{Arc, OnceLock},
};
use ulid::Ulid;

/// The prefix of deletion requests. It is not a ULID, so Thanos ignores it.
pub const DELETIONS_DIR: &str = "narthex-deletions";

/// Size limit for writing or reading a deletion request. It has room for about 80,000 compacted blocks.
const REQUEST_BYTES_MAX: u64 = 16 << 20;

/// Maximum number of deletion requests read from the bucket concurrently.
const READS_IN_FLIGHT: usize = 16;

/// The key in the `thanos` section of `meta.json` that lists the deletion requests already applied to the block.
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
    /// How the deletion is carried out. Requests from earlier releases lack this field and are final at once; those
    /// releases ignore it when reading.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    terms: Option<Terms>,
    /// One source ID of each block that was in the time range but had no matching series.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    unaffected: BTreeSet<Ulid>,
    /// One source ID of each block that has metadata of the purged families, whatever its time range and its series.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    described: BTreeSet<Ulid>,
    /// The compiled selectors. They are compiled on first use, so that requests that are already applied use no memory
    /// for regexes.
    #[serde(skip)]
    compiled: OnceLock<Vec<Vec<Matcher>>>,
}

/// How a deletion is carried out, in heads as well as in the bucket.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct Terms {
    cancellable_until: Option<Timestamp>,
    purge: bool,
    /// The [`Families`] whose metadata a purge erases.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    families: BTreeSet<u64>,
    /// The time range that the user asked to delete. The request's own range can be shorter, because it is narrowed to
    /// the blocks that the request applies to.
    requested: Option<(Timestamp, Timestamp)>,
    /// The ring members that must apply the deletion.
    members: BTreeSet<String>,
    /// The newest sample time known to have been written before the deletion.
    written_until: Option<Timestamp>,
    /// The ID of the original deletion, if this request extends that deletion to more blocks. Both share one state.
    part_of: Option<Ulid>,
}

/// The blocks that a request applies to, grouped by the names of the external labels that queries see.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct BlockGroup {
    /// The external labels that the selectors see.
    visible_labels: BTreeSet<String>,
    /// One ID from `compaction.sources` of each block in this group.
    sources: BTreeSet<Ulid>,
    /// Summaries of the blocks that the covered blocks were compacted from. Earlier releases ignore this field.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    inputs: Vec<inputs::Inputs>,
}

impl DeletionRequest {
    /// Creates a request that applies to no block yet. The timestamp of `id` is its creation time.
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
            terms: None,
            unaffected: BTreeSet::new(),
            described: BTreeSet::new(),
            compiled: OnceLock::new(),
        }
    }

    /// Allows a cancellation until `until`. Without this, a request is final at once.
    pub fn with_cancellation_until(mut self, until: Timestamp) -> Self {
        self.terms_mut().cancellable_until = Some(until);
        self
    }

    /// Makes the request a purge: it cannot be cancelled, and the samples are erased without delay.
    pub fn with_purge(mut self) -> Self {
        let terms = self.terms_mut();
        (terms.purge, terms.cancellable_until) = (true, None);
        self
    }

    /// Makes a purge erase the metadata of `families` too.
    pub fn with_families(mut self, families: Families) -> Self {
        self.terms_mut().families = families.0;
        self
    }

    /// The metric families whose metadata the request erases.
    pub fn families(&self) -> Families {
        Families(self.terms.iter().flat_map(|terms| &terms.families).copied().collect())
    }

    /// Notes that the block has metadata of the request's families.
    pub(crate) fn note_described(&mut self, meta: &BlockInfo) {
        self.described.insert(first_source(meta));
    }

    /// Whether the request removes neither samples nor metadata from any block.
    pub(crate) fn is_idle(&self) -> bool {
        !self.has_blocks() && self.described.is_empty()
    }

    /// Names the ring members that must apply the deletion, and the newest sample time known to be written so far.
    pub fn with_members(mut self, members: BTreeSet<String>, written_until: Timestamp) -> Self {
        let terms = self.terms_mut();
        (terms.members, terms.written_until) = (members, Some(written_until));
        self
    }

    fn terms_mut(&mut self) -> &mut Terms {
        let requested = Some((self.min_time, self.max_time));
        self.terms.get_or_insert_with(|| Terms {
            requested,
            ..Terms::default()
        })
    }

    /// Returns a copy of this request that applies to no block and has the time range that the user originally asked
    /// for.
    pub fn without_blocks(&self) -> Self {
        let TimeRange { min, max } = self.requested_range();
        Self {
            min_time: min,
            max_time: max,
            blocks: Vec::new(),
            unaffected: BTreeSet::new(),
            described: BTreeSet::new(),
            tenant: self.tenant.clone(),
            selectors: self.selectors.clone(),
            terms: self.terms.clone(),
            compiled: OnceLock::new(),
            ..*self
        }
    }

    /// Returns the original deletion request that this one extends (or a copy of this one, if it is the original), with
    /// an empty block list.
    pub fn whole(&self) -> Self {
        let mut whole = self.without_blocks();
        whole.id = self.deletion_id();
        whole.terms.iter_mut().for_each(|terms| terms.part_of = None);
        whole
    }

    /// Creates a request with the ID `id` and no blocks yet, which extends this deletion to further blocks.
    pub(crate) fn part(&self, id: Ulid) -> Self {
        let mut part = self.without_blocks();
        part.terms_mut().part_of = Some(self.deletion_id());
        Self { id, ..part }
    }

    pub(crate) fn narrow(&mut self, range: TimeRange) {
        (self.min_time, self.max_time) = (range.min, range.max);
    }

    /// Notes that the block has no series that the selectors match.
    pub(crate) fn note_unaffected(&mut self, meta: &BlockInfo) {
        self.unaffected.insert(first_source(meta));
    }

    /// The ID of the deletion that this request belongs to: the request's own ID, unless it extends an earlier deletion
    /// to more blocks.
    pub fn deletion_id(&self) -> Ulid {
        self.terms.as_ref().and_then(|terms| terms.part_of).unwrap_or(self.id)
    }

    /// When the deletion was requested.
    pub fn created(&self) -> Timestamp {
        self.id.timestamp_ms() as Timestamp
    }

    /// The deadline for cancelling the deletion. A compactor with a shorter delete delay may make it final earlier.
    pub fn cancellable_until(&self) -> Option<Timestamp> {
        self.terms.as_ref()?.cancellable_until
    }

    /// Whether the samples are to be erased without any delay.
    pub fn is_purge(&self) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.purge)
    }

    /// Whether the request has terms such as a cancellation deadline or ring members. Requests from earlier releases,
    /// and those that a cancellation stores, have none.
    pub fn has_terms(&self) -> bool {
        self.terms.is_some()
    }

    /// Whether the deletion lists ring members that must apply it.
    pub fn has_members(&self) -> bool {
        self.members().next().is_some()
    }

    /// The ring members that must apply the deletion.
    pub fn members(&self) -> impl Iterator<Item = &str> {
        self.terms.iter().flat_map(|terms| &terms.members).map(String::as_str)
    }

    /// Whether the ring member with this name must apply the deletion.
    pub fn names_member(&self, name: &str) -> bool {
        self.terms.as_ref().is_some_and(|terms| terms.members.contains(name))
    }

    /// The time range as requested.
    pub fn requested_range(&self) -> TimeRange {
        let requested = self.terms.as_ref().and_then(|terms| terms.requested);
        requested.map_or(self.range(), |(min, max)| TimeRange::new(min, max))
    }

    /// Returns the requested range, with its end capped at the newest sample timestamp that had been written when the
    /// deletion was requested.
    pub fn written_range(&self) -> TimeRange {
        let (requested, terms) = (self.requested_range(), self.terms.as_ref());
        let until = terms.and_then(|terms| terms.written_until).unwrap_or(self.created());
        let until = if self.has_blocks() {
            until.max(self.max_time)
        } else {
            until
        };
        TimeRange::new(requested.min, requested.max.min(until))
    }

    /// Returns [`Self::written_range`] with an unbounded start clamped, so that the start can be displayed as a date.
    pub(crate) fn shown_range(&self) -> TimeRange {
        let written = self.written_range();
        let earliest = if self.has_blocks() { self.min_time.min(0) } else { 0 };
        let min = written.min.max(earliest.min(written.max));
        TimeRange::new(min, written.max.max(min))
    }

    /// Whether the request applies to any block.
    pub fn has_blocks(&self) -> bool {
        !self.blocks.is_empty()
    }

    /// Returns one ID from `compaction.sources` of each block that the request applies to.
    pub(crate) fn covered_sources(&self) -> impl Iterator<Item = &Ulid> {
        self.blocks.iter().flat_map(|group| &group.sources)
    }

    /// Returns the sources from `first` to `last` that the request lists, for both affected and unaffected blocks.
    pub(super) fn named_between(&self, first: Ulid, last: Ulid) -> impl Iterator<Item = &Ulid> {
        let sets = self.blocks.iter().map(|group| &group.sources);
        sets.chain([&self.unaffected, &self.described])
            .flat_map(move |sources| sources.range(first..=last))
    }

    /// Whether the request applies to the block, regardless of whether it has been applied yet.
    pub fn covers(&self, meta: &BlockInfo) -> bool {
        self.group_of(meta).is_some()
    }

    /// Whether the request applies to the block by listing one of its sources. Earlier releases use only this test.
    pub(crate) fn names(&self, meta: &BlockInfo) -> bool {
        self.overlaps(meta) && self.named_group(meta).is_some()
    }

    /// Whether the block, or a block that it was derived from, was in the bucket when the request was made.
    pub(crate) fn knows(&self, meta: &BlockInfo) -> bool {
        self.covers(meta) || lineage(meta).any(|source| self.unaffected.contains(source))
    }

    /// Extends the request to a block. `visible_labels` names the external labels that queries see on its series.
    pub fn cover(&mut self, meta: &BlockInfo, visible_labels: BTreeSet<String>) {
        let known = self
            .blocks
            .iter()
            .position(|group| group.visible_labels == visible_labels);
        let position = known.unwrap_or(self.blocks.len());
        self.blocks.extend(known.is_none().then(|| BlockGroup {
            visible_labels,
            sources: BTreeSet::new(),
            inputs: Vec::new(),
        }));
        let group = &mut self.blocks[position];
        group.sources.insert(first_source(meta));
        // A request without terms is meant only for the blocks that it names.
        let inputs = inputs::Inputs::of(meta, group).filter(|_| self.terms.is_some());
        let inputs = inputs.filter(|inputs| !group.inputs.contains(inputs));
        group.inputs.extend(inputs);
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

    /// Whether the block may still hold samples or metadata that this request deletes.
    pub fn is_pending_for(&self, meta: &BlockInfo) -> bool {
        let is_described = || !self.described.is_empty() && lineage(meta).any(|source| self.described.contains(source));
        (self.covers(meta) || is_described()) && !applied_ids(meta).any(|id| id == self.id)
    }

    fn group_of(&self, meta: &BlockInfo) -> Option<&BlockGroup> {
        let find = || {
            self.named_group(meta)
                .or_else(|| self.blocks.get(self.group_of_input(meta)?))
        };
        self.overlaps(meta).then(find)?
    }

    fn overlaps(&self, meta: &BlockInfo) -> bool {
        // Check for an empty range too, because stored requests from earlier releases may end before they start.
        !self.range().is_empty() && content_span(meta).overlaps(self.range())
    }

    fn named_group(&self, meta: &BlockInfo) -> Option<&BlockGroup> {
        let names = |group: &&BlockGroup| lineage(meta).any(|source| group.sources.contains(source));
        self.blocks.iter().find(names)
    }

    /// The compiled selectors.
    pub fn matchers(&self) -> Result<&[Vec<Matcher>], RegexError> {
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

fn first_source(meta: &BlockInfo) -> Ulid {
    meta.compaction.sources.first().copied().unwrap_or(meta.ulid)
}

fn lineage(meta: &BlockInfo) -> impl Iterator<Item = &Ulid> {
    meta.compaction.sources.iter().chain([&meta.ulid])
}

/// The entries of `thanos.rewrites`.
fn rewrites(meta: &BlockInfo) -> impl Iterator<Item = &Value> {
    let rewrites = meta.thanos.as_ref().and_then(|thanos| thanos.unknown.get(REWRITES));
    rewrites.and_then(Value::as_array).into_iter().flatten()
}

/// The requests that have been applied to a block.
pub(crate) fn applied_ids(meta: &BlockInfo) -> impl Iterator<Item = Ulid> {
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

/// Records in `result` that `requests` have been applied to it. Its sources, time range and Thanos section must be set.
/// Only IDs are recorded, because selectors can contain the label values that are being deleted.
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

/// Stores a request. Repeating the call is harmless.
pub async fn write_deletion(store: &dyn ObjectStore, request: &DeletionRequest) -> Result<(), BucketError> {
    let path = object_of(request.id);
    object::write(store, &path, object::to_json(&path, request, REQUEST_BYTES_MAX)?).await
}

/// Reads a JSON object; `None` if it does not exist.
async fn read_object<T: DeserializeOwned>(store: &dyn ObjectStore, path: &Path) -> Result<Option<T>, BucketError> {
    object::read_json(store, path, REQUEST_BYTES_MAX).await
}

/// Reads one request; `None` if it does not exist, as after its cancellation.
pub async fn read_deletion(store: &dyn ObjectStore, id: Ulid) -> Result<Option<DeletionRequest>, BucketError> {
    read_request(store, &object_of(id), id).await
}

async fn read_request(store: &dyn ObjectStore, path: &Path, id: Ulid) -> Result<Option<DeletionRequest>, BucketError> {
    let Some(request) = read_object::<DeletionRequest>(store, path).await? else {
        return Ok(None);
    };
    if request.version != 1 || request.id != id {
        let reason = format!(
            "expected version 1 of {id}, found version {} of {}",
            request.version, request.id
        );
        return Err(BucketError::invalid(path, reason));
    }
    Ok(Some(request))
}

/// The ids of all requests that are not cancelled.
pub(crate) async fn list_deletion_ids(store: &dyn ObjectStore) -> Result<BTreeSet<Ulid>, BucketError> {
    Ok(DeletionIndex::list(store).await?.active().collect())
}

/// All requests that are not cancelled, oldest first. Fails if one is unreadable: a block written without it could mix
/// samples from before and after the request.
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
