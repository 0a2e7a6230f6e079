//! Adds or removes labels in a stream of series, restoring order and joining series that become equal.
//!
//! Labels whose names sort before the first changed name (the pivot) form a prefix. Series can only become equal if
//! their prefixes are, and sorted input never returns to an earlier prefix. So only series whose prefix can still recur
//! are buffered. They are charged to the query's memory account.

use super::{Account, Deferred, Samples, SelectError, SelectRequest, Series, SeriesSet};
use crate::{
    error::Warning,
    label::{Labels, sort_by_labels},
};
use futures::future::BoxFuture;
use std::{collections::VecDeque, sync::Arc};

/// Bytes that may be buffered for a request without a memory account.
const UNACCOUNTED_BYTES_MAX: usize = 256 << 20;

/// Series per output batch.
const BATCH_SERIES: usize = 512;

/// Estimated size of a buffered series, excluding label text and chunks.
const SERIES_BYTES: usize = 96;

type Parts = Vec<Box<dyn Samples>>;
type Join = Box<dyn Fn(Parts) -> Box<dyn Samples> + Send>;

/// A label change to apply to a [`SeriesSet`].
pub struct Regroup {
    relabel: Arc<dyn Fn(Labels) -> Labels + Send + Sync>,
    /// The first label name, in sort order, that the change affects. Series are buffered in groups that agree on all
    /// labels before this name. If it is the empty string, all series form one group.
    pivot: String,
    /// Whether series that agree on the labels before `pivot` stay distinct and keep their order after the change.
    keeps_order: bool,
    join: Option<Join>,
    /// A description of the label change, for error messages.
    description: String,
}

impl Regroup {
    /// Removes the labels `names` from sorted input. If `sorted` is set, the output is sorted too. That requires
    /// buffering all series, because the last input series may become the first of the output.
    pub fn without(names: &[String], sorted: bool) -> Self {
        let removed = names.to_vec();
        Self::reducing(names, sorted, move |labels| {
            let is_removed = |name: &str| removed.iter().any(|removed| removed == name);
            match labels.iter().any(|(name, _)| is_removed(name)) {
                true => labels.without(is_removed),
                false => labels,
            }
        })
    }

    /// Like [`Self::without`], but `reduce` decides for each of the labels `names` whether to remove or change it.
    pub fn reducing(names: &[String], sorted: bool, reduce: impl Fn(Labels) -> Labels + Send + Sync + 'static) -> Self {
        Self {
            pivot: names.iter().min().filter(|_| !sorted).cloned().unwrap_or_default(),
            keeps_order: false,
            join: None,
            description: format!("without {}", names.join(", ")),
            relabel: Arc::new(reduce),
        }
    }

    /// Adds the labels `added`, whose names must not occur in any input series. If `sorted` is set, the input must be
    /// sorted and the output is sorted too.
    pub fn adding(added: Labels, sorted: bool) -> Self {
        let last = added.iter().next_back().filter(|_| sorted);
        Self {
            keeps_order: true,
            ..Self::overriding(added.clone(), last.map_or("", |(name, _)| name))
        }
    }

    /// Adds the labels `added` to sorted input, replacing labels of the same name. The caller guarantees that no label
    /// whose name sorts before `first_replaced` gets replaced. The output is sorted.
    pub fn overriding(added: Labels, first_replaced: &str) -> Self {
        Self {
            pivot: first_replaced.to_owned(),
            keeps_order: false,
            join: None,
            description: format!("with {added}"),
            relabel: Arc::new(move |labels| labels.overridden_by(&added)),
        }
    }

    /// Calls `join` for each output series with the samples of its input series, in input order. Without it, equal
    /// series are returned next to each other.
    pub fn joining(mut self, join: impl Fn(Parts) -> Box<dyn Samples> + Send + 'static) -> Self {
        self.join = Some(Box::new(join));
        self
    }

    /// Applies the label change to `input`. The output respects the series limit of `request`, and buffered series are
    /// charged to its memory account.
    pub fn apply(self, input: Box<dyn SeriesSet>, request: &SelectRequest) -> Box<dyn SeriesSet> {
        Box::new(Regrouped {
            change: self,
            input,
            input_ended: false,
            open: Vec::new(),
            ready: VecDeque::new(),
            left: if request.limit == 0 { usize::MAX } else { request.limit },
            is_unlimited: request.limit == 0,
            account: request.account.clone(),
            held: 0,
        })
    }
}

/// A relabelled series and the bytes charged for it.
type Charged = (Series, usize);

/// Buffered series that have the same prefix, meaning the same labels before the pivot name.
struct Group {
    /// The labels of the group's first series before the change. All its series share the first `prefix_len` of them.
    first: Labels,
    prefix_len: usize,
    members: Vec<Charged>,
}

struct Regrouped {
    change: Regroup,
    input: Box<dyn SeriesSet>,
    input_ended: bool,
    /// Groups of buffered series that later input series may still join. The labels shared within each group are a
    /// prefix of those shared within the next group.
    open: Vec<Group>,
    ready: VecDeque<Charged>,
    /// Number of series that may still be returned before the request's limit is reached.
    left: usize,
    is_unlimited: bool,
    account: Option<Arc<dyn Account>>,
    held: usize,
}

fn bytes_of(series: &Series) -> usize {
    SERIES_BYTES + series.labels.text_len() + series.samples.held_bytes()
}

impl Regrouped {
    async fn fill(&mut self) -> Result<(), SelectError> {
        while self.ready.is_empty() && !self.input_ended {
            match self.input.next().await.transpose()? {
                Some(batch) => {
                    self.hold(batch.iter().map(bytes_of).sum())?;
                    batch.into_iter().for_each(|series| self.push(series));
                }
                None => {
                    self.input_ended = true;
                    self.close_while(|_| true);
                }
            }
        }
        Ok(())
    }

    fn push(&mut self, mut series: Series) {
        let (own, bytes) = (series.labels.clone(), bytes_of(&series));
        series.labels = (self.change.relabel)(series.labels);
        if self.change.keeps_order && self.change.pivot.is_empty() {
            return self.ready.push_back((series, bytes));
        }
        let prefix_len = own.iter().take_while(|(name, _)| **name < *self.change.pivot).count();
        self.close_while(|group| {
            !own.iter()
                .take(group.prefix_len)
                .eq(group.first.iter().take(group.prefix_len))
        });
        // A series that has only the labels of its prefix sorts before series with longer prefixes in the input, but
        // after them once labels are added. Its group must therefore stay open.
        let is_final = self.change.keeps_order && prefix_len < own.len();
        match self.open.last_mut() {
            Some(group) if group.prefix_len == prefix_len => group.members.push((series, bytes)),
            _ => self.open.push(Group {
                first: own,
                prefix_len,
                members: vec![(series, bytes)],
            }),
        }
        if is_final {
            self.close_while(|group| group.prefix_len == prefix_len);
        }
    }

    fn close_while(&mut self, is_complete: impl Fn(&Group) -> bool) {
        while let Some(Group { mut members, .. }) = self.open.pop_if(|group| is_complete(group)) {
            // The sort is stable, so that series with equal labels keep their input order.
            sort_by_labels(&mut members, |member| &member.0.labels);
            let mut members = members.into_iter().peekable();
            while let Some((mut series, mut bytes)) = members.next() {
                if let Some(join) = &self.change.join {
                    let mut parts = vec![series.samples];
                    while let Some((same, more)) = members.next_if(|next| next.0.labels == series.labels) {
                        parts.push(same.samples);
                        bytes += more;
                    }
                    series.samples = join(parts);
                }
                self.ready.push_back((series, bytes));
            }
        }
    }

    fn hold(&mut self, bytes: usize) -> Result<(), SelectError> {
        self.held += bytes;
        match &self.account {
            Some(account) => account.hold(bytes),
            None if self.held > UNACCOUNTED_BYTES_MAX => Err(SelectError::limit(format!(
                "sorting the series {} needs more than {UNACCOUNTED_BYTES_MAX} bytes; select fewer series",
                self.change.description
            ))),
            None => Ok(()),
        }
    }

    fn release(&mut self, bytes: usize) {
        self.held -= bytes;
        if let Some(account) = &self.account {
            account.release(bytes);
        }
    }
}

impl Drop for Regrouped {
    fn drop(&mut self) {
        self.release(self.held);
    }
}

impl SeriesSet for Regrouped {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            if self.left == 0 {
                return None;
            }
            if let Err(error) = self.fill().await {
                self.left = 0;
                return Some(Err(error));
            }
            let count = self.ready.len().min(self.left).min(BATCH_SERIES);
            self.left -= count;
            self.release(self.ready.iter().take(count).map(|(_, bytes)| bytes).sum());
            (count > 0).then(|| Ok(self.ready.drain(..count).map(|(series, _)| series).collect()))
        })
    }

    fn defer(&mut self, count: usize) -> Option<Deferred> {
        let is_unbuffered = self.change.keeps_order && self.change.pivot.is_empty() && self.ready.is_empty();
        let batch = (is_unbuffered && self.is_unlimited).then(|| self.input.defer(count))??;
        let relabel = self.change.relabel.clone();
        Some(Box::new(move || {
            let change = |Series { labels, samples }| Series {
                labels: relabel(labels),
                samples,
            };
            batch().into_iter().map(change).collect()
        }))
    }

    fn warnings(&self) -> Vec<Warning> {
        self.input.warnings()
    }

    fn blocks(&self) -> Vec<String> {
        self.input.blocks()
    }
}

#[cfg(test)]
mod tests;
