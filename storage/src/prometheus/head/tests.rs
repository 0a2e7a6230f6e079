use super::*;
use crate::chunk::{encode_samples, put_uvarint, put_varint};
use model::env::memory::MemoryFs;

fn series(reference: u64) -> Vec<u8> {
    [&[1][..], &reference.to_be_bytes(), b"\x01\x01a\x01b"].concat()
}

fn sample(reference: u64, at: Timestamp) -> Vec<u8> {
    let value = 1f64.to_be_bytes();
    [&[2][..], &reference.to_be_bytes(), &at.to_be_bytes(), &[0, 0], &value].concat()
}

fn limit(at: Timestamp) -> Vec<u8> {
    [&[14][..], &at.to_be_bytes()].concat()
}

fn log(records: &[Vec<u8>]) -> Vec<u8> {
    let frame = |record: &Vec<u8>| {
        let (len, checksum) = (record.len() as u16, crc32c::crc32c(record));
        [&[1][..], &len.to_be_bytes(), &checksum.to_be_bytes(), record].concat()
    };
    records.iter().flat_map(frame).collect()
}

/// A file of head chunks, each given by its series reference and its timestamps.
fn chunks(all: &[(u64, Log, &[Timestamp])]) -> Vec<u8> {
    let mut file = vec![0x01, 0x30, 0xbc, 0x91, 1, 0, 0, 0];
    for (reference, log, times) in all {
        let mut samples = SampleBuffer::default();
        times.iter().for_each(|at| samples.push_float(*at, 1.0));
        let chunk = encode_samples(&samples).remove(0);
        let header = [*reference, chunk.min_time as u64, chunk.max_time as u64];
        let mut entry = header.map(u64::to_be_bytes).concat();
        entry.push(chunk.encoding | if *log == Log::OutOfOrder { 0x80 } else { 0 });
        put_uvarint(&mut entry, chunk.data.len() as u64);
        entry.extend_from_slice(&chunk.data);
        file.extend([&entry[..], &crc32c::crc32c(&entry).to_be_bytes()].concat());
    }
    file
}

/// Replays a directory whose blocks end at `min_time`, and returns the timestamps of its samples.
fn replayed(min_time: Timestamp, files: &[(&str, Vec<u8>)]) -> (Vec<Timestamp>, HeadReport, Summary) {
    let (fs, data) = (MemoryFs::new(), Path::new("/data"));
    for (name, bytes) in files {
        let path = data.join(name);
        fs.create_dir(path.parent().unwrap()).unwrap();
        fs.create(&path).unwrap().append(bytes).unwrap();
    }
    let mut times = Vec::new();
    let visit = |_: &Labels, samples: &SampleBuffer| times.extend_from_slice(&samples.timestamps);
    let (report, summary) = replay(&fs, data, min_time, &mut |_, _| None, visit).unwrap();
    (times, report, summary)
}

#[test]
fn later_of_the_checkpoints_limit_and_the_end_of_the_blocks_limits_in_order_samples() {
    let files = [
        ("wal/checkpoint.00000000/00000000", log(&[limit(100), series(1)])),
        ("wal/00000001", log(&[99, 100, 150].map(|at| sample(1, at)))),
        ("wbl/00000000", log(&[sample(1, 5)])),
        (
            "chunks_head/000001",
            chunks(&[(1, Log::InOrder, &[70, 80]), (1, Log::OutOfOrder, &[7])]),
        ),
    ];
    for (min_time, expected, truncated) in [(50, &[5, 7, 100, 150][..], 3), (120, &[5, 7, 150], 0)] {
        let (times, report, summary) = replayed(min_time, &files);
        assert_eq!(times, expected);
        assert_eq!(report.damage, [""; 0]);
        assert_eq!(summary.skipped(Skip::Truncated), truncated);
    }
}

#[test]
fn malformed_limit_is_damage_and_hides_no_sample() {
    let records = [[limit(100), vec![0]].concat(), series(1), sample(1, 99)];
    let (times, report, _) = replayed(0, &[("wal/checkpoint.00000000/00000000", log(&records))]);
    assert_eq!((times, report.damage.len()), (vec![99], 1));
}

#[test]
fn series_with_several_references_keeps_the_samples_of_all() {
    // The series returned as 2. After a restart, Prometheus wrote its chunks and samples as 1 again.
    let mapped = chunks(&[
        (1, Log::OutOfOrder, &[3]),
        (2, Log::InOrder, &[20, 30]),
        (2, Log::OutOfOrder, &[4]),
        (1, Log::InOrder, &[40, 50]),
    ]);
    let mut records = vec![series(1), series(2)];
    records.extend([(2, 20), (2, 30), (2, 40), (1, 50), (1, 60)].map(|(reference, at)| sample(reference, at)));
    records.extend([series(1), series(3), sample(3, 70)]);
    let files = [("wal/00000000", log(&records)), ("chunks_head/000001", mapped)];
    let (times, _, summary) = replayed(0, &files);
    assert_eq!(times, [3, 4, 20, 30, 40, 50, 60, 70]);
    assert_eq!(summary.skipped_samples, BTreeMap::from([(Skip::Copy, 4)]));
}

#[test]
fn tombstone_for_all_time_ends_a_series_and_its_labels_can_return() {
    let mut tombstone = [&[3][..], &1u64.to_be_bytes()].concat();
    put_varint(&mut tombstone, Timestamp::MIN);
    put_varint(&mut tombstone, Timestamp::MAX);
    let records = [series(1), sample(1, 10), tombstone, series(2), sample(2, 20)];
    let (times, _, summary) = replayed(0, &[("wal/00000000", log(&records))]);
    assert_eq!((times, summary.skipped(Skip::Evicted)), (vec![20], 1));
}
