//! Fuzzes the readers of the two files of a columnar shard.
#![no_main]
#[path = "../columnar.rs"]
mod columnar;
#[path = "../seeds.rs"]
mod seeds;

libfuzzer_sys::fuzz_target!(init: seeds::write(columnar::shard_seeds()), |bytes: &[u8]| {
    columnar::shard(bytes);
});
