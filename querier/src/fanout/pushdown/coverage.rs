//! Finds out whether one source's copy of a series contains all samples of the others.
//!
//! After a series has moved, its former owner has the beginning and its new owner the end, so their chunk digests
//! differ from those of the owners that have the whole series. The digest of the bucket's copy also differs if
//! receivers still hold that block. To compare them, the samples of each partial copy are hashed, and so are the
//! samples of the complete copy in the same time span.

use super::holder::{Holder, SeriesCopy};
use futures::future::try_join_all;
use model::{select::SelectError, time::TimeRange};
use proto::thanos::session::Span;
use std::cmp::Reverse;

/// A larger copy is sent instead of compared, which bounds the memory for decoding it.
const COPY_BYTES_MAX: u32 = 32 << 10;

/// The copies of a group of series, sorted by source, and the source whose copies may contain all others.
pub(super) struct Candidate {
    pub(super) copies: Vec<SeriesCopy>,
    holder: usize,
    /// Each copy whose digest differs from that of `holder`'s copy, with the position of the series in `holder`'s list.
    parts: Vec<(SeriesCopy, u32)>,
    is_whole: bool,
}

impl Candidate {
    /// Chooses the source with the most data. Returns `None` if it lacks a series, or the copies cannot be compared.
    pub(super) fn new(copies: &[SeriesCopy]) -> Option<Self> {
        let bytes = |own: &[SeriesCopy]| own.iter().map(|copy| u64::from(copy.entry.bytes)).sum::<u64>();
        let own = (copies.chunk_by(|a, b| a.holder == b.holder)).min_by_key(|own| Reverse(bytes(own)))?;
        let mut parts = Vec::new();
        for copy in copies {
            let whole = copy.among(own)?;
            if !copy.entry.is_plain || copy.entry.bytes > COPY_BYTES_MAX {
                return None;
            }
            parts.extend((whole.entry.digest != copy.entry.digest).then_some((*copy, whole.position)));
        }
        Some(Self {
            copies: copies.to_vec(),
            holder: own[0].holder,
            parts,
            is_whole: false,
        })
    }

    /// Returns the copies that [`verify`] has found to contain all others.
    pub(super) fn whole(&self) -> Option<&[SeriesCopy]> {
        (self.copies.chunk_by(|a, b| a.holder == b.holder)).find(|own| self.is_whole && own[0].holder == self.holder)
    }
}

/// Compares the candidates' samples in `range`, with two requests to each source concerned.
pub(super) async fn verify(
    candidates: &mut [Candidate],
    holders: &mut [Holder],
    range: TimeRange,
) -> Result<(), SelectError> {
    let pairs = || (candidates.iter()).flat_map(|of| of.parts.iter().map(|(part, whole)| (part, of.holder, *whole)));
    let asked = pairs().map(|(part, ..)| (part.holder, Span::new(part.position, range)));
    let parts = hash(holders, asked.collect()).await?;
    let asked = (pairs().zip(&parts)).map(|((_, holder, position), part)| (holder, Span::new(position, part.range())));
    let wholes = hash(holders, asked.collect()).await?;
    let mut differs = parts
        .iter()
        .zip(&wholes)
        .map(|(part, whole)| part.digest.is_none() || part.digest != whole.digest);
    for candidate in candidates {
        candidate.is_whole = differs
            .by_ref()
            .take(candidate.parts.len())
            .filter(|differs| *differs)
            .count()
            == 0;
    }
    Ok(())
}

/// Has each span hashed by its source, and returns the results in the same order.
async fn hash(holders: &mut [Holder], asked: Vec<(usize, Span)>) -> Result<Vec<Span>, SelectError> {
    let mut by_holder = vec![Vec::new(); holders.len()];
    asked.iter().for_each(|(holder, span)| by_holder[*holder].push(*span));
    let calls = Vec::from_iter(
        holders
            .iter_mut()
            .zip(by_holder)
            .map(|(holder, spans)| holder.hash_spans(spans)),
    );
    let mut hashed = Vec::from_iter(try_join_all(calls).await?.into_iter().map(Vec::into_iter));
    Ok(asked.iter().filter_map(|(holder, _)| hashed[*holder].next()).collect())
}
