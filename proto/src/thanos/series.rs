//! The codec of a series in a StoreAPI response.
//!
//! Labels are encoded and decoded in place and chunks stay opaque, so forwarding a series decodes no chunk and
//! allocates no individual label.

use super::aggregate;
use crate::protobuf::{Fault, Reader, WireError, put_bytes, put_integer, put_tag, put_varint, wire};
use bytes::Bytes;
use model::{
    error::Warning,
    label::{Labels, LabelsBuilder, escape_invalid_utf8},
    select::Chunk,
};

/// A received series, with its chunks still encoded.
#[derive(Debug, Clone, PartialEq)]
pub struct WireSeries {
    /// The labels.
    pub labels: Labels,
    /// The chunks, in wire order.
    pub chunks: Vec<Chunk>,
}

/// Why a series cannot be read.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SeriesError {
    /// The protobuf is malformed.
    #[error(transparent)]
    Wire(#[from] WireError),
    /// The label set is invalid.
    #[error("{0}")]
    Labels(String),
    /// A chunk holds neither raw samples nor the count aggregate of downsampled data.
    #[error("the chunk that starts at {0} has neither raw samples nor a count")]
    Downsampled(i64),
}

/// Returns the encoded length of a varint.
fn varint_len(value: u64) -> usize {
    (64 - (value | 1).leading_zeros() as usize).div_ceil(7)
}

/// Returns the encoded length of a field with `len` bytes of content.
fn field_len(len: usize) -> usize {
    1 + varint_len(len as u64) + len
}

/// Encodes a series with the given chunks.
pub(crate) fn encode(labels: &Labels, chunks: &[Chunk]) -> Bytes {
    let most: usize = chunks.iter().map(|chunk| chunk.data.len() + 48).sum();
    let mut out = Vec::with_capacity(labels.text_len() + 8 * labels.len() + most);
    for (name, value) in labels.iter() {
        put_tag(&mut out, 1, wire::BYTES);
        put_varint(&mut out, (field_len(name.len()) + field_len(value.len())) as u64);
        put_bytes(&mut out, 1, name.as_bytes());
        put_bytes(&mut out, 2, value.as_bytes());
    }
    for chunk in chunks {
        match chunk.encoding {
            aggregate::ENCODING => aggregate::put(&mut out, chunk),
            _ => put_raw_chunk(&mut out, chunk),
        }
    }
    Bytes::from(out)
}

/// Appends a raw chunk as an `AggrChunk`. Its type is the block format's encoding byte minus one.
fn put_raw_chunk(out: &mut Vec<u8>, chunk: &Chunk) {
    let kind = u64::from(chunk.encoding.saturating_sub(1));
    let raw_len = 1 + varint_len(kind) + field_len(chunk.data.len());
    let (min_time, max_time) = (chunk.min_time as u64, chunk.max_time as u64);
    let len = 1 + varint_len(min_time) + 1 + varint_len(max_time) + field_len(raw_len);
    put_tag(out, 2, wire::BYTES);
    put_varint(out, len as u64);
    put_integer(out, 1, min_time);
    put_integer(out, 2, max_time);
    put_tag(out, 3, wire::BYTES);
    put_varint(out, raw_len as u64);
    put_integer(out, 1, kind);
    put_bytes(out, 2, &chunk.data);
}

/// Reads the series of a frame. A series with an empty or repeated label name is skipped, so that it does not
/// fail the others. `skipped` gets a warning about the first.
pub(crate) fn decode_frame(
    frame: &[Bytes],
    builder: &mut LabelsBuilder,
    skipped: &mut Option<Warning>,
) -> Result<Vec<WireSeries>, SeriesError> {
    let mut all = Vec::with_capacity(frame.len());
    for bytes in frame {
        match decode(bytes, builder) {
            Err(SeriesError::Labels(reason)) => {
                *builder = LabelsBuilder::default();
                skipped.get_or_insert_with(|| format!("skipped series with invalid labels: {reason}").into());
            }
            series => all.push(series?),
        }
    }
    Ok(all)
}

/// Decodes a series. The chunk data shares the allocation of `bytes`.
pub(crate) fn decode(bytes: &Bytes, builder: &mut LabelsBuilder) -> Result<WireSeries, SeriesError> {
    let mut reader = Reader::new(bytes);
    let mut chunks = Vec::new();
    let within = |fault: Fault| fault.within("thanos.Series");
    while let Some(tag) = reader.tag().map_err(within)? {
        match tag.field {
            1 => {
                tag.expect(wire::BYTES).map_err(within)?;
                read_label(reader.bytes().map_err(within)?, builder)?;
            }
            2 => {
                tag.expect(wire::BYTES).map_err(within)?;
                chunks.push(read_aggregate(reader.bytes().map_err(within)?, bytes)?);
            }
            _ => reader.skip(tag).map_err(within)?,
        }
    }
    let labels = builder
        .build()
        .map_err(|error| SeriesError::Labels(error.to_string()))?;
    Ok(WireSeries { labels, chunks })
}

fn read_label(bytes: &[u8], builder: &mut LabelsBuilder) -> Result<(), SeriesError> {
    let within = |fault: Fault| fault.within("thanos.Label");
    let mut reader = Reader::new(bytes);
    let (mut name, mut value) = (&[][..], &[][..]);
    while let Some(tag) = reader.tag().map_err(within)? {
        match tag.field {
            1 | 2 => {
                tag.expect(wire::BYTES).map_err(within)?;
                let text = reader.bytes().map_err(within)?;
                if tag.field == 1 { name = text } else { value = text }
            }
            _ => reader.skip(tag).map_err(within)?,
        }
    }
    builder.push(&escape_invalid_utf8(name), &escape_invalid_utf8(value));
    Ok(())
}

fn read_aggregate(bytes: &[u8], whole: &Bytes) -> Result<Chunk, SeriesError> {
    let within = |fault: Fault| fault.within("thanos.AggrChunk");
    let mut reader = Reader::new(bytes);
    let (mut min_time, mut max_time, mut raw) = (0, 0, None);
    let mut parts = [(0, &[][..]); 5];
    while let Some(tag) = reader.tag().map_err(within)? {
        match tag.field {
            1 | 2 => {
                tag.expect(wire::VARINT).map_err(within)?;
                let time = reader.varint().map_err(within)? as i64;
                if tag.field == 1 {
                    min_time = time
                } else {
                    max_time = time
                }
            }
            3 => {
                tag.expect(wire::BYTES).map_err(within)?;
                raw = Some(merge_chunk(raw.unwrap_or_default(), reader.bytes().map_err(within)?)?);
            }
            field @ aggregate::FIRST_FIELD..=aggregate::LAST_FIELD => {
                tag.expect(wire::BYTES).map_err(within)?;
                let part = &mut parts[(field - aggregate::FIRST_FIELD) as usize];
                *part = merge_chunk(*part, reader.bytes().map_err(within)?)?;
            }
            _ => reader.skip(tag).map_err(within)?,
        }
    }
    let parts = parts.map(|(kind, data)| (!data.is_empty()).then(|| (encoding_of(kind), data)));
    let (encoding, data) = match (raw, parts) {
        (Some((kind, data)), _) => (encoding_of(kind), whole.slice_ref(data)),
        (None, [Some(_), ..]) => (aggregate::ENCODING, aggregate::join(parts)),
        (None, _) => return Err(SeriesError::Downsampled(min_time)),
    };
    Ok(Chunk {
        min_time,
        max_time,
        encoding,
        data,
    })
}

/// Converts a StoreAPI chunk type to the encoding byte of the block format. A type that is too large maps to an
/// encoding that the chunk decoder reports as unknown.
fn encoding_of(kind: u64) -> u8 {
    kind.saturating_add(1).min(u64::from(aggregate::ENCODING - 1)) as u8
}

/// Merges one occurrence of a `Chunk` message into the type and data read so far.
fn merge_chunk<'a>((mut kind, mut data): (u64, &'a [u8]), bytes: &'a [u8]) -> Result<(u64, &'a [u8]), SeriesError> {
    let within = |fault: Fault| fault.within("thanos.Chunk");
    let mut reader = Reader::new(bytes);
    while let Some(tag) = reader.tag().map_err(within)? {
        match tag.field {
            1 => {
                tag.expect(wire::VARINT).map_err(within)?;
                kind = reader.varint().map_err(within)?;
            }
            2 => {
                tag.expect(wire::BYTES).map_err(within)?;
                data = reader.bytes().map_err(within)?;
            }
            _ => reader.skip(tag).map_err(within)?,
        }
    }
    Ok((kind, data))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn chunk(min_time: i64, max_time: i64, encoding: u8, data: &'static [u8]) -> Chunk {
        Chunk {
            min_time,
            max_time,
            encoding,
            data: Bytes::from_static(data),
        }
    }

    #[test]
    fn series_encoding_matches_the_protocol() {
        let labels = Labels::new([("a", "1")]).unwrap();
        let bytes = encode(&labels, &[chunk(1, 300, 2, b"xy")]);
        let expected = [
            0x0a, 6, 0x0a, 1, b'a', 0x12, 1, b'1', // label
            0x12, 13, 0x08, 1, 0x10, 0xac, 0x02, 0x1a, 6, 0x08, 1, 0x12, 2, b'x', b'y',
        ];
        assert_eq!(&bytes[..], expected);
    }

    #[test]
    fn aggregate_chunk_without_a_count_is_an_error() {
        // A chunk with only the sum aggregate.
        let bytes = Bytes::from_static(&[0x12, 8, 0x08, 7, 0x2a, 4, 0x12, 2, b'x', b'y']);
        assert_eq!(
            decode(&bytes, &mut LabelsBuilder::default()),
            Err(SeriesError::Downsampled(7))
        );
    }

    #[test]
    fn a_series_with_invalid_labels_is_skipped_with_a_warning() {
        let labels = Labels::new([("a", "1")]).unwrap();
        let invalid = Bytes::from_static(b"\x0a\x06\x0a\x01b\x12\x012\x0a\x06\x0a\x01b\x12\x013");
        let (frame, mut warnings) = ([invalid.clone(), encode(&labels, &[]), invalid], None);
        let read = decode_frame(&frame, &mut LabelsBuilder::default(), &mut warnings).unwrap();
        assert_eq!(
            read,
            [WireSeries {
                labels,
                chunks: Vec::new()
            }]
        );
        assert_eq!(
            warnings.unwrap(),
            "skipped series with invalid labels: duplicated label b"
        );
    }

    #[test]
    fn a_value_that_is_not_utf8_is_escaped() {
        let bytes = Bytes::from_static(b"\x0a\x06\x0a\x01c\x12\x01\xff");
        let series = decode(&bytes, &mut LabelsBuilder::default()).unwrap();
        assert_eq!(series.labels.get("c"), Some(&*escape_invalid_utf8(b"\xff")));
    }

    proptest! {
        #[test]
        fn series_round_trip(
            labels in proptest::collection::btree_map("[a-z]{1,4}", "[ -ü]{1,200}", 0..5),
            times in proptest::collection::vec((any::<i64>(), any::<i64>(), 1u8..7), 0..4),
        ) {
            let labels = Labels::new(labels).unwrap();
            let chunks: Vec<Chunk> = times.into_iter().map(|(min, max, kind)| chunk(min, max, kind, b"some bytes")).collect();
            let read = decode(&encode(&labels, &chunks), &mut LabelsBuilder::default()).unwrap();
            prop_assert_eq!(read, WireSeries { labels, chunks });
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = decode(&Bytes::from(bytes), &mut LabelsBuilder::default());
        }
    }
}
