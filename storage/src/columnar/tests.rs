use super::*;
use crate::chunk::{
    column::{SLICE_MS, expand_all},
    encode_samples,
};
use model::{
    env::{Fs as _, memory::MemoryFs},
    label::Labels,
    sample::SampleBuffer,
    select::Chunk,
    time::TimeRange,
};
use std::{path::Path, sync::Arc};

type Series = Vec<(Labels, Vec<Chunk>)>;

/// Series with three schedules and two sets of label names, whose values do not compress.
fn series(count: i64, scrapes: i64, interval: i64) -> Series {
    let one = |number: i64| {
        let mut samples = SampleBuffer::default();
        for scrape in 0..scrapes {
            let bits = xxhash_rust::xxh3::xxh3_64(&(number << 32 | scrape).to_le_bytes());
            samples.push_float(scrape * interval + number % 3 - SLICE_MS, f64::from_bits(bits));
        }
        let labels = Labels::empty().with("__name__", &format!("m{number:03}"));
        (
            labels.with(["größe", "job"][number as usize % 2], "a\n"),
            encode_samples(&samples),
        )
    };
    (0..count).map(one).collect()
}

fn write(series: &Series, shard_series: usize) -> (MemoryFs, Vec<Shard>) {
    let (fs, range) = (
        MemoryFs::new(),
        TimeRange::new(-SLICE_MS, series[2].1.last().unwrap().max_time),
    );
    let mut writer = Writer::create(
        Arc::new(fs.clone()),
        Path::new("/b"),
        range,
        shard_series,
        crate::chunk::column::Packing::Dense,
    )
    .unwrap();
    series
        .iter()
        .for_each(|(labels, chunks)| writer.add(labels, chunks).unwrap());
    assert!(writer.add(&series[0].0, &series[0].1).is_err());
    (fs, writer.finish().unwrap())
}

fn read(fs: &MemoryFs, shards: &[Shard]) -> io::Result<Series> {
    let (reader, mut all) = (Reader::new(fs, Path::new("/b"), shards.to_vec()), Series::new());
    for shard in 0..shards.len() {
        for id in reader.series_of(shard)? {
            let (labels, chunks) = reader.series(id)?;
            let chunks: io::Result<Vec<_>> = chunks.iter().map(|chunk| reader.chunk(id, chunk)).collect();
            all.push((labels, expand_all(&chunks?, TimeRange::ALL).unwrap()));
        }
    }
    Ok(all)
}

#[test]
fn series_round_trip_through_several_shards_slices_and_pages() {
    for interval in [60_000, SLICE_MS] {
        let series = series(50, 3000, interval);
        let (fs, shards) = write(&series, 20);
        assert_eq!(read(&fs, &shards).unwrap(), series);
        let name = [Matcher::equal("__name__", "m039")];
        assert_eq!(
            Vec::from_iter(shards.iter().map(|shard| shard.may_match(&name))),
            [false, true, false]
        );
    }
}

#[test]
fn every_flipped_bit_is_corrected_and_without_parity_is_an_error() {
    let series = series(4, 5, 1000);
    let (fs, shards) = write(&series, 10);
    let [table, columns] = ["/b/series/000001", "/b/columns/000001"].map(Path::new);
    let put = |path, bytes: &[u8]| crate::file::replace(&fs, path, bytes).unwrap();
    for has_parity in [true, false] {
        for path in [table, columns] {
            let intact = fs.read(path).unwrap();
            assert_eq!(read(&fs, &shards).unwrap(), series);
            for bit in 0..8 * intact.len() {
                let mut flipped = intact.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                if has_parity {
                    put(path, &flipped);
                    assert_eq!(read(&fs, &shards).unwrap(), series);
                    continue;
                }
                for bytes in [&flipped[..], &intact[..bit / 8]] {
                    put(path, bytes);
                    assert_eq!(read(&fs, &shards).unwrap_err().kind(), io::ErrorKind::InvalidData);
                }
            }
            put(path, &intact);
        }
        // Cut the file to what earlier releases wrote.
        let directory = Table::parse(&fs.read(table).unwrap().into(), &shards[0])
            .unwrap()
            .directory;
        put(
            columns,
            &fs.read(columns).unwrap()[..directory.parity(0).start as usize],
        );
    }
}
