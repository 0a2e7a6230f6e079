//! Fuzzes the chunk decoders. The first byte of the input selects the chunk encoding.
#![no_main]
#[path = "../readers.rs"]
mod readers;
#[path = "../samples.rs"]
mod samples;
#[path = "../seeds.rs"]
mod seeds;

use model::sample::SampleBuffer;
use storage::chunk;

/// Returns valid float and histogram chunks, with and without start timestamps, for the initial corpus.
fn seeds() -> Vec<Vec<u8>> {
    let mut seeds = Vec::new();
    for (start, integer) in [(0, true), (0, false), (1, true), (1, false)] {
        let mut buffer = SampleBuffer::default();
        for step in 1..20 {
            buffer.push_float(step * 15_000 + step % 3, (step * step) as f64 / 3.0);
        }
        for mut sample in samples::batch(1_000_000).histograms.into_iter().take(2) {
            (sample.start, std::sync::Arc::make_mut(&mut sample.histogram).integer) = (start, integer);
            buffer.histograms.push(sample);
        }
        let chunks = chunk::encode_samples(&buffer);
        seeds.extend(chunks.iter().map(|chunk| [&[chunk.encoding], &chunk.data[..]].concat()));
    }
    seeds
}

libfuzzer_sys::fuzz_target!(init: seeds::write(seeds()), |bytes: &[u8]| readers::chunk(bytes));
