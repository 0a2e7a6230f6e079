//! Our snappy decoder must agree with the `snap` crate.
#![no_main]
#[path = "../seeds.rs"]
mod seeds;

use proto::compression::{Decompressor, Encoding, snappy};

const LIMIT: usize = 1 << 20;

fn decompress(bytes: &[u8]) {
    let mut decompressor = Decompressor::default();
    // The buffer is reused, so fill it first to check that an earlier body does not leak into the output.
    decompressor
        .decompress(Encoding::Snappy, &snappy(&[0xaa; 512]), LIMIT)
        .unwrap();
    let ours = decompressor.decompress(Encoding::Snappy, bytes, LIMIT).ok();
    let fits = snap::raw::decompress_len(bytes).is_ok_and(|len| len <= LIMIT);
    let theirs = fits
        .then(|| snap::raw::Decoder::new().decompress_vec(bytes).ok())
        .flatten();
    assert_eq!(ours, theirs.as_deref());
}

libfuzzer_sys::fuzz_target!(
    init: seeds::write([snappy(include_bytes!("snappy.rs")), snappy(&b"abc".repeat(100))]),
    |bytes: &[u8]| decompress(bytes)
);
