//! Re-encodes the chunks of blocks written by Prometheus and Thanos, and compares them byte for byte.

use crate::golden::unpack;
use model::{env::Fs as _, histogram::ResetHint, label::Labels, sample::SampleBuffer, time::TimeRange};
use std::path::Path;
use storage::{
    block::Block,
    chunk::{self, ENCODING_XOR, HistogramChunk, XorAppender},
    disk::Disk,
    index::{ChunkRef, RawSeries},
};

/// The flags byte of a histogram chunk with no counter reset before it.
const NOT_RESET: u8 = 0b0100_0000;

/// Every complete raw block of a bucket.
fn raw_blocks(bucket: &Path) -> Vec<Block> {
    let mut blocks = Vec::new();
    for entry in Disk.list(bucket).unwrap() {
        let dir = bucket.join(&entry.name);
        if entry.is_dir && dir.join("meta.json").exists() {
            let block = Block::open(&Disk, &dir).unwrap();
            if block.meta().resolution() == 0 {
                blocks.push(block);
            }
        }
    }
    blocks
}

/// Calls `visit` with each series of a block.
fn each_series(block: &Block, mut visit: impl FnMut(&Labels, &[ChunkRef])) {
    let reader = block.index().series();
    let mut series = RawSeries::default();
    for id in block.index().matching(&[]).unwrap().ids {
        reader.read(id, &mut series).unwrap();
        visit(&reader.labels(&series).unwrap(), &series.chunks);
    }
}

/// How many chunks were compared.
#[derive(Default)]
struct Compared {
    floats: usize,
    histograms: usize,
    /// Histogram chunks whose counter reset header also matches.
    flags_equal: usize,
}

#[test]
#[ignore = "needs NARTHEX_SHARED"]
fn reencoded_chunks_are_byte_identical() {
    let (_dir, bucket) = unpack("raw");
    let mut compared = Compared::default();
    for block in raw_blocks(&bucket) {
        each_series(&block, |labels, chunks| {
            let mut previous: Option<HistogramChunk> = None;
            for reference in chunks {
                let frame = block.chunk(reference).unwrap();
                let context = format!("block {} {labels} at {}", block.meta().ulid, reference.min_time);
                let mut samples = SampleBuffer::default();
                chunk::decode(frame.encoding, &frame.data, TimeRange::ALL, &mut samples).unwrap();
                let count = chunk::sample_count(frame.encoding, &frame.data).unwrap();
                assert_eq!(samples.len(), usize::from(count), "{context}");
                if frame.encoding == ENCODING_XOR {
                    previous = None;
                    compared.floats += 1;
                    compare_floats(&samples, &frame.data, &context);
                } else {
                    let encoded = reencode(&samples, previous.as_ref(), &context);
                    assert_eq!(encoded.encoding(), frame.encoding, "{context}");
                    compared.histograms += 1;
                    compared.flags_equal += usize::from(compare_histograms(&encoded, &frame.data, &context));
                    previous = Some(encoded);
                }
            }
        });
    }
    let Compared {
        floats,
        histograms,
        flags_equal,
    } = compared;
    assert!(
        floats > 500 && histograms > 500,
        "{floats} float chunks, {histograms} histogram chunks"
    );
    assert!(
        flags_equal * 20 > histograms * 19,
        "only {flags_equal} of {histograms} know the same about resets"
    );
}

fn compare_floats(samples: &SampleBuffer, bytes: &[u8], context: &str) {
    let (mut appender, mut data) = (XorAppender::new(), Vec::new());
    for (&at, &value) in samples.timestamps.iter().zip(&samples.values) {
        appender.append(&mut data, at, value);
    }
    assert_eq!(bytes, &data[..], "{context}");
    assert_eq!(XorAppender::resume(bytes).unwrap().len(), data.len(), "{context}");
}

/// Re-encodes the histograms of one chunk, asserting that they still fit in one.
fn reencode(samples: &SampleBuffer, previous: Option<&HistogramChunk>, context: &str) -> HistogramChunk {
    let mut encoded: Option<HistogramChunk> = None;
    for (index, sample) in samples.histograms.iter().enumerate() {
        let mut histogram = (*sample.histogram).clone();
        // In remote write, only gauge histograms carry a reset hint.
        if histogram.reset_hint != ResetHint::Gauge {
            histogram.reset_hint = ResetHint::Unknown;
        }
        match &mut encoded {
            None => encoded = Some(HistogramChunk::begin(sample.at, &histogram, previous)),
            Some(encoded) => assert!(
                encoded.append(sample.at, &histogram),
                "{context}: sample {index} refused"
            ),
        }
    }
    encoded.unwrap()
}

/// Asserts that the chunks are equal except for the counter reset header, and returns whether that matches too.
fn compare_histograms(encoded: &HistogramChunk, bytes: &[u8], context: &str) -> bool {
    // A writer that did not see the previous chunk records "unknown" where we record "no reset".
    let (flags, known) = (bytes[2], encoded.data()[2]);
    assert!(
        flags == known || (flags == 0 && known == NOT_RESET),
        "{context}: {flags:#x} {known:#x}"
    );
    assert_eq!(bytes[..2], encoded.data()[..2], "{context}");
    assert_eq!(bytes[3..], encoded.data()[3..], "{context}");
    let resumed = HistogramChunk::resume(encoded.encoding(), bytes).unwrap();
    assert_eq!(resumed.data(), bytes, "{context}");
    flags == known
}

#[test]
#[ignore = "needs NARTHEX_SHARED"]
fn meta_stats_match_block_contents() {
    let (_dir, bucket) = unpack("raw");
    for block in raw_blocks(&bucket) {
        let (mut series, mut chunks, mut floats, mut histograms) = (0, 0, 0, 0);
        each_series(&block, |_, refs| {
            series += 1;
            chunks += refs.len() as u64;
            for reference in refs {
                let frame = block.chunk(reference).unwrap();
                let mut samples = SampleBuffer::default();
                chunk::decode(frame.encoding, &frame.data, TimeRange::ALL, &mut samples).unwrap();
                floats += samples.timestamps.len() as u64;
                histograms += samples.histograms.len() as u64;
            }
        });
        let stats = &block.meta().stats;
        assert_eq!(
            (series, chunks),
            (stats.num_series, stats.num_chunks),
            "{}",
            block.meta().ulid
        );
        assert_eq!(
            (floats, histograms),
            (stats.num_float_samples, stats.num_histogram_samples),
            "{}",
            block.meta().ulid
        );
    }
}
