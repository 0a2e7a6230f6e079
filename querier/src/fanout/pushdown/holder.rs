//! The querier's handle to one source's side of a push-down (a scan), which runs in this process or in another.

use super::worker::{
    HeldScan,
    packed::{Entry, accepting_short_entries, read_limit, read_page, read_series, write_limit},
};
use crate::fanout::{observed::Probe, obstacles};
use bytes::{Buf as _, Bytes};
use model::{
    error::Warning,
    label::Labels,
    quota::Hold,
    select::{Estimates, SelectError, Series, Session},
};
use proto::thanos::session::{
    Command, Fetch, Fetched, HashSpans, JoinSides, Page, Prefetch, Span, Supplement, decode, encode, malformed,
};
use std::{collections::VecDeque, sync::Arc};

/// The next page of series summaries is requested when fewer than this many remain, so that the querier always has a
/// large batch to merge.
const REFILL_ENTRIES: usize = 1 << 12;

/// The sides of joins are sent to a source if they are smaller than this, or smaller than the series that the source
/// would otherwise send.
const SMALL_SIDES_BYTES: usize = 8 << 10;

/// The maximum size of a scan whose data is sent together with its summaries. For a larger scan, a second request costs
/// comparatively little, and a concurrent write would more often invalidate the prefetched partial result.
const PREFETCH_BYTES: u32 = 256 << 10;

/// Extends the request that opens a scan, so that no fetch has to follow if all its series are needed.
pub(super) fn with_prefetch(open: Bytes, sides: &[u8]) -> Bytes {
    if sides.len() >= SMALL_SIDES_BYTES {
        return open;
    }
    let (mut prefetch, mut appended) = (Prefetch::default(), JoinSides::default());
    (prefetch.bytes_max, appended.encoded) = (PREFETCH_BYTES, Bytes::copy_from_slice(sides));
    [open, encode(&prefetch), encode(&appended)].concat().into()
}

/// Decodes a page from another process, and counts its bytes.
pub(super) fn received_page(response: Bytes, probe: &Probe) -> Result<Page, SelectError> {
    let (page, bytes) = read_page(response)?;
    probe.update(|cost| cost.bytes += bytes as u64);
    Ok(page)
}

/// A copy of a series.
#[derive(Clone, Copy)]
pub(super) struct SeriesCopy {
    pub(super) entry: Entry,
    pub(super) holder: usize,
    pub(super) position: u32,
}

impl SeriesCopy {
    /// Finds the same series among one source's copies of its group, which are sorted by `member`.
    pub(super) fn among<'a>(&self, own: &'a [Self]) -> Option<&'a Self> {
        own.get(
            own.binary_search_by_key(&self.entry.member, |own| own.entry.member)
                .ok()?,
        )
    }
}

/// How a source lists its series.
pub(super) enum Order {
    /// All series in hash order. If another source of the read uses `Labels`, these series are looked up by hash
    /// instead, and the field marks those that have been found.
    Hashes(Vec<bool>),
    /// One range of labels after the other, each in hash order. The field is the key of the last group read, or `None`
    /// if no groups are left.
    Labels(Option<Labels>),
}

/// Where a scan runs.
pub(super) enum Scan {
    Local(Box<HeldScan>),
    /// A session with another process, and that process's name for error messages.
    Remote(Box<dyn Session>, Arc<str>),
}

/// One source's side of a push-down, with the series summaries that it has sent so far.
pub(super) struct Holder {
    scan: Scan,
    probe: Probe,
    /// Whether this source reads from the bucket, rather than from a receiver's local data.
    pub(super) is_bucket: bool,
    pub(super) is_other_process: bool,
    /// Whether the source would merge shards of the Prometheus Operator that this read keeps apart.
    pub(super) merges_shards: bool,
    pub(super) order: Order,
    /// The warnings of the pages received so far, for the caller to take.
    pub(super) warnings: Vec<Warning>,
    /// The memory charge for the summaries, if all of them are held for lookups.
    hold: Hold,
    /// The source may drop the series that it has hashed below this position. It is `u32::MAX` until a window's first
    /// hash request and 0 afterwards, so the source keeps only the series of the current window.
    first_needed: u32,
    /// The encoded series summaries that the source has sent and the querier has not consumed yet. No element is empty.
    listed: VecDeque<Bytes>,
    is_listed: bool,
    /// The position of the first entry of `listed` in the source's whole list of series.
    position: u32,
    /// The series that the next fetch requests.
    pub(super) wanted: Fetch,
    /// The size of all series that the source was asked to aggregate.
    pub(super) offered_bytes: usize,
    has_sides: bool,
    /// All series of the scan or their partial result, if they came with the summaries, and their memory charge.
    pub(super) prefetched: Option<(Fetched, Hold)>,
}

/// The response to one fetch of a push-down: the series that the source sent, and its partial result for those that it
/// aggregated.
pub(super) struct Delivery {
    pub(super) series: std::vec::IntoIter<Series>,
    pub(super) partial: Option<Bytes>,
}

impl Holder {
    pub(super) fn new(scan: Scan, is_bucket: bool, probe: Probe) -> Self {
        Self {
            scan,
            probe,
            is_bucket,
            order: Order::Hashes(Vec::new()),
            warnings: Vec::new(),
            hold: Hold::current(),
            is_other_process: false,
            first_needed: u32::MAX,
            listed: VecDeque::new(),
            is_listed: false,
            position: 0,
            wanted: Fetch::default(),
            offered_bytes: 0,
            has_sides: false,
            prefetched: None,
            merges_shards: false,
        }
    }

    /// Adds the next page of summaries. `frontier` is `Some` if the page lists a range of labels; see
    /// [`Order::Labels`].
    pub(super) fn add(&mut self, mut page: Page, frontier: Option<Option<Labels>>) -> Result<(), SelectError> {
        let is_stuck = page.entries.is_empty() && !page.is_last && frontier.is_none();
        if !page.entries.len().is_multiple_of(Entry::BYTES) || is_stuck {
            return Err(malformed());
        }
        if let Some(frontier) = frontier {
            (self.order, self.position) = (Order::Labels(frontier), 0);
        }
        self.warnings
            .extend(page.take_warnings().into_iter().map(|warning| match &self.scan {
                Scan::Remote(_, name) => warning.context(name),
                Scan::Local(_) => warning,
            }));
        self.is_listed = page.is_last;
        self.listed
            .extend(Some(page.entries).filter(|entries| !entries.is_empty()));
        Ok(())
    }

    /// Requests the next page of series summaries from the source if few are left.
    pub(super) async fn refill(&mut self) -> Result<(), SelectError> {
        if self.is_listed || self.listed.iter().map(Bytes::len).sum::<usize>() >= REFILL_ENTRIES * Entry::BYTES {
            return Ok(());
        }
        self.next_page().await
    }

    /// Whether the scan runs in another process.
    pub(super) fn is_remote(&self) -> bool {
        matches!(self.scan, Scan::Remote(..))
    }

    async fn next_page(&mut self) -> Result<(), SelectError> {
        let page = match &mut self.scan {
            Scan::Local(scan) => scan.page(),
            Scan::Remote(session, _) => {
                let request = accepting_short_entries(Command::List(()).into_bytes());
                received_page(self.probe.run(session.exchange(request)).await?, &self.probe)?
            }
        };
        self.add(page, None)
    }

    /// Returns whether the source lists ranges of labels and has series left.
    pub(super) fn has_ranges(&self) -> bool {
        matches!(self.order, Order::Labels(_)) && !(self.is_listed && self.listed.is_empty())
    }

    /// Returns the key of the last group that the source has read, if it lists ranges of labels and has more to read.
    pub(super) fn frontier(&self) -> Option<&Labels> {
        match &self.order {
            Order::Labels(frontier) => frontier.as_ref(),
            Order::Hashes(_) => None,
        }
    }

    /// If the source lists ranges of labels, lists its series up to the key `limit`. Otherwise lists all its series, so
    /// that they can be looked up by hash.
    pub(super) async fn list_until(&mut self, limit: Option<&Labels>) -> Result<(), SelectError> {
        match (&self.order, &mut self.scan) {
            (Order::Labels(_), _) if self.is_listed => Ok(()),
            (Order::Labels(_), Scan::Local(scan)) => {
                let page = self.probe.run(Box::pin(scan.next_range(limit))).await?;
                let frontier = scan.frontier().map(Option::<&Labels>::cloned);
                self.add(page, frontier)
            }
            (Order::Labels(_), Scan::Remote(session, _)) => {
                let request = [Command::List(()).into_bytes(), write_limit(limit)?].concat();
                let response = session.exchange(accepting_short_entries(request.into()));
                let response = self.probe.run(response).await?;
                let frontier = read_limit(response.clone())?.ok_or_else(malformed)?;
                self.add(received_page(response, &self.probe)?, Some(frontier))
            }
            (Order::Hashes(found), _) if !found.is_empty() => Ok(()),
            (Order::Hashes(_), _) => self.list_all().await,
        }
    }

    async fn list_all(&mut self) -> Result<(), SelectError> {
        let mut count;
        loop {
            count = self.listed.iter().map(Bytes::len).sum::<usize>() / Entry::BYTES;
            self.hold.set(count * (Entry::BYTES + 1))?;
            if self.is_listed {
                break;
            }
            self.next_page().await?;
        }
        if self.listed.len() > 1 {
            let _copy = Hold::of(count * Entry::BYTES)?;
            self.listed = [self.listed.make_contiguous().concat().into()].into();
        }
        self.order = Order::Hashes(vec![false; count]);
        Ok(())
    }

    /// Moves the source's copies of the series in `group` to `copies`, tagged with the source index `holder`. If the
    /// summaries are consumed in order rather than looked up, all earlier groups must have been taken.
    pub(super) fn take_group(&mut self, group: u128, holder: usize, copies: &mut Vec<SeriesCopy>) {
        let found = match &mut self.order {
            Order::Hashes(found) if !found.is_empty() => found,
            _ => {
                while let Some(entry) = self.peek().filter(|entry| entry.group == group) {
                    let position = self.advance();
                    copies.push(SeriesCopy {
                        entry,
                        holder,
                        position,
                    });
                }
                return;
            }
        };
        let Some(entries) = self.listed.front_mut() else { return };
        let all = entries.as_chunks::<{ Entry::BYTES }>().0;
        let first = all.partition_point(|entry| Entry::read(entry).is_some_and(|entry| entry.group < group));
        let own = all[first..]
            .iter()
            .map_while(|entry| Entry::read(entry).filter(|entry| entry.group == group));
        for (position, entry) in (self.position + first as u32..).zip(own) {
            found[position as usize] = true;
            copies.push(SeriesCopy {
                entry,
                holder,
                position,
            });
        }
        let skipped = found[self.position as usize..]
            .iter()
            .take_while(|is_found| **is_found)
            .count();
        entries.advance(skipped * Entry::BYTES);
        self.position += skipped as u32;
        self.listed.pop_front_if(|entries| entries.is_empty());
    }

    /// Returns whether all series summaries received so far are consumed, and the source has more to send.
    pub(super) fn needs_page(&self) -> bool {
        self.listed.is_empty() && !self.is_listed && matches!(self.order, Order::Hashes(_))
    }

    /// Returns why this source would send series that it is asked to aggregate; `None` if they are in this process.
    pub(super) fn obstacle(&self) -> Option<&'static str> {
        match self.scan {
            Scan::Remote(..) => Some(obstacles::DECLINED),
            Scan::Local(_) => self.is_other_process.then_some(obstacles::FOREIGN),
        }
    }

    /// The next entry.
    #[inline]
    pub(super) fn peek(&self) -> Option<Entry> {
        Entry::read(self.listed.front()?)
    }

    /// Moves past the series summary that [`Self::peek`] returned, and returns its position in the source's list of
    /// series.
    #[inline]
    fn advance(&mut self) -> u32 {
        if let Some(entries) = self.listed.front_mut() {
            entries.advance(Entry::BYTES);
            self.listed.pop_front_if(|entries| entries.is_empty());
        }
        self.position = self.position.wrapping_add(1);
        self.position.wrapping_sub(1)
    }

    /// Returns `spans` with the hashes of their samples.
    pub(super) async fn hash_spans(&mut self, spans: Vec<Span>) -> Result<Vec<Span>, SelectError> {
        let (count, mut request) = (spans.len(), HashSpans::default());
        (request.spans, request.first_needed) = (spans, self.first_needed);
        if count > 0 {
            // Discard prefetched data, because a fetch must return exactly the samples that were hashed.
            (self.prefetched, self.first_needed) = (None, 0);
        }
        let response = match &mut self.scan {
            _ if count == 0 => request,
            Scan::Local(scan) => scan.hash_spans(request).await?,
            Scan::Remote(session, _) => decode(self.probe.run(session.exchange(encode(&request))).await?)?,
        };
        Some(response.spans)
            .filter(|spans| spans.len() == count)
            .ok_or_else(malformed)
    }

    /// Fetches from the source the series and the partial aggregation that [`wanted`](Self::wanted) asks for.
    pub(super) async fn fetch(
        &mut self,
        sides: &[u8],
        supplement: &Supplement,
        estimates: Option<&dyn Estimates>,
    ) -> Result<Delivery, SelectError> {
        self.first_needed = u32::MAX;
        let wanted = std::mem::take(&mut self.wanted);
        let (sent, aggregated) = (wanted.send.len(), wanted.aggregate.len());
        let is_whole = self.listed.is_empty() && aggregated == self.position as usize;
        let prefetched = self
            .prefetched
            .take()
            .filter(|(all, _)| all.partial.is_none() || is_whole);
        let (series, partial) = match (&mut self.scan, prefetched) {
            (Scan::Remote(_, name), Some((all, _hold))) => {
                let series = read_series(&all.series, name).ok_or_else(malformed)?;
                let mut series = Vec::from_iter(series.into_iter().map(Some));
                let positions = wanted.send.iter().chain(&wanted.aggregate);
                let series = positions.map_while(|position| series.get_mut(*position as usize)?.take());
                (series.collect(), all.partial)
            }
            (Scan::Remote(session, name), None) if sent + aggregated > 0 => {
                let mut request: Bytes = [Command::Fetch(wanted).into_bytes(), encode(supplement)]
                    .concat()
                    .into();
                let is_worthwhile =
                    aggregated > 0 && (1..SMALL_SIDES_BYTES.max(self.offered_bytes)).contains(&sides.len());
                let mut sending = Hold::current();
                if is_worthwhile && !self.has_sides && sending.grow(2 * sides.len()).is_ok() {
                    let appended = JoinSides {
                        encoded: Bytes::copy_from_slice(sides),
                    };
                    (request, self.has_sides) = ([request, encode(&appended)].concat().into(), true);
                }
                let response = self.probe.run(session.exchange(request)).await?;
                estimates
                    .iter()
                    .try_for_each(|estimates| estimates.add(response.clone()))?;
                let fetched: Fetched = decode(response)?;
                let series = read_series(&fetched.series, name).ok_or_else(malformed)?;
                (series, fetched.partial)
            }
            (Scan::Remote(..), None) => (Vec::new(), None),
            (Scan::Local(scan), _) => {
                let positions = [wanted.send, wanted.aggregate].concat();
                (
                    self.probe.run(Box::pin(scan.load(&positions))).await?.into_requested(),
                    None,
                )
            }
        };
        if series.len() != sent + if partial.is_some() { 0 } else { aggregated } {
            return Err(malformed());
        }
        self.probe.count(series.iter());
        if let Some(partial) = &partial {
            self.probe.update(|cost| {
                cost.aggregated += aggregated as u64;
                cost.bytes += partial.len() as u64;
            });
        }
        let series = series.into_iter();
        Ok(Delivery { series, partial })
    }
}
