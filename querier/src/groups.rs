//! Reads the series of a selection in groups whose members differ only in some labels, such as those of HA replicas.
//!
//! The first of these labels in sort order is the *pivot*. A source sorts by all labels, so a group is complete only
//! after all series that share its labels before the pivot have arrived. Usually such series are few, and are buffered.
//! With a pivot that sorts early, such as `__replica__`, they can be a whole metric. The rest of the selection is then
//! read once for each value of the pivot, and those reads are merged.

use futures::future::{BoxFuture, try_join_all};
use model::{
    error::Warning,
    label::Labels,
    matcher::Matcher,
    quota,
    select::{Account, Select, SelectError, SelectRequest, SelectResult, Series, SeriesSet, replicas},
};
use std::{cmp::Ordering, collections::VecDeque, mem::take, sync::Arc};
use storage::chunk::{aggregate::RESOLUTION_1H, windows::with_neighbours};

/// The memory of a series besides its labels and chunks.
pub(crate) const SERIES_BYTES: usize = 160;

/// The read is split by the pivot once its buffers exceed this size, or its memory limit divided by `BUFFER_SHARE`.
const BUFFER_BYTES_MAX: usize = 64 << 20;
const BUFFER_SHARE: usize = 8;

/// The read is not split if the pivot has more values than this, since each resulting read has its own buffers.
const SPLIT_VALUES_MAX: usize = 64;

pub(crate) fn bytes_of(series: &Series) -> usize {
    SERIES_BYTES + series.labels.text_len() + series.samples.held_bytes()
}

/// Series with the same `key`, which is their labels without the differing ones. They are sorted by all their labels.
pub(crate) struct Group {
    pub(crate) key: Labels,
    pub(crate) members: Vec<Series>,
}

/// Compares the keys of groups. The order is label order, except that a key sorts after the keys of which it is a
/// prefix, because a removed label can make its series arrive after theirs.
pub(crate) fn order(a: &Labels, b: &Labels) -> Ordering {
    let (shorter, longer) = if a.len() < b.len() { (a, b) } else { (b, a) };
    if a.len() != b.len() && starts_with(longer, shorter, shorter.len()) {
        return b.len().cmp(&a.len());
    }
    a.cmp(b)
}

/// Returns whether `labels` begins with the first `count` labels of `other`.
fn starts_with(labels: &Labels, other: &Labels, count: usize) -> bool {
    let ((text, ends), (other_text, other_ends)) = (labels.raw(), other.raw());
    let prefix = &other_ends[..2 * count];
    ends.starts_with(prefix) && text.starts_with(&other_text[..prefix.last().map_or(0, |end| *end as usize)])
}

/// Buffered series, with their keys, that share the `prefix_len` labels before the pivot.
struct Open {
    prefix_len: usize,
    members: Vec<(Labels, Series)>,
}

enum State {
    /// A single read, and its open buffers. The label prefix of each buffer extends the prefix of the previous buffer.
    Whole(Box<dyn SeriesSet>, Vec<Open>),
    /// One read for each value of the pivot, with the groups that it has returned.
    Split(Vec<(Groups, VecDeque<Group>)>),
}

/// The groups of a selection, in [`order`].
pub(crate) struct Groups {
    source: Arc<dyn Select>,
    request: SelectRequest,
    /// The sorted names of the labels in which members may differ, and the index of the pivot among them. The request's
    /// matchers fix the values of the labels before the pivot.
    names: Arc<[String]>,
    pivot: usize,
    /// The replica labels with which the read began; see [`replicas`].
    scope: Arc<[String]>,
    state: State,
    /// The size of the open buffers, and the size beyond which the read is split.
    buffered: usize,
    buffered_max: usize,
    last_key: Option<Labels>,
    /// Whether the series must lack the label that precedes the pivot in `names`, because the request excludes all
    /// known values of that label.
    lacks_label: bool,
    has_ended: bool,
    /// The blocks of the read before it was split.
    blocks: Vec<String>,
}

impl Groups {
    /// Selects the series of `request` in label order, to be grouped by all labels except `names`.
    pub(crate) async fn open(
        source: Arc<dyn Select>,
        mut request: SelectRequest,
        names: &[String],
    ) -> SelectResult<Self> {
        request.sorted = true;
        request.account = request.account.or_else(|| Some(quota::current()? as Arc<dyn Account>));
        let mut names = names.to_vec();
        names.sort_unstable();
        Self::open_at(source, request, (names.into(), 0), replicas::labels()).await
    }

    async fn open_at(
        source: Arc<dyn Select>,
        request: SelectRequest,
        (names, pivot): (Arc<[String]>, usize),
        scope: Arc<[String]>,
    ) -> SelectResult<Self> {
        let share = quota::current().map_or(usize::MAX, |lease| lease.bytes_max() / BUFFER_SHARE);
        Ok(Self {
            state: State::Whole(
                replicas::scope(scope.clone(), source.select(request.clone())).await?,
                Vec::new(),
            ),
            buffered: 0,
            buffered_max: if pivot < names.len() {
                share.min(BUFFER_BYTES_MAX)
            } else {
                usize::MAX
            },
            last_key: None,
            lacks_label: false,
            has_ended: false,
            blocks: Vec::new(),
            source,
            request,
            names,
            pivot,
            scope,
        })
    }

    /// Returns the next groups; none at the end.
    pub(crate) fn next(&mut self) -> BoxFuture<'_, SelectResult<Vec<Group>>> {
        Box::pin(async move {
            let mut groups = Vec::new();
            while groups.is_empty() && !self.has_ended {
                if self.buffered > self.buffered_max {
                    self.split().await?;
                }
                (groups, self.has_ended) = match &mut self.state {
                    State::Whole(set, _) => {
                        let batch = set.next().await.transpose()?;
                        let has_ended = batch.is_none();
                        (self.buffer(batch)?, has_ended)
                    }
                    State::Split(reads) => merge(reads, self.last_key.as_ref()).await?,
                };
            }
            if let Some(last) = groups.last() {
                self.last_key = Some(last.key.clone());
            }
            if let Some(name) = self.pivot.checked_sub(1).map(|fixed| &self.names[fixed])
                && self.lacks_label
                && (groups.iter().flat_map(|group| &group.members)).any(|series| series.labels.get(name).is_some())
            {
                return Err(SelectError::unavailable(format!(
                    "label {name} got a new value during the read; try again"
                )));
            }
            Ok(groups)
        })
    }

    /// Adds a batch to the buffers, or closes all buffers if `batch` is `None`. Returns the groups that are complete.
    fn buffer(&mut self, batch: Option<Vec<Series>>) -> SelectResult<Vec<Group>> {
        let (State::Whole(_, open), mut complete) = (&mut self.state, Vec::new()) else {
            return Ok(Vec::new());
        };
        let Some(batch) = batch else {
            take(open)
                .into_iter()
                .rev()
                .for_each(|buffer| close(buffer, &mut complete));
            return self.set_buffered(0).map(|()| complete);
        };
        let (added, pivot) = (batch.iter().map(bytes_of).sum::<usize>(), self.names.get(self.pivot));
        for series in batch {
            let labels = &series.labels;
            let is_passed = |buffer: &mut Open| !starts_with(labels, &buffer.members[0].1.labels, buffer.prefix_len);
            while let Some(buffer) = open.pop_if(is_passed) {
                close(buffer, &mut complete);
            }
            let prefix_len = labels
                .iter()
                .take_while(|(name, _)| pivot.is_none_or(|pivot| *name < pivot.as_str()))
                .count();
            let is_removed = |name: &str| self.names.iter().any(|removed| removed == name);
            let key = if labels.iter().any(|(name, _)| is_removed(name)) {
                labels.without(is_removed)
            } else {
                labels.clone()
            };
            match open.last_mut() {
                Some(buffer) if buffer.prefix_len == prefix_len => buffer.members.push((key, series)),
                _ => open.push(Open {
                    prefix_len,
                    members: vec![(key, series)],
                }),
            }
        }
        let released: usize = complete.iter().flat_map(|group| &group.members).map(bytes_of).sum();
        self.set_buffered(self.buffered + added - released).map(|()| complete)
    }

    fn set_buffered(&mut self, bytes: usize) -> SelectResult<()> {
        let before = std::mem::replace(&mut self.buffered, bytes);
        match &self.request.account {
            Some(account) if bytes > before => account.hold(bytes - before)?,
            Some(account) => account.release(before - bytes),
            None => {}
        }
        Ok(())
    }

    /// Replaces the read by one for each value of the pivot, and one for the series without it.
    async fn split(&mut self) -> SelectResult<()> {
        self.buffered_max = usize::MAX;
        // Do not split after a warning. If an HA replica has failed and another substitutes for it, the separate read
        // of the failed replica would have no substitute.
        if !self.warnings().is_empty() {
            return Ok(());
        }
        let (name, range) = (
            self.names[self.pivot].clone(),
            with_neighbours(self.request.range, RESOLUTION_1H),
        );
        let values = self
            .source
            .label_values(name.clone(), self.request.matchers.clone(), range, SPLIT_VALUES_MAX + 1);
        let values = values
            .await
            .ok()
            .filter(|list| list.warnings.is_empty() && list.items.len() <= SPLIT_VALUES_MAX);
        let Some(values) = values else { return Ok(()) };
        self.blocks = self.blocks();
        self.state = State::Split(Vec::new());
        self.set_buffered(0)?;
        let others = Vec::from_iter(values.items.iter().map(|value| Matcher::not_equal(&name, value)));
        let mut reads = Vec::new();
        for matchers in values
            .items
            .iter()
            .map(|value| vec![Matcher::equal(&name, value)])
            .chain([others])
        {
            let mut request = self.request.clone();
            request.matchers.extend(matchers);
            let next_pivot = (self.names.clone(), self.pivot + 1);
            reads.push(Self::open_at(
                self.source.clone(),
                request,
                next_pivot,
                self.scope.clone(),
            ));
        }
        let mut reads = Vec::from_iter(
            try_join_all(reads)
                .await?
                .into_iter()
                .map(|read| (read, VecDeque::new())),
        );
        reads
            .last_mut()
            .into_iter()
            .for_each(|(read, _)| read.lacks_label = true);
        refill(&mut reads).await?;
        let read = Vec::from_iter(reads.iter().flat_map(|(read, _)| read.blocks()));
        // The new reads may use other blocks than the first read did, unless the request assigns the blocks.
        if let Some(id) = self
            .blocks
            .iter()
            .find(|id| !self.request.blocks.is_empty() && !read.contains(id))
        {
            return Err(SelectError::unavailable(format!("block {id} was not read")));
        }
        self.state = State::Split(reads);
        Ok(())
    }

    /// See [`SeriesSet::warnings`].
    pub(crate) fn warnings(&self) -> Vec<Warning> {
        match &self.state {
            State::Whole(set, _) => set.warnings(),
            State::Split(reads) => reads.iter().flat_map(|(read, _)| read.warnings()).collect(),
        }
    }

    /// See [`SeriesSet::blocks`].
    pub(crate) fn blocks(&self) -> Vec<String> {
        match &self.state {
            State::Whole(set, _) => set.blocks(),
            State::Split(_) => self.blocks.clone(),
        }
    }
}

impl Drop for Groups {
    fn drop(&mut self) {
        (self.request.account.iter()).for_each(|account| account.release(self.buffered));
    }
}

/// Appends the groups of `buffer` to `complete`.
fn close(mut buffer: Open, complete: &mut Vec<Group>) {
    buffer.members.sort_by(|a, b| order(&a.0, &b.0));
    let start = complete.len();
    for (key, series) in buffer.members {
        match complete[start..].last_mut() {
            Some(group) if group.key == key => group.members.push(series),
            _ => complete.push(Group {
                key,
                members: vec![series],
            }),
        }
    }
}

/// Reads more groups for each read whose queue is empty. A queue stays empty only if its read has ended.
async fn refill(reads: &mut [(Groups, VecDeque<Group>)]) -> SelectResult<()> {
    for (read, groups) in reads.iter_mut().filter(|(_, groups)| groups.is_empty()) {
        *groups = read.next().await?.into();
    }
    Ok(())
}

/// Merges the groups of `reads` until one read needs more data, and skips groups up to the key `returned`. Also returns
/// whether all reads have ended.
async fn merge(reads: &mut [(Groups, VecDeque<Group>)], returned: Option<&Labels>) -> SelectResult<(Vec<Group>, bool)> {
    refill(reads).await?;
    let live = |reads: &[(Groups, VecDeque<Group>)]| reads.iter().filter(|(_, groups)| !groups.is_empty()).count();
    let (count, mut merged) = (live(reads), Vec::<Group>::new());
    while live(reads) == count
        && let Some(first) = reads
            .iter()
            .filter_map(|(_, groups)| groups.front())
            .min_by(|a, b| order(&a.key, &b.key))
    {
        let key = first.key.clone();
        let parts = reads
            .iter_mut()
            .filter_map(|(_, groups)| groups.pop_front_if(|group| group.key == key));
        let mut members = Vec::from_iter(parts.flat_map(|group| group.members));
        members.sort_by(|a, b| a.labels.cmp(&b.labels));
        if returned.is_none_or(|returned| order(&key, returned).is_gt()) {
            merged.push(Group { key, members });
        }
    }
    Ok((merged, count == 0))
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::executor::block_on;
    use model::{sample::SampleBuffer, select::Layer, time::TimeRange};
    use promql::script::{LoadedSeries, Memory};
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// Returns one series at a time.
    struct Single(Arc<Memory>);

    impl Layer for Single {
        const PERMITS_PUSH_DOWN: bool = false;

        async fn inner(&self) -> SelectResult<Arc<dyn Select>> {
            Ok(self.0.clone())
        }

        async fn on_select(&self, request: SelectRequest) -> SelectResult<Box<dyn SeriesSet>> {
            let all = self.0.select(request).await?.next().await.transpose()?;
            Ok(Box::new(OneByOne(all.unwrap_or_default().into_iter())))
        }
    }

    struct OneByOne(std::vec::IntoIter<Series>);

    impl SeriesSet for OneByOne {
        fn next(&mut self) -> BoxFuture<'_, Option<SelectResult<Vec<Series>>>> {
            Box::pin(std::future::ready(self.0.next().map(|series| Ok(vec![series]))))
        }

        fn warnings(&self) -> Vec<Warning> {
            Vec::new()
        }
    }

    proptest! {
        #[test]
        fn each_group_comes_once_and_in_order_wherever_the_read_is_split(
            sets in prop::collection::btree_set(prop::collection::btree_map("[a-e]", "[xy]", 1..5), 1..60),
            names in prop::sample::subsequence(vec!["b".to_owned(), "d".to_owned()], 0..3),
            buffered_max in 0..2000_usize,
        ) {
            let (mut memory, mut expected) = (Memory::new(), BTreeMap::<Labels, Vec<Labels>>::new());
            for labels in sets.into_iter().map(|set| Labels::new(set).unwrap()) {
                let mut samples = SampleBuffer::default();
                samples.push_float(0, 1.0);
                expected.entry(labels.without(|name| names.iter().any(|of| of == name))).or_default().push(labels.clone());
                memory.load(LoadedSeries { labels, samples }).unwrap();
            }
            let mut expected = Vec::from_iter(expected);
            expected.sort_by(|a, b| order(&a.0, &b.0));
            expected.iter_mut().for_each(|(_, members)| members.sort());
            let request = SelectRequest::new(Vec::new(), TimeRange::ALL);
            let mut groups = block_on(Groups::open(Arc::new(Single(Arc::new(memory))), request, &names)).unwrap();
            if !names.is_empty() {
                groups.buffered_max = buffered_max;
            }
            let batches = std::iter::from_fn(|| Some(block_on(groups.next()).unwrap()).filter(|batch| !batch.is_empty()));
            let labels = |group: Group| (group.key, group.members.into_iter().map(|series| series.labels).collect());
            prop_assert_eq!(Vec::from_iter(batches.flatten().map(labels)), expected);
        }
    }
}
