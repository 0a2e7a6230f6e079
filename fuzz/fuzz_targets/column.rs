//! Fuzzes the decoder of float columns.
#![no_main]
#[path = "../columnar.rs"]
mod columnar;
#[path = "../seeds.rs"]
mod seeds;

libfuzzer_sys::fuzz_target!(init: seeds::write([columnar::column_seed()]), |bytes: &[u8]| {
    columnar::column(bytes);
});
