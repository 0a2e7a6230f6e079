//! The write-ahead log of one connection: one record per request, fsynced before the response.

use std::{
    fs::File,
    io::{self, Write},
    path::Path,
};

/// Size of a record's header: length and checksum.
const HEADER_BYTES: usize = 8;

/// A log writer. Samples are grouped into runs of consecutive series numbers with one timestamp. Each value is XORed
/// with the series' previous value and stored without its leading and trailing zero bytes.
pub(super) struct Log {
    file: File,
    record: Vec<u8>,
    /// The offset of the current run in `record`, and the series number and timestamp that would extend it.
    run: usize,
    next: (u32, i64),
}

impl Log {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: File::create_new(path)?,
            record: vec![0; HEADER_BYTES],
            run: 0,
            next: (0, 0),
        })
    }

    /// Appends a sample of series `number`; `change` is its value XOR the previous value.
    #[inline]
    pub(super) fn push(&mut self, number: u32, at: i64, change: u64) {
        if self.run == 0 || self.next != (number, at) {
            self.end_run();
            self.run = self.record.len();
            self.record.extend_from_slice(&number.to_le_bytes());
            self.record.extend_from_slice(&[0; 4]);
            self.record.extend_from_slice(&at.to_le_bytes());
            self.next = (number, at);
        }
        self.next.0 += 1;
        // An unchanged value takes only the tag byte.
        let trailing = change.trailing_zeros().min(63) / 8;
        let bytes = change >> (8 * trailing);
        let len = (71 - bytes.leading_zeros()) / 8;
        self.record.push((trailing << 4 | len) as u8);
        let end = self.record.len() + len as usize;
        self.record.extend_from_slice(&bytes.to_le_bytes());
        self.record.truncate(end);
    }

    fn end_run(&mut self) {
        if self.run > 0 {
            let first = &self.record[self.run..self.run + 4];
            let first = first.iter().rfold(0, |number, byte| number << 8 | u32::from(*byte));
            let count = (self.next.0 - first).to_le_bytes();
            self.record[self.run + 4..self.run + 8].copy_from_slice(&count);
        }
    }

    /// Finishes the record, writes it and fsyncs the file.
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.end_run();
        let (header, payload) = self.record.split_at_mut(HEADER_BYTES);
        header[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
        header[4..].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        self.file.write_all(&self.record)?;
        self.record.truncate(HEADER_BYTES);
        self.run = 0;
        self.file.sync_data()
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;

    fn number<const N: usize>(bytes: &mut &[u8]) -> u64 {
        let (number, rest) = bytes.split_first_chunk::<N>().unwrap();
        *bytes = rest;
        number.iter().rfold(0, |number, byte| number << 8 | u64::from(*byte))
    }

    /// Decodes a log into (series, timestamp, XOR of values) tuples.
    pub(in crate::benchmark::floor) fn read(mut log: &[u8]) -> Vec<(u32, i64, u64)> {
        let mut samples = Vec::new();
        while !log.is_empty() {
            let (len, crc) = (number::<4>(&mut log), number::<4>(&mut log));
            let (mut record, rest) = log.split_at(len as usize);
            assert_eq!(u64::from(crc32c::crc32c(record)), crc);
            while !record.is_empty() {
                let (first, count) = (number::<4>(&mut record), number::<4>(&mut record));
                let at = number::<8>(&mut record) as i64;
                for series in first..first + count {
                    let tag = number::<1>(&mut record);
                    let (bytes, rest) = record.split_at((tag & 15) as usize);
                    let value = bytes.iter().rfold(0, |value, byte| value << 8 | u64::from(*byte));
                    samples.push((series as u32, at, value << (8 * (tag >> 4))));
                    record = rest;
                }
            }
            log = rest;
        }
        samples
    }

    #[test]
    fn logged_samples_are_read_back_unchanged() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("log");
        let mut log = Log::create(&path).unwrap();
        let samples = [
            (0, 10, 0),
            (1, 10, 1),
            (2, 10, u64::MAX),
            (3, 11, 1 << 63),
            (7, 11, 0xff00),
            (7, 12, 0x1234_5600_0000),
        ];
        for part in samples.chunks(4) {
            part.iter()
                .for_each(|&(number, at, change)| log.push(number, at, change));
            log.sync().unwrap();
        }
        assert_eq!(read(&std::fs::read(&path).unwrap()), samples);
    }
}
