//! Fuzzes the decoders of float and aggregate columns.
#![no_main]
#[path = "../columnar.rs"]
mod columnar;
#[path = "../seeds.rs"]
mod seeds;

libfuzzer_sys::fuzz_target!(init: seeds::write([columnar::column_seed(), columnar::aggregates_seed()]), |bytes: &[u8]| {
    columnar::column(bytes);
    columnar::aggregates(bytes);
});
