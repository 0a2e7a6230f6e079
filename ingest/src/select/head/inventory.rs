//! Lists the series of the head without copying their chunks or building their labels, and loads some of them.

use super::{HeadScan, HeadSeries};
use crate::{
    head::{
        lookup::Found,
        projection::Projection,
        shard::{PREFETCH_SERIES, row_of, shard_of},
    },
    select::BATCH_SERIES,
};
use model::select::{Contents, Listing, SelectError, Series, SeriesListing, Summary};
use std::{convert::Infallible, mem::take, sync::Arc};
use storage::{chunk::digest, index::Describer};

pub(in crate::select) struct HeadInventory {
    /// The source of the series. While listing, it does not build their labels.
    series: HeadSeries,
    /// The projection onto the requested labels. Listing builds no labels, so this projection is moved into `series`
    /// only when series are first loaded.
    projection: Option<Projection>,
    describer: Describer,
    /// The index's count of dropped series when `describer` was last known to be valid. If the count changes, the
    /// symbols that `describer` has cached may stand for other texts.
    dropped: u64,
    key: u64,
    /// The slots of the listed series, in listing order.
    slots: Vec<u32>,
}

impl HeadInventory {
    /// Takes over the series of `of`, which must not have been read yet.
    pub(in crate::select) fn new(of: &mut HeadSeries, listing: &Listing) -> Self {
        let scan = HeadScan {
            core: of.core.clone(),
            selection: take(&mut of.scan.selection),
            candidates: take(&mut of.scan.candidates),
            projection: Projection::new(Some(Arc::default())),
            hold: take(&mut of.scan.hold),
        };
        Self {
            series: of.with_scan(scan),
            projection: Some(of.scan.projection.without_identities()),
            describer: Describer::new(listing),
            dropped: 0,
            key: listing.key,
            slots: Vec::new(),
        }
    }

    /// Appends to `out` each series of `group` that has samples, with the digest of its chunks. All of `group` must be
    /// in one shard.
    fn digest<'f>(&self, group: &'f [Found], out: &mut Vec<(&'f Found, Contents)>) {
        let Some(shard) = self.series.core.head.shard(group[0].slot) else {
            return;
        };
        let (mut shard, wanted) = (shard.lock_fair(), &self.series.wanted);
        group.iter().for_each(|found| shard.prefetch_list(row_of(found.slot)));
        // The range in which each series' chunks are needed; `None` if it was dropped.
        let mut ranges = [None; PREFETCH_SERIES];
        for (found, range) in group.iter().zip(&mut ranges) {
            let row = row_of(found.slot);
            *range = shard.series(row, found.number).map(|_| wanted.range);
            if let Some(range) = range
                .as_mut()
                .filter(|_| !wanted.labels_only && wanted.newest(&shard, row).is_none())
            {
                if wanted.newest_only {
                    *range = shard.newest_part(row, *range);
                }
                shard.prefetch_sums(row, *range);
            }
        }
        for (found, range) in group.iter().zip(ranges) {
            let (row, Some(range)) = (row_of(found.slot), range) else {
                continue;
            };
            let contents = match wanted.newest(&shard, row) {
                _ if wanted.labels_only => Contents::default(),
                Some(sample) => digest::of_float(sample, self.key),
                None => shard.contents(row, range, self.key),
            };
            if contents.bytes > 0 || wanted.has_empty || shard.has_samples(row, wanted.range) {
                out.push((found, contents));
            }
        }
    }
}

impl SeriesListing for HeadInventory {
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError> {
        let found = self.series.scan.next(4 * BATCH_SERIES);
        let mut sampled = Vec::with_capacity(found.len());
        for run in found.chunk_by(|a, b| shard_of(a.slot) == shard_of(b.slot)) {
            run.chunks(PREFETCH_SERIES)
                .for_each(|group| self.digest(group, &mut sampled));
        }
        let (index, mut pairs) = (self.series.core.head.index.read(), Vec::new());
        if std::mem::replace(&mut self.dropped, index.dropped()) != index.dropped() {
            self.describer.forget();
        }
        for group in sampled.chunks(PREFETCH_SERIES) {
            index.prefetch(group.iter().map(|(found, _)| found.slot));
            let exists = |(found, _): &&(&Found, Contents)| index.number(found.slot) == found.number;
            for &(found, contents) in group.iter().filter(exists) {
                pairs.clear();
                index.append_pairs(found.slot, &mut pairs);
                let Ok(labels) = (self.describer).describe(&pairs, |symbol| Ok::<_, Infallible>(index.text(symbol)));
                out.push(Summary { labels, contents });
                self.slots.push(found.slot);
            }
        }
        Ok(self.series.series_max() > 0)
    }

    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError> {
        let (scan, end) = (&mut self.series.scan, out.len() + numbers.len());
        if let Some(projection) = self.projection.take() {
            scan.projection = projection;
        }
        // If a slot was reused by a newer series, the selection skips it, and the length check below fails.
        scan.candidates = Vec::from_iter(numbers.iter().map(|number| self.slots[*number as usize])).into_iter();
        while self.series.series_max() > 0 {
            out.extend(self.series.take());
        }
        match out.len() == end {
            true => Ok(()),
            false => Err(SelectError::unavailable("a listed series has left the head")),
        }
    }
}
