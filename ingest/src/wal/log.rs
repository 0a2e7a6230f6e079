//! The in-memory side of the WAL, where records are encoded in commit order.
//!
//! A commit holds it under one lock. Encoded records are buffered in parts until the commit submits them.

use super::{
    floats::{FloatsEncoder, FloatsScratch},
    format::{RECORD_HEADER_BYTES, RecordHeader, RecordKind},
    late::LateNotes,
    repeats::Repeats,
    tombstones::Deletion,
};
use model::{
    tenant::Tenant,
    time::{TimeRange, Timestamp},
};

/// The longest time that a segment spans. Values depend only on their own segment, so this bounds what damage costs.
const SEGMENT_MS: u64 = 15 * 60_000;

/// The age up to which samples count towards [`SEGMENT_MS`]. An import of history would start a segment with every
/// request.
const BACKLOG_MS: i64 = 3 * 3_600_000;

/// Encoded records that belong to one segment.
#[derive(Debug, Default)]
pub(crate) struct Part {
    /// Whether this part starts a new segment.
    pub(crate) starts_segment: bool,
    pub(crate) bytes: Vec<u8>,
    /// The sequence number of the first record; for an empty part, that of the next record.
    pub(crate) first_sequence: u64,
    /// The sequence number of the last record; for an empty part, that of the preceding record.
    pub(crate) last_sequence: u64,
}

/// Encodes records into memory buffers.
#[derive(Debug)]
pub(crate) struct Log {
    /// The sequence number of the last record.
    sequence: u64,
    /// Incremented for each self-contained segment. A float is encoded against its series' previous value only if that
    /// was logged in the same epoch.
    epoch: u32,
    /// Bytes encoded for the current segment.
    segment_bytes: u64,
    segment_bytes_max: u64,
    /// The parts not yet submitted. Records are appended to the last.
    parts: Vec<Part>,
    /// Bytes in `parts`.
    pending_bytes: usize,
    /// An empty buffer that the WAL writer has finished with, kept for reuse.
    free_buffer: Vec<u8>,
    scratch: FloatsScratch,
    repeats: Repeats,
    late: LateNotes,
    /// The time of the newest sample, unless it was history.
    newest: Option<Timestamp>,
    /// The clock and `newest` at the first commit of the current segment.
    began_at: Option<Timestamp>,
    began_with: Option<Timestamp>,
}

/// Maximum capacity of a buffer that is kept for reuse.
const FREE_BUFFER_BYTES_MAX: usize = 8 << 20;

impl Log {
    /// Returns a log whose first record has number `sequence + 1` and starts a segment.
    pub(crate) fn new(sequence: u64, segment_bytes_max: u64) -> Self {
        let mut log = Self {
            sequence,
            epoch: 0,
            segment_bytes: 0,
            segment_bytes_max,
            parts: Vec::new(),
            pending_bytes: 0,
            free_buffer: Vec::new(),
            scratch: FloatsScratch::default(),
            repeats: Repeats::default(),
            late: LateNotes::default(),
            newest: None,
            began_at: None,
            began_with: None,
        };
        log.roll();
        log
    }

    /// Takes over the series records that earlier processes logged only once.
    pub(crate) fn inherit(&mut self, repeats: Repeats) {
        self.repeats = repeats;
        self.repeats.release();
    }

    /// Returns whether the current segment has a record.
    pub(crate) fn has_records(&self) -> bool {
        self.segment_bytes > 0
    }

    /// Returns the sequence number of the last record.
    pub(crate) fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Returns the current epoch, which starts at 1 and grows with each self-contained segment.
    pub(crate) fn epoch(&self) -> u32 {
        self.epoch
    }

    /// Returns the bytes not yet submitted.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes
    }

    /// Starts a new, self-contained segment.
    pub(crate) fn roll(&mut self) {
        self.epoch += 1;
        self.segment_bytes = 0;
        (self.began_at, self.began_with) = (None, None);
        self.repeats.release();
        self.late.begin_segment();
        self.push_part(true);
    }

    /// Starts a new segment if the current one spans [`SEGMENT_MS`], by the clock or by the samples of a sender that
    /// catches up. `newest` is the time of the committing tenant's newest sample.
    pub(crate) fn advance(&mut self, now: Timestamp, newest: Timestamp) {
        if newest >= now.saturating_sub(BACKLOG_MS) {
            self.newest = self.newest.max(Some(newest.min(now)));
        }
        let is_over = |began: Option<Timestamp>, at: Option<Timestamp>| {
            began
                .zip(at)
                .is_some_and(|(began, at)| began.abs_diff(at) >= SEGMENT_MS)
        };
        if self.has_records() && (is_over(self.began_at, Some(now)) || is_over(self.began_with, self.newest)) {
            self.roll();
        }
        if !self.has_records() {
            (self.began_at, self.began_with) = (None, None);
        }
        (self.began_at, self.began_with) = (self.began_at.or(Some(now)), self.began_with.or(self.newest));
    }

    /// Logs the second copy of every series record that has none.
    pub(crate) fn repeat_all(&mut self) {
        self.repeats.release();
        self.repeat_due();
    }

    fn repeat_due(&mut self) {
        while let Some(payload) = self.repeats.take_due() {
            let begin = self.begin();
            self.extend(&payload);
            self.complete(begin, RecordHeader::of_repeat);
        }
    }

    fn push_part(&mut self, starts_segment: bool) {
        let (first_sequence, last_sequence) = (self.sequence + 1, self.sequence);
        self.parts.push(Part {
            starts_segment,
            bytes: std::mem::take(&mut self.free_buffer),
            first_sequence,
            last_sequence,
        });
    }

    /// Prepares for the records of one commit, starting a new segment if the current one is full.
    pub(crate) fn prepare(&mut self) {
        if self.segment_bytes >= self.segment_bytes_max {
            self.roll();
        } else if self.parts.is_empty() {
            self.push_part(false);
        }
        self.repeat_due();
        self.note_late();
    }

    /// Logs the notes of late samples that are due. A note is a tombstone that deletes nothing.
    pub(crate) fn note_late(&mut self) {
        for (tenant, range) in self.late.take_due(self.segment_bytes) {
            let selectors = Vec::new();
            self.record(RecordKind::Tombstones, 0, |out| {
                Deletion {
                    tenant,
                    selectors,
                    range,
                }
                .encode(out)
            });
        }
    }

    /// Adds a record of a tenant's late samples, whose times lie in `range`.
    pub(crate) fn late(&mut self, tenant: &Tenant, range: TimeRange, durable: u64, payload: &[u8]) {
        self.record(RecordKind::OutOfOrder, durable, |out| out.extend_from_slice(payload));
        self.late.add(tenant, range, self.segment_bytes);
    }

    /// Like [`Self::record`] for a series record, which is logged again later.
    pub(crate) fn series(&mut self, durable: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let begin = self.begin();
        if let Some(part) = self.parts.last_mut() {
            write(&mut part.bytes);
            self.repeats.add(&part.bytes[begin + RECORD_HEADER_BYTES..]);
        }
        self.end(begin, RecordKind::Series, durable);
        self.repeat_due();
    }

    /// Adds a record whose payload `write` appends to the buffer. Call [`Self::prepare`] first.
    pub(crate) fn record(&mut self, kind: RecordKind, durable: u64, write: impl FnOnce(&mut Vec<u8>)) {
        let begin = self.begin();
        if let Some(part) = self.parts.last_mut() {
            write(&mut part.bytes);
        }
        self.end(begin, kind, durable);
    }

    /// Reserves a record's header and returns the record's offset.
    pub(crate) fn begin(&mut self) -> usize {
        self.prepare_part();
        let Some(part) = self.parts.last_mut() else { return 0 };
        let begin = part.bytes.len();
        part.bytes.resize(begin + RECORD_HEADER_BYTES, 0);
        begin
    }

    fn prepare_part(&mut self) {
        if self.parts.is_empty() {
            self.push_part(false);
        }
    }

    /// Returns the encoder for the float record opened by [`Self::begin`].
    pub(crate) fn floats(&mut self) -> FloatsEncoder<'_> {
        self.prepare_part();
        let part = self.parts.last_mut().expect("a part was just made");
        FloatsEncoder::new(&mut part.bytes, &mut self.scratch)
    }

    /// Appends bytes to the record opened by [`Self::begin`].
    pub(crate) fn extend(&mut self, bytes: &[u8]) {
        if let Some(part) = self.parts.last_mut() {
            part.bytes.extend_from_slice(bytes);
        }
    }

    /// Completes the record at offset `begin`.
    pub(crate) fn end(&mut self, begin: usize, kind: RecordKind, durable: u64) {
        self.complete(begin, |len, sequence| RecordHeader::new(len, sequence, kind, durable));
    }

    /// Writes the header of the record at `begin`, which `header` makes from its length and sequence number.
    fn complete(&mut self, begin: usize, header: impl FnOnce(usize, u64) -> RecordHeader) {
        let Some(part) = self.parts.last_mut() else { return };
        let (front, payload) = part.bytes.split_at_mut(begin + RECORD_HEADER_BYTES);
        self.sequence += 1;
        let header = header(payload.len(), self.sequence);
        front[begin..].copy_from_slice(&header.encode(payload));
        part.last_sequence = self.sequence;
        let added = part.bytes.len() - begin;
        self.segment_bytes += added as u64;
        self.pending_bytes += added;
    }

    /// Discards the record at offset `begin`.
    pub(crate) fn abandon(&mut self, begin: usize) {
        if let Some(part) = self.parts.last_mut() {
            part.bytes.truncate(begin);
        }
    }

    /// Takes all encoded records.
    pub(crate) fn take(&mut self) -> Vec<Part> {
        self.pending_bytes = 0;
        std::mem::take(&mut self.parts)
    }

    /// Accepts a buffer for reuse.
    pub(crate) fn recycle(&mut self, buffer: Vec<u8>) {
        keep_larger(&mut self.free_buffer, buffer);
    }
}

/// Clears `buffer` and keeps it as `free_buffer`, if it is larger than the current one and not too large.
pub(super) fn keep_larger(free_buffer: &mut Vec<u8>, mut buffer: Vec<u8>) {
    if free_buffer.capacity() < buffer.capacity() && buffer.capacity() <= FREE_BUFFER_BYTES_MAX {
        buffer.clear();
        *free_buffer = buffer;
    }
}
