//! Lists the series of a block without reading their chunk data, and loads selected series on request.
//!
//! Corrupt data is always an error here, never skipped, so that the caller can use another replica's intact copy.

use super::{BATCH_SERIES, BlockSamples, BlockSet};
use crate::{
    block::{Tombstones, open::Inner, segment::split_frame},
    chunk::{
        ChunkSamples, Chunks,
        digest::{self, Outline},
        sample_count,
    },
    cursor::Cursor,
    index::{ChunkRef, Describer, Scan},
};
use model::{
    cpu::prefetch::prefetch,
    select::{Contents, Listing, Samples as _, SelectError, Series, SeriesListing, Summary},
    time::TimeRange,
};
use std::sync::Arc;

pub(super) struct BlockInventory {
    block: Arc<Inner>,
    tombstones: Arc<Tombstones>,
    scan: Scan,
    range: TimeRange,
    labels_only: bool,
    describer: Describer,
    key: u64,
    /// The IDs of the series listed so far, in listing order.
    ids: Vec<u32>,
    origin: Arc<str>,
}

impl BlockInventory {
    pub(super) fn new(set: &BlockSet, scan: Scan, listing: &Listing) -> Self {
        Self {
            block: set.block.clone(),
            tombstones: set.tombstones.clone(),
            scan: scan.identifying(None),
            range: set.range,
            labels_only: set.labels_only,
            describer: Describer::new(listing),
            key: listing.key,
            ids: Vec::new(),
            origin: format!("block {}", set.block.meta.ulid).into(),
        }
    }

    /// Returns a reader of the samples that remain in a series after its tombstones are applied.
    fn remains(&self, id: u32, chunks: Vec<ChunkRef>) -> BlockSamples {
        BlockSamples {
            block: self.block.clone(),
            tombstones: self.tombstones.clone(),
            id,
            chunks,
        }
    }

    fn contents(&self, id: u32, chunks: &[ChunkRef]) -> Result<Contents, SelectError> {
        if !chunks.is_empty() && !self.tombstones.of(id).is_empty() {
            return digest::of_samples(&self.remains(id, chunks.to_vec()), self.key);
        }
        let mut contents = Contents::default();
        for chunk in chunks {
            let frame = split_frame(self.block.segment(chunk), chunk.offset() as usize);
            let (content, sum, _) = frame.map_err(|error| self.block.corrupt(error))?;
            let (encoding, data) = (content[0], &content[1..]);
            let outline = Outline {
                range: chunk.range(),
                encoding,
                samples: sample_count(encoding, data).unwrap_or(0),
                len: data.len(),
                sum: sum.into(),
            };
            contents.add(outline.contents(self.key));
        }
        Ok(contents)
    }
}

impl SeriesListing for BlockInventory {
    fn list(&mut self, out: &mut Vec<Summary>) -> Result<bool, SelectError> {
        let room = self.scan.series_max().min(BATCH_SERIES);
        let (mut found, mut chunks) = (Vec::with_capacity(room), Vec::with_capacity(2 * room));
        let (block, tombstones) = (&self.block, &self.tombstones);
        let visit = |id, labels, own: &[ChunkRef]| {
            let is_gone = |chunk: &ChunkRef| tombstones.cover(id, chunk.range().intersect(self.range));
            if !tombstones.is_empty() && own.iter().all(is_gone) {
                return;
            }
            let own = if self.labels_only { &[] } else { own };
            for chunk in own {
                block
                    .segment(chunk)
                    .get(chunk.offset() as usize)
                    .inspect(|byte| prefetch(*byte));
            }
            found.push((id, labels, chunks.len()..chunks.len() + own.len()));
            chunks.extend_from_slice(own);
        };
        let described = (self.scan).describe(&block.index, BATCH_SERIES, &mut self.describer, visit);
        described.map_err(|error| block.corrupt(error))?;
        // The chunk lengths have been prefetched by now, so use them to prefetch the checksums.
        for chunk in &chunks {
            let end = Cursor::at(block.segment(chunk), chunk.offset().into()).and_then(|mut frame| {
                frame.counted()?;
                frame.take(size_of::<u32>())?.last()
            });
            end.inspect(|byte| prefetch(*byte));
        }
        for (id, labels, own) in found {
            let contents = self.contents(id, &chunks[own])?;
            out.push(Summary { labels, contents });
            self.ids.push(id);
        }
        Ok(self.scan.series_max() > 0)
    }

    fn load(&mut self, numbers: &[u32], out: &mut Vec<Series>) -> Result<(), SelectError> {
        (self.scan).restart(numbers.iter().map(|number| self.ids[*number as usize]));
        let found = self.scan.next_batch(&self.block.index, numbers.len());
        for found in found.map_err(|error| self.block.corrupt(error))? {
            let chunks: Chunks = match self.tombstones.of(found.id) {
                _ if self.labels_only => Chunks::new(),
                [] => (found.chunks.iter().map(|chunk| self.block.load(chunk))).collect::<Result<_, _>>()?,
                _ => self.remains(found.id, found.chunks).chunks()?.into(),
            };
            out.push(Series {
                labels: found.labels,
                samples: Box::new(ChunkSamples::mapped(chunks, self.origin.clone())),
            });
        }
        Ok(())
    }
}
