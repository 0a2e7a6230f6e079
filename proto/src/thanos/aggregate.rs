//! Converts between the aggregate chunk of the block format and the separate aggregates of StoreAPI's `AggrChunk`.
//!
//! The stored form is count, sum, min, max and counter, each as a length and, unless that is 0, an encoding byte and
//! the data. Values are never decoded here.

use super::message::Aggregate;
use crate::protobuf::{Reader, put_bytes, put_integer, put_varint};
use bytes::Bytes;
use model::select::Chunk;

/// The encoding byte of an aggregate chunk.
pub(super) const ENCODING: u8 = 0xff;

/// The `AggrChunk` field numbers of the first aggregate (count) and the last (counter). The other aggregates lie
/// between them, in the order of the block format.
pub(super) const FIRST_FIELD: u32 = 4;
pub(super) const LAST_FIELD: u32 = 8;

/// Encoding byte and data of each aggregate, in stored order.
pub(super) type Parts<'a> = [Option<(u8, &'a [u8])>; 5];

/// Returns the downsampling aggregates to request for a selector inside `function`. Count, sum and counter are always
/// needed to resolve overlapping chunks. Min and max are requested only when the function uses them, because Thanos
/// fails on them for native histograms.
pub(super) fn needed_by(function: &str) -> Vec<i32> {
    let extreme = match function {
        "min" | "min_over_time" | "ts_of_min_over_time" => Some(Aggregate::Min),
        "max" | "max_over_time" | "ts_of_max_over_time" => Some(Aggregate::Max),
        _ => None,
    };
    let needed = [Aggregate::Count, Aggregate::Sum, Aggregate::Counter];
    needed
        .into_iter()
        .chain(extreme)
        .map(|aggregate| aggregate as i32)
        .collect()
}

/// Returns `min_over_time` or `max_over_time` if `aggregates` contains min or max, and otherwise `None`. Passing that
/// function to [`needed_by`] requests the same aggregate again.
pub(super) fn function_for(aggregates: &[i32]) -> Option<&'static str> {
    let extremes = [(Aggregate::Min, "min_over_time"), (Aggregate::Max, "max_over_time")];
    let mut requested = extremes
        .into_iter()
        .filter(|(extreme, _)| aggregates.contains(&(*extreme as i32)));
    requested.next().map(|(_, function)| function)
}

/// Joins separate aggregates into one aggregate chunk of the block format.
pub(super) fn join(parts: Parts<'_>) -> Bytes {
    let mut out = Vec::with_capacity(parts.iter().flatten().map(|(_, data)| data.len() + 4).sum());
    for part in parts {
        let (encoding, data) = part.unwrap_or_default();
        put_varint(&mut out, data.len() as u64);
        if !data.is_empty() {
            out.push(encoding);
            out.extend_from_slice(data);
        }
    }
    out.into()
}

/// Splits an aggregate chunk of the block format into its aggregates. Returns `None` if it is truncated.
fn split(mut data: &[u8]) -> Option<Parts<'_>> {
    let mut parts = Parts::default();
    for part in &mut parts {
        let mut reader = Reader::new(data);
        let len = usize::try_from(reader.varint().ok()?).ok()?;
        data = reader.rest();
        if len > 0 {
            let (encoding, rest) = data.split_first()?;
            let (own, rest) = rest.split_at_checked(len)?;
            (*part, data) = (Some((*encoding, own)), rest);
        }
    }
    Some(parts)
}

/// Reduces an aggregate chunk to the requested aggregates, or keeps all if none is named. Returns whether any is left;
/// `None` if the chunk is truncated.
pub(super) fn retain(chunk: &mut Chunk, requested: &[i32]) -> Option<bool> {
    let mut parts = split(&chunk.data)?;
    if requested.iter().any(|aggregate| *aggregate != Aggregate::Raw as i32) {
        for (part, aggregate) in parts.iter_mut().zip(Aggregate::Count as i32..) {
            *part = part.filter(|_| requested.contains(&aggregate));
        }
    }
    let any = parts.iter().any(Option::is_some);
    chunk.data = join(parts);
    Some(any)
}

/// Writes a chunk that has passed [`retain`] as a `chunks` field of a series.
pub(super) fn put(out: &mut Vec<u8>, chunk: &Chunk) {
    let (mut message, mut inner) = (Vec::with_capacity(chunk.data.len() + 64), Vec::new());
    put_integer(&mut message, 1, chunk.min_time as u64);
    put_integer(&mut message, 2, chunk.max_time as u64);
    for (part, field) in split(&chunk.data).unwrap_or_default().into_iter().zip(FIRST_FIELD..) {
        let Some((encoding, data)) = part else { continue };
        inner.clear();
        put_integer(&mut inner, 1, u64::from(encoding.saturating_sub(1)));
        put_bytes(&mut inner, 2, data);
        put_bytes(&mut message, field, &inner);
    }
    put_bytes(out, 2, &message);
}
