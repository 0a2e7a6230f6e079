//! The state that a source keeps between the requests of a push-down: a summary of each series, and for each head or
//! block a `SeriesListing` from which the series can be loaded. The series of any other source are held in memory, one
//! range of labels at a time.

use super::{loaded::Loaded, ordered::Ordered, packed::Entry};
use crate::{
    groups::{Groups, SERIES_BYTES, bytes_of},
    guards::ClaimAccount,
    replica_labels::in_use,
};
use model::{
    cpu::prefetch::prefetch,
    env::Clock,
    error::Warning,
    identity::Identity,
    label::Labels,
    sample::SampleBuffer,
    select::{
        Account, Contents, IdentifiedSet, Listing, Origin, Select, SelectError, SelectRequest, Series, SeriesListing,
        Summary,
    },
    time::TimeRange,
};
use promql::engine::{Claim, Pool};
use proto::thanos::session::{HashSpans, Page, Span, malformed};
use std::{
    collections::{BTreeMap, VecDeque},
    mem::take,
    sync::Arc,
};
use storage::{chunk::digest, merge::select_identified};
use tokio::task::yield_now;
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// The most series summaries per page. A page may exceed it, so that the HA replicas of its last series stay together.
const PAGE_ENTRIES: usize = 1 << 15;

/// Maximum number of series parts for which capacity is reserved up front.
const ROOM_PARTS_MAX: usize = 1 << 17;

/// The number of series parts (portions of a series in one head or block) to process before yielding to other tasks.
const LOAD_PARTS: usize = 1024;

/// The number of series whose samples are hashed before yielding to other tasks.
const HASHED_SERIES: usize = 64;

/// How many series parts ahead to prefetch into the CPU cache while building a page of series summaries.
const PREFETCH_AHEAD: usize = 16;

/// The memory of one series part (the portion of a series in one head or block), including its entry in that head's or
/// block's inventory.
const PART_BYTES: usize = size_of::<Part>() + 24;

/// The memory charged for each open scan (a source's side of a push-down), whatever its size. This lets the memory
/// quota bound the number of idle sessions.
const SCAN_BYTES: usize = 32 << 10;

/// The portion of a series that is in one head or block.
struct Part {
    /// The sort key: the upper and lower halves of [`Entry::group`], then [`Entry::member`].
    key: [u64; 3],
    /// The digest of this part's samples, and its size including the labels.
    contents: Contents,
}

/// The series that one source has selected for a push-down. Their parts (one per head or block) are numbered
/// consecutively across all heads and blocks.
pub(in crate::fanout) struct HeldScan {
    /// The inventory of each head or block, from which its series parts are loaded, paired with the exclusive end of
    /// its range of part numbers.
    inventories: Vec<(Box<dyn SeriesListing>, u32)>,
    parts: Vec<Part>,
    /// The indices into `parts`, sorted by each part's key and then by index.
    order: Vec<u32>,
    /// For each series in the list sent to the querier, the index in `order` of its first part. A final element marks
    /// the end of the last series.
    starts: Vec<u32>,
    blocks: Vec<String>,
    warnings: Vec<Warning>,
    account: Arc<dyn Account>,
    /// The bytes charged to `account` for the series that were loaded last.
    loaded_bytes: usize,
    listing: Listing,
    /// The reader of the remaining ranges of labels, if the source cannot load series on demand.
    ordered: Option<Ordered>,
    /// The bytes charged to `account` for the current range.
    range_bytes: usize,
    /// The series whose samples were hashed, by position, and the bytes charged for them. They are kept so that a fetch
    /// returns exactly the samples that were compared.
    hashed: BTreeMap<u32, Series>,
    hashed_bytes: usize,
    /// Whether each series can be loaded more than once.
    is_reloadable: bool,
}

impl HeldScan {
    /// Selects the series and charges them to `pool`. If this fails, the querier can still fall back to a sorted merge.
    pub(in crate::fanout) async fn open(
        source: Arc<dyn Select>,
        mut request: SelectRequest,
        (key, replica_labels): (u64, &[String]),
        (pool, clock): (Arc<Pool>, Arc<dyn Clock>),
    ) -> Result<Self, SelectError> {
        let account: Arc<dyn Account> = Arc::new(ClaimAccount::new(Claim::new(vec![pool])));
        account.hold(SCAN_BYTES)?;
        request.account = Some(account.clone());
        let mut scan = Self {
            inventories: Vec::new(),
            parts: Vec::new(),
            order: Vec::new(),
            starts: vec![0],
            blocks: Vec::new(),
            warnings: Vec::new(),
            account,
            loaded_bytes: 0,
            listing: Listing {
                key,
                replica_labels: replica_labels.into(),
                shown: request.hints.labels.clone(),
            },
            ordered: None,
            range_bytes: 0,
            hashed: BTreeMap::new(),
            hashed_bytes: 0,
            is_reloadable: false,
        };
        if request.origin() == Some(Origin::Local) {
            scan.list_local(select_identified(&*source, &request, key).await?)
                .await?;
            return Ok(scan);
        }
        request.hints.labels = None;
        let names = in_use(&*source, &request, &scan.listing.replica_labels).await;
        let mut ordered = Ordered::new(Groups::open(source, request, &names).await?, clock);
        ordered.read(&*scan.account).await?;
        (scan.blocks, scan.warnings) = (ordered.groups.blocks(), ordered.groups.warnings());
        if ordered.frontier().is_none() {
            scan.list_range(ordered.take(None)).await?;
        } else {
            scan.ordered = Some(ordered);
        }
        Ok(scan)
    }

    async fn list_local(&mut self, mut set: Box<dyn IdentifiedSet>) -> Result<(), SelectError> {
        // Unused capacity is never touched, so it takes no physical memory.
        self.parts.reserve(set.series_max().min(ROOM_PARTS_MAX));
        for inventory in set.inventories(&self.listing) {
            self.list(inventory).await?;
        }
        let mut held = HeldSeries::default();
        while let Some(batch) = set.next().await.transpose()? {
            self.account
                .hold(batch.iter().map(|(_, series)| bytes_of(series)).sum())?;
            (batch.into_iter()).try_for_each(|(identity, series)| held.add(identity, series, &self.listing))?;
        }
        self.is_reloadable = held.series.is_empty();
        self.list(Box::new(held)).await?;
        (self.blocks, self.warnings) = (set.blocks(), set.warnings());
        self.sort();
        Ok(())
    }

    /// Replaces the listed series with those of the next range.
    async fn list_range(&mut self, series: Vec<Series>) -> Result<(), SelectError> {
        (self.inventories, self.starts, self.hashed) = (Vec::new(), vec![0], BTreeMap::new());
        self.account
            .release(self.range_bytes + take(&mut self.parts).len() * PART_BYTES);
        self.range_bytes = series.iter().map(bytes_of).sum();
        let mut held = HeldSeries::default();
        for (count, series) in (1..).zip(series) {
            held.add(Identity::of(&series.labels, self.listing.key), series, &self.listing)?;
            if count % LOAD_PARTS == 0 {
                yield_now().await;
            }
        }
        self.list(Box::new(held)).await?;
        self.sort();
        Ok(())
    }

    /// Returns `None` unless the scan is listed by [`Self::next_range`]. The inner value is the key of the last group
    /// read, or `None` if no groups are left.
    pub(in crate::fanout) fn frontier(&self) -> Option<Option<&Labels>> {
        self.ordered.as_ref().map(Ordered::frontier)
    }

    /// Releases the listed series, lists the groups up to the key `limit`, and reads ahead for the next range.
    pub(in crate::fanout) async fn next_range(&mut self, limit: Option<&Labels>) -> Result<Page, SelectError> {
        let mut ordered = self.ordered.take().ok_or_else(malformed)?;
        self.list_range(ordered.take(limit)).await?;
        ordered.read(&*self.account).await?;
        if ordered.is_exhausted() {
            self.warnings = ordered.groups.warnings();
        }
        self.ordered = Some(ordered);
        Ok(self.page())
    }

    async fn list(&mut self, mut inventory: Box<dyn SeriesListing>) -> Result<(), SelectError> {
        let mut batch = Vec::new();
        loop {
            let goes_on = inventory.list(&mut batch)?;
            self.account.hold(batch.len() * PART_BYTES)?;
            self.parts
                .extend(batch.drain(..).map(|Summary { labels, mut contents }| {
                    let group = labels.identity.without(labels.replica).to_bits();
                    let label_bytes = u32::try_from(labels.shown_bytes).unwrap_or(u32::MAX);
                    contents.bytes = contents.bytes.saturating_add(label_bytes);
                    let key = [(group >> 64) as u64, group as u64, labels.replica.low];
                    Part { key, contents }
                }));
            if !goes_on {
                break;
            }
            yield_now().await;
        }
        let end = u32::try_from(self.parts.len()).map_err(|_| malformed())?;
        self.inventories.push((inventory, end));
        Ok(())
    }

    /// Fills `order`. It sorts 64-bit words of key prefix and part number, which is several times faster than sorting
    /// parts.
    fn sort(&mut self) {
        let word = |(number, part): (u64, &Part)| part.key[0] >> 32 << 32 | number;
        let mut words: Vec<u64> = (0..).zip(&self.parts).map(word).collect();
        words.sort_unstable();
        for tied in words.chunk_by_mut(|a, b| a >> 32 == b >> 32) {
            tied.sort_by_key(|word| self.parts[*word as u32 as usize].key);
        }
        self.order = words.iter().map(|word| *word as u32).collect();
    }

    /// Returns the next page of series summaries for the querier.
    pub(in crate::fanout) fn page(&mut self) -> Page {
        let mut start = self.starts.last().map_or(0, |start| *start as usize);
        let (rest, part) = (&self.order[start..], |number: &u32| &self.parts[*number as usize]);
        let mut entries = Vec::with_capacity(rest.len().min(PAGE_ENTRIES) * Entry::BYTES);
        let mut last_group = None;
        for numbers in rest.chunk_by(|a, b| part(a).key == part(b).key) {
            // Prefetch, because `parts` is in the source's order and is accessed randomly here.
            for number in self.order.iter().skip(start + PREFETCH_AHEAD).take(numbers.len()) {
                prefetch(&part(number).key);
                prefetch(&part(number).contents.bytes);
            }
            let [high, low, member] = part(&numbers[0]).key;
            let group = u128::from(high) << 64 | u128::from(low);
            let is_full = entries.len() >= PAGE_ENTRIES * Entry::BYTES && self.ordered.is_none();
            if last_group.replace(group) != Some(group) && is_full {
                break;
            }
            let mut contents = Contents::default();
            numbers.iter().for_each(|number| contents.add(part(number).contents));
            let entry = Entry {
                group,
                member,
                digest: contents.digest,
                bytes: contents.bytes.min(i32::MAX.cast_unsigned()),
                is_plain: !contents.has_other_than_floats,
            };
            entry.write(&mut entries);
            start += numbers.len();
            self.starts.push(start as u32);
        }
        let is_last = start == self.order.len() && self.ordered.as_ref().is_none_or(Ordered::is_exhausted);
        Page::new(
            entries.into(),
            is_last,
            take(&mut self.blocks),
            take(&mut self.warnings),
        )
    }

    /// Returns the positions of the listed series, if the scan is small and loading it does not prevent a later fetch.
    pub(super) fn positions_within(&self, bytes_max: u32) -> Option<Vec<u32>> {
        let mut sizes = self.parts.iter().map(|part| part.contents.bytes);
        sizes.try_fold(bytes_max.checked_sub(1)?, u32::checked_sub)?;
        (self.is_reloadable && !self.parts.is_empty()).then(|| (0..self.starts.len() as u32 - 1).collect())
    }

    /// Returns the numbers of the parts that make up the series at `position` in the list sent to the querier.
    fn numbers(&self, position: u32) -> Result<&[u32], SelectError> {
        let [start, end] = *(self.starts.get(position as usize..))
            .and_then(<[u32]>::first_chunk)
            .ok_or_else(malformed)?;
        Ok(&self.order[start as usize..end as usize])
    }

    /// Splits `positions` into runs that each belong to one group of HA replicas, and returns their lengths.
    /// [`Self::load`] must have accepted `positions`.
    pub(super) fn group_sizes(&self, positions: &[u32]) -> impl Iterator<Item = usize> {
        let first = |position: &u32| self.order[self.starts[*position as usize] as usize];
        let group = move |position: &u32| &self.parts[first(position) as usize].key[..2];
        positions.chunk_by(move |a, b| group(a) == group(b)).map(<[u32]>::len)
    }

    /// Hashes the samples in each span of `request`.
    pub(in crate::fanout) async fn hash_spans(&mut self, mut request: HashSpans) -> Result<HashSpans, SelectError> {
        self.hashed = self.hashed.split_off(&request.first_needed);
        if self.hashed.is_empty() {
            self.account.release(take(&mut self.hashed_bytes));
        }
        let mut positions = Vec::from_iter(request.spans.iter().map(|span| span.position));
        positions.sort_unstable();
        positions.dedup();
        let series = self.load(&positions).await?.into_requested();
        self.hashed.extend(positions.into_iter().zip(series));
        self.hashed_bytes += take(&mut self.loaded_bytes);
        let (mut samples, mut words) = (SampleBuffer::default(), Vec::new());
        for spans in request.spans.chunks_mut(HASHED_SERIES) {
            for span in spans {
                samples.clear();
                words.clear();
                let series = self.hashed.get(&span.position).ok_or_else(malformed)?;
                series.samples.read(span.range(), &mut samples)?;
                for (index, (at, value)) in samples.timestamps.iter().zip(&samples.values).enumerate() {
                    let start = samples.starts.get(index).unwrap_or(&0);
                    words.extend([at.to_le_bytes(), value.to_le_bytes(), start.to_le_bytes()]);
                }
                if let Some((first, last)) = samples.timestamps.first().zip(samples.timestamps.last()) {
                    *span = Span::new(span.position, TimeRange::new(*first, *last));
                }
                span.digest =
                    (samples.histograms.is_empty()).then(|| xxh3_64_with_seed(words.as_flattened(), self.listing.key));
            }
            yield_now().await;
        }
        Ok(request)
    }

    /// Loads the series at `positions` in the list that was sent to the querier. Their memory stays charged until the
    /// next load.
    pub(in crate::fanout) async fn load(&mut self, positions: &[u32]) -> Result<Loaded, SelectError> {
        if positions.len() >= self.starts.len() {
            return Err(malformed());
        }
        // Each element packs a part's number (upper 32 bits) and the index of its series in `positions` (lower 32
        // bits).
        let mut wanted: Vec<u64> = Vec::with_capacity(positions.len());
        for (index, position) in (0..).zip(positions) {
            let numbers = self.numbers(*position)?;
            wanted.extend(numbers.iter().map(|number| u64::from(*number) << 32 | index));
        }
        wanted.sort_unstable();
        if !wanted.is_sorted_by(|a, b| a >> 32 < b >> 32) {
            return Err(malformed());
        }
        let contents = |word: &u64| self.parts[(word >> 32) as usize].contents;
        let mut loaded = Loaded {
            series: Vec::with_capacity(positions.len()),
            indices: vec![u32::MAX; positions.len()],
            bytes: wanted.iter().map(|word| contents(word).bytes as usize).sum(),
            has_other_than_floats: wanted.iter().any(|word| contents(word).has_other_than_floats),
        };
        self.account.release(take(&mut self.loaded_bytes));
        // The series of the current range stay charged until the next range, so do not charge them twice.
        let bytes = (loaded.bytes + wanted.len() * SERIES_BYTES).saturating_sub(self.range_bytes);
        self.account.hold(bytes)?;
        self.loaded_bytes = bytes;
        if !self.hashed.is_empty() {
            for (position, index) in positions.iter().zip(&mut loaded.indices) {
                if let Some(series) = self.hashed.remove(position) {
                    *index = loaded.series.len() as u32;
                    loaded.series.push(series);
                }
            }
            wanted.retain(|word| loaded.indices[*word as u32 as usize] == u32::MAX);
        }
        let (mut rest, mut first, mut batch) = (&wanted[..], 0, Vec::new());
        let mut later = Vec::new();
        for (inventory, end) in &mut self.inventories {
            let own;
            (own, rest) = rest.split_at(rest.partition_point(|word| word >> 32 < u64::from(*end)));
            for words in own.chunks(LOAD_PARTS) {
                let numbers: Vec<u32> = words.iter().map(|word| (word >> 32) as u32 - first).collect();
                inventory.load(&numbers, &mut batch)?;
                if batch.len() != words.len() {
                    return Err(malformed());
                }
                for (word, series) in words.iter().zip(batch.drain(..)) {
                    match &mut loaded.indices[*word as u32 as usize] {
                        index @ &mut u32::MAX => {
                            *index = loaded.series.len() as u32;
                            loaded.series.push(series);
                        }
                        index => later.push((*index, series.samples)),
                    }
                }
                if words.len() == LOAD_PARTS {
                    yield_now().await;
                }
            }
            first = *end;
        }
        loaded.add_parts(later);
        Ok(loaded)
    }
}

/// Series that are held in memory, because their source cannot load them on demand.
#[derive(Default)]
struct HeldSeries {
    summaries: VecDeque<Summary>,
    /// The series by part number. An entry becomes `None` once it has been loaded.
    series: Vec<Option<Series>>,
}

impl HeldSeries {
    fn add(&mut self, identity: Identity, mut series: Series, listing: &Listing) -> Result<(), SelectError> {
        if let Some(shown) = &listing.shown {
            let is_shown = |name: &str| shown.iter().any(|label| label == name);
            let wanted = || series.labels.iter().filter(|(name, _)| is_shown(name));
            // Consecutive series mostly have the same requested labels.
            series.labels = match self.series.last() {
                Some(Some(last)) if wanted().eq(last.labels.iter()) => last.labels.clone(),
                _ => series.labels.filtered(is_shown),
            };
        }
        self.summaries.push_back(Summary {
            labels: listing.describe(&series.labels, identity),
            contents: digest::of_samples(&*series.samples, listing.key)?,
        });
        self.series.push(Some(series));
        Ok(())
    }
}

impl SeriesListing for HeldSeries {
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError> {
        out.extend(self.summaries.drain(..self.summaries.len().min(LOAD_PARTS)));
        if self.summaries.is_empty() {
            self.summaries.shrink_to_fit();
        }
        Ok(!self.summaries.is_empty())
    }

    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError> {
        for number in numbers {
            out.push(self.series[*number as usize].take().ok_or_else(malformed)?);
        }
        Ok(())
    }
}
