//! The files of a block that hold exemplars and metric metadata. Prometheus and Thanos ignore them.
//!
//! Both are sequences of pages with a directory at the end, by which a reader skips the pages that a query cannot
//! match. docs/internals/block-format.md describes the bytes.

mod pages;
mod records;

pub(crate) use pages::{Page, PageWriter, TRAILER_BYTES, directory_range, read_directory};
pub(crate) use records::{read_exemplars, read_metadata, write_exemplars, write_metadata};

use super::BlockInfo;
use model::{
    error::Warning,
    label::Labels,
    matcher::Matcher,
    metadata::Metadata,
    quota,
    select::{ExemplarSeries, SelectError},
    time::{BLOCK_RANGE_MS, TimeRange, Timestamp},
};
use std::{collections::BTreeMap, time::Duration};

/// The name of a block's file of exemplars.
pub const EXEMPLARS_FILE: &str = "exemplars";
pub(crate) const METADATA_FILE: &str = "metadata";

/// Maximum number of metadata entries kept per metric family, as in the head.
const FAMILY_ENTRIES_MAX: usize = 4;

/// Estimated bytes of memory for an exemplar or a metadata entry plus its copy in a response, excluding its strings.
const ITEM_BYTES: usize = 192;

/// The size that `meta.json` records for a file; `None` if the block has no such file.
pub(crate) fn listed_size(meta: &BlockInfo, name: &str) -> Option<u64> {
    let mut files = meta.thanos.iter().flat_map(|thanos| &thanos.files);
    files.find(|file| file.rel_path == name).map(|file| file.size_bytes)
}

/// Returns the time range in which the exemplars of a block covering `span` may lie. It starts one block range earlier,
/// because an exemplar can be older than the sample that reports it.
pub fn exemplar_span(span: TimeRange) -> TimeRange {
    TimeRange::new(span.min.saturating_sub(BLOCK_RANGE_MS), span.max)
}

/// Returns the time range that a block must overlap in order to hold exemplars from `range`. It ends one block range
/// later, because an exemplar can be older than its block.
pub fn holding_exemplars(range: TimeRange) -> TimeRange {
    match range.is_empty() {
        true => range,
        false => TimeRange::new(range.min, range.max.saturating_add(BLOCK_RANGE_MS)),
    }
}

/// Returns the time range of a block's samples and exemplars, which a deletion must cover.
pub fn content_span(meta: &BlockInfo) -> TimeRange {
    match listed_size(meta, EXEMPLARS_FILE) {
        Some(_) => exemplar_span(meta.range()),
        None => meta.range(),
    }
}

/// Returns the part of `range` that has not expired at `now`, given the retention `period`.
pub fn unexpired(range: TimeRange, period: Option<Duration>, now: Timestamp) -> TimeRange {
    let millis = period.and_then(|period| i64::try_from(period.as_millis()).ok());
    let oldest = millis.map_or(i64::MIN, |millis| now.saturating_sub(millis));
    TimeRange::new(range.min.max(oldest), range.max)
}

/// Reads the page directory from the complete contents of a file.
pub(crate) fn pages_of(file: &[u8]) -> Result<Vec<Page>, String> {
    let trailer = &file[file.len().saturating_sub(TRAILER_BYTES)..];
    let range = directory_range(trailer, file.len() as u64)?;
    read_directory(&file[range.start as usize..], range.start)
}

/// Builds the query warning for a block file that is partly or wholly unreadable.
pub(crate) fn warning(meta: &BlockInfo, file: &str, reason: impl Into<Warning>) -> Warning {
    let ulid = meta.ulid;
    reason.into().context(format_args!(
        "the {file} file of block {ulid} cannot be read, so the result may be incomplete"
    ))
}

/// Removes the exemplars in the intervals that `deleted` returns for their series.
pub fn remove_exemplars(all: &mut Vec<ExemplarSeries>, deleted: impl Fn(&Labels) -> Vec<TimeRange>) {
    all.retain_mut(|series| {
        let deleted = deleted(&series.labels);
        (series.exemplars).retain(|exemplar| !deleted.iter().any(|range| range.contains(exemplar.at)));
        !series.exemplars.is_empty()
    });
}

/// Sorts series by labels and their exemplars by time, merging duplicate series and dropping duplicate exemplars.
pub fn merge_exemplars(mut all: Vec<ExemplarSeries>) -> Vec<ExemplarSeries> {
    all.sort_by(|a, b| a.labels.cmp(&b.labels));
    all.dedup_by(|next, kept| {
        let is_same = next.labels == kept.labels;
        if is_same {
            kept.exemplars.append(&mut next.exemplars);
        }
        is_same
    });
    for ExemplarSeries { exemplars, .. } in &mut all {
        exemplars.sort_by(|a, b| (a.at, a.value.to_bits(), &a.labels).cmp(&(b.at, b.value.to_bits(), &b.labels)));
        exemplars.dedup_by(|a, b| (a.at, a.value.to_bits(), &a.labels) == (b.at, b.value.to_bits(), &b.labels));
    }
    all
}

/// Keeps the exemplars in `range` of the series that match a selector, and charges their memory to the current read's
/// quota.
pub(crate) async fn select_exemplars(
    page: Vec<ExemplarSeries>,
    (selectors, range): (&[Vec<Matcher>], TimeRange),
    pace: &mut model::matcher::Pace,
) -> Result<Vec<ExemplarSeries>, SelectError> {
    let mut found = Vec::new();
    for mut series in page {
        series.exemplars.retain(|exemplar| range.contains(exemplar.at));
        if !series.exemplars.is_empty() && matches_any(selectors, &series.labels, pace).await? {
            series.exemplars.shrink_to_fit();
            let text: usize = series.exemplars.iter().map(|one| one.labels.text_len()).sum();
            quota::hold(ITEM_BYTES * (1 + series.exemplars.len()) + 2 * (series.labels.text_len() + text))?;
            found.push(series);
        }
    }
    Ok(found)
}

/// Whether a series matches one of the selectors. Yields to other tasks during costly regex matching, and fails if a
/// match would be too costly.
pub async fn matches_any(
    selectors: &[Vec<Matcher>],
    labels: &Labels,
    pace: &mut model::matcher::Pace,
) -> Result<bool, SelectError> {
    'selectors: for matchers in selectors {
        for matcher in matchers {
            let value = labels.get(&matcher.name).unwrap_or("");
            if pace.spend(matcher, value) {
                pace.pause().await;
            }
            matcher.check_cost(value)?;
            if !matcher.matches(value) {
                continue 'selectors;
            }
        }
        return Ok(true);
    }
    Ok(false)
}

/// The union of metadata from several sources, which are added newest first.
#[derive(Debug, Default)]
pub struct MetadataSet(BTreeMap<String, Vec<Metadata>>);

impl MetadataSet {
    /// Adds the entries of `family`, or of all families if it is `None`. The memory of new entries is charged to the
    /// current read's quota.
    pub fn add(&mut self, entries: Vec<Metadata>, family: Option<&str>) -> Result<(), SelectError> {
        for entry in entries {
            if family.is_some_and(|family| family != entry.family) {
                continue;
            }
            let known = self.0.get(&entry.family);
            if known.is_none_or(|known| known.len() < FAMILY_ENTRIES_MAX && !known.contains(&entry)) {
                quota::hold(ITEM_BYTES + 2 * entry.family.len() + entry.help.len() + entry.unit.len())?;
                self.0.entry(entry.family.clone()).or_default().push(entry);
            }
        }
        Ok(())
    }

    /// Returns the entries sorted by family, newest first within each family.
    pub fn into_entries(self) -> Vec<Metadata> {
        self.0.into_values().flatten().collect()
    }
}

#[cfg(test)]
mod tests;
