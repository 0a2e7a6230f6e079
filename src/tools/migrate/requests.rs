//! Turns a spool into the bodies of remote write requests.

use super::spool::Spool;
use anyhow::{Context as _, Result};
use bytes::Bytes;
use model::sample::{FloatSample, SampleBuffer};
use proto::{
    compression::snappy,
    remote_write::encode::{Points, V2Encoder},
};
use storage::chunk::decode_run;

/// The size of a request in floats, unless the server wants smaller ones. A histogram and a label count as several.
pub(super) const REQUEST_SIZE: usize = 50_000;
const HISTOGRAM_SIZE: usize = 32;
const LABEL_SIZE: usize = 2;

/// Passes `send` requests of at most `request_size`, until it fails. Returns the number of samples.
pub(super) fn encode(spool: &Spool, request_size: usize, mut send: impl FnMut(Bytes) -> Result<()>) -> Result<u64> {
    let (mut encoder, mut size, mut count) = (V2Encoder::default(), 0, 0);
    let (mut samples, mut floats) = (SampleBuffer::default(), Vec::new());
    for hash in spool.hashes() {
        for (labels, chunks) in spool.group(hash)? {
            samples.clear();
            let chunks = chunks.iter().map(|chunk| (chunk.encoding, &*chunk.data));
            decode_run(chunks, spool.range, &mut samples).with_context(|| format!("a chunk of {labels}"))?;
            count += samples.len() as u64;
            floats.clear();
            floats.extend(samples.timestamps.iter().enumerate().map(|(index, at)| FloatSample {
                at: *at,
                value: samples.values[index],
                start: samples.starts.get(index).copied().unwrap_or(0),
            }));
            let of_floats = floats.chunks(request_size).map(|floats| Points {
                floats,
                ..Points::default()
            });
            let of_histograms =
                (samples.histograms.chunks(request_size.div_ceil(HISTOGRAM_SIZE))).map(|histograms| Points {
                    histograms,
                    ..Points::default()
                });
            for points in of_floats.chain(of_histograms) {
                let added = points.floats.len() + points.histograms.len() * HISTOGRAM_SIZE + labels.len() * LABEL_SIZE;
                if size > 0 && size + added > request_size {
                    send(snappy(&encoder.finish()).into())?;
                    size = 0;
                }
                encoder.series(labels.iter(), points, None);
                size += added;
            }
        }
    }
    if size > 0 {
        send(snappy(&encoder.finish()).into())?;
    }
    Ok(count)
}
