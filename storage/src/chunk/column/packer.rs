//! Turns the chunks of a series into columns, and compares each column with the samples that went into it.

use super::{
    ENCODING_AGGREGATE_COLUMN, ENCODING_COLUMN, ENCODING_DENSE_AGGREGATE_COLUMN,
    aggregates::{self, Aggregates},
    begin_column, continues, floats, histograms,
};
use crate::chunk::{
    ChunkError, ENCODING_XOR, ENCODING_XOR2, XorReader,
    aggregate::{self, Aggregate, ENCODING_AGGREGATE},
    decode, has_trailer, sample_count,
    series_decoder::SeriesDecoder,
};
use model::{sample::SampleBuffer, select::Chunk, time::TimeRange};

/// Maximum number of samples in a column, unless a single chunk has more.
const COLUMN_SAMPLES: usize = 8192;

const MISMATCH: ChunkError = ChunkError::Malformed("a column differs from the samples that it was made from");

/// Which encodings a writer uses.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum Packing {
    /// Only those that release 0.5 reads.
    #[default]
    Compatible,
    /// Also those for histograms, and the smaller one for aggregates.
    Dense,
}

/// Buffers that are reused from series to series.
#[derive(Default)]
pub(crate) struct Packer {
    packing: Packing,
    /// The samples of the open column.
    open: SampleBuffer,
    /// The number of samples in each chunk of the open column.
    lengths: Vec<i64>,
    decoded: SampleBuffer,
}

impl Packer {
    pub(crate) fn new(packing: Packing) -> Self {
        Self {
            packing,
            ..Self::default()
        }
    }

    /// Converts sorted, disjoint chunks. A chunk that no column can represent exactly is returned as it is.
    pub(crate) fn pack(&mut self, chunks: &[Chunk]) -> Result<Vec<Chunk>, ChunkError> {
        let (mut out, mut decoder) = (Vec::new(), SeriesDecoder::new(chunks, TimeRange::ALL));
        for (index, chunk) in chunks.iter().enumerate() {
            if !self.has_room_for(chunk) {
                self.close(&mut out)?;
            }
            let (start, open) = (self.open.timestamps.len(), &mut self.open);
            let is_added = matches!(chunk.encoding, ENCODING_XOR | ENCODING_XOR2)
                && !has_trailer(&chunk.data)
                && decoder.decode(index, open).is_ok()
                && open.starts.is_empty()
                && open.timestamps.get(start) == Some(&chunk.min_time)
                && open.timestamps.last() == Some(&chunk.max_time);
            if is_added {
                self.lengths.push((open.timestamps.len() - start) as i64);
                continue;
            }
            open.timestamps.truncate(start);
            open.values.truncate(start);
            open.starts.clear();
            self.close(&mut out)?;
            out.push(match read_aggregates(chunk) {
                Some(aggregates) => pack_aggregates(chunk, &aggregates, self.packing)?,
                None => chunk.clone(),
            });
        }
        self.close(&mut out)?;
        Ok(match self.packing {
            Packing::Compatible => out,
            Packing::Dense => histograms::pack(&out),
        })
    }

    fn has_room_for(&self, chunk: &Chunk) -> bool {
        let times = &self.open.timestamps;
        let (Some(first), Some(last)) = (times.first(), times.last()) else {
            return true;
        };
        continues([*first, *last], times.len(), chunk)
            && times.len() + sample_count(chunk.encoding, &chunk.data).map_or(0, usize::from) <= COLUMN_SAMPLES
    }

    fn close(&mut self, out: &mut Vec<Chunk>) -> Result<(), ChunkError> {
        let Self {
            open, lengths, decoded, ..
        } = self;
        let (Some(&min_time), Some(&max_time)) = (open.timestamps.first(), open.timestamps.last()) else {
            return Ok(());
        };
        decoded.timestamps.clone_from(&open.timestamps);
        let mut data = begin_column(open.values.len(), &mut decoded.timestamps, lengths);
        floats::encode(&open.values, &mut data);
        decoded.clear();
        super::decode(&data, TimeRange::ALL, decoded)?;
        compare(open, decoded)?;
        out.push(Chunk {
            min_time,
            max_time,
            encoding: ENCODING_COLUMN,
            data: data.into(),
        });
        open.clear();
        lengths.clear();
        Ok(())
    }
}

/// Fails unless both buffers have the same floats, bit for bit.
pub(super) fn compare(a: &SampleBuffer, b: &SampleBuffer) -> Result<(), ChunkError> {
    (a.timestamps == b.timestamps && same_bits(&a.values, &b.values))
        .then_some(())
        .ok_or(MISMATCH)
}

fn same_bits(a: &[f64], b: &[f64]) -> bool {
    a.len() == b.len()
        && a.iter()
            .zip(b)
            .fold(0, |bits, (a, b)| bits | (a.to_bits() ^ b.to_bits()))
            == 0
}

/// Decodes an aggregate chunk of floats, if it has the usual shape and no note.
fn read_aggregates(chunk: &Chunk) -> Option<Aggregates> {
    if chunk.encoding != ENCODING_AGGREGATE || aggregate::has_note(&chunk.data) {
        return None;
    }
    let part = |aggregate| match aggregate::find(&chunk.data, aggregate) {
        Ok(Some((ENCODING_XOR, data))) if !has_trailer(data) => Some(data),
        _ => None,
    };
    let (mut times, mut columns) = Aggregates::default();
    let mut counter = XorReader::new(part(Aggregate::Counter)?).ok()?;
    while let Some((at, value)) = counter.next().ok()? {
        times.push(at);
        columns[Aggregate::Counter as usize].push(value);
    }
    let windows = times
        .get(1..times.len().checked_sub(1)?)
        .filter(|windows| !windows.is_empty())?;
    for (values, aggregate) in columns[..4].iter_mut().zip(Aggregate::ALL) {
        let mut samples = SampleBuffer::default();
        decode(ENCODING_XOR, part(aggregate)?, TimeRange::ALL, &mut samples).ok()?;
        *values = (samples.timestamps == windows).then_some(samples.values)?;
    }
    Some((times, columns))
}

fn pack_aggregates(chunk: &Chunk, (times, columns): &Aggregates, packing: Packing) -> Result<Chunk, ChunkError> {
    let count = columns[0].len();
    let mut data = begin_column(count, &mut times.clone(), &mut [count as i64]);
    let encoding = match packing {
        Packing::Compatible => {
            columns.iter().for_each(|values| floats::encode(values, &mut data));
            ENCODING_AGGREGATE_COLUMN
        }
        Packing::Dense => {
            aggregates::encode_dense(columns, &mut data);
            ENCODING_DENSE_AGGREGATE_COLUMN
        }
    };
    let column = Chunk {
        encoding,
        data: data.into(),
        ..*chunk
    };
    let decoded = aggregates::read_all(&column).ok_or(MISMATCH)?;
    let is_same = decoded.0 == *times && decoded.1.iter().zip(columns).all(|(a, b)| same_bits(a, b));
    is_same.then_some(column).ok_or(MISMATCH)
}
