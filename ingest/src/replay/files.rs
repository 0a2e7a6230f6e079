//! Selects the files to replay: the newest checkpoint, repaired if necessary, and its segments.
//!
//! A crash can leave both a checkpoint and the files it replaces. Those are removed only if the checkpoint is intact,
//! and are replayed otherwise.

use crate::{
    checkpoint::CheckpointSummary,
    codec::Damage,
    wal::{
        format::{FileKind, RecordKind, SEGMENT_HEADER_BYTES, SegmentHeader},
        parity::{PAGE_BYTES, RepairPlan, plan_repair},
        reader::{DamageStats, Records},
        writer::write_atomically,
    },
};
use model::env::{Fs, Mapped};
use std::{
    io,
    path::{Path, PathBuf},
};

/// A segment or checkpoint to be replayed.
pub(crate) struct Source {
    pub(crate) kind: FileKind,
    pub(crate) number: u64,
    pub(crate) path: PathBuf,
    /// The file's size in bytes.
    pub(crate) len: usize,
    pub(crate) header: Result<SegmentHeader, Damage>,
    /// Whether a corrupt byte in the header was repaired.
    pub(crate) is_repaired: bool,
    /// The contents to use instead of the file, if it was only partly readable or was repaired in memory.
    salvaged: Option<Mapped>,
}

impl Source {
    fn open(fs: &dyn Fs, dir: &Path, kind: FileKind, number: u64) -> io::Result<Self> {
        let path = dir.join(kind.file_name(number));
        let mut salvaged = fs.salvage(&path)?;
        if salvaged.is_some() {
            tracing::error!(path = %path.display(), "cannot read the whole file; treating the rest as damaged");
        }
        if kind == FileKind::Checkpoint {
            // The parity file is optional: a checkpoint without one is used as it is.
            if let Ok(parity) = fs.read(&dir.join(FileKind::Parity.file_name(number))) {
                let bytes = salvaged.clone().map_or_else(|| fs.map(&path), Ok)?;
                match repair_checkpoint(fs, &path, &bytes, &parity)? {
                    RepairOutcome::Nothing => {}
                    RepairOutcome::OnDisk => salvaged = fs.salvage(&path)?,
                    RepairOutcome::InMemory(checkpoint) => salvaged = Some(checkpoint),
                }
            }
        }
        let bytes = salvaged.clone().map_or_else(|| fs.map(&path), Ok)?;
        let header = SegmentHeader::decode(kind, &bytes);
        let repaired = header
            .is_err()
            .then(|| SegmentHeader::repair(kind, number, &bytes))
            .flatten();
        Ok(Self {
            kind,
            number,
            path,
            len: bytes.len(),
            header: repaired.map_or(header, Ok),
            is_repaired: repaired.is_some(),
            salvaged,
        })
    }

    /// Maps the file. Fails if it has shrunk since it was opened.
    pub(crate) fn map(&self, fs: &dyn Fs) -> io::Result<Mapped> {
        let mapped = match &self.salvaged {
            Some(salvaged) => salvaged.clone(),
            None => fs.map(&self.path)?,
        };
        match mapped.len() < self.len {
            true => Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                format!("{} shrank while it was being read", self.path.display()),
            )),
            false => Ok(mapped),
        }
    }

    /// Reads a checkpoint's summary, which is its first record.
    fn summary(&self, fs: &dyn Fs) -> io::Result<Option<CheckpointSummary>> {
        let bytes = self.map(fs)?;
        let mut records = Records::new(&bytes, SEGMENT_HEADER_BYTES, 0);
        let summary = records.find(|record| record.header.kind == RecordKind::CheckpointSummary);
        Ok(summary.and_then(|summary| CheckpointSummary::decode(summary.payload()).ok()))
    }

    /// Returns whether all records of a checkpoint are intact.
    fn is_intact(&self, fs: &dyn Fs) -> io::Result<bool> {
        let bytes = self.map(fs)?;
        let mut records = Records::new(&bytes, SEGMENT_HEADER_BYTES, 0);
        let count = records.by_ref().count();
        Ok(count > 0 && records.damage_stats() == DamageStats::default() && records.good_end() == bytes.len())
    }
}

/// The files that replay reads.
pub(crate) struct Sources {
    pub(crate) checkpoint: Option<Source>,
    /// The checkpoint's summary; the default if there is no checkpoint or its summary is lost.
    pub(crate) summary: CheckpointSummary,
    /// The segments, oldest first.
    pub(crate) segments: Vec<Source>,
    /// The number of the first segment that should exist. Any segment missing from this number on is reported as
    /// damage.
    pub(crate) first: u64,
    /// The highest file number whose name is occupied by a directory. New files must have higher numbers.
    pub(crate) taken: u64,
}

/// The numbers of the files in the WAL directory, ascending.
#[derive(Default)]
struct Found {
    segments: Vec<u64>,
    checkpoints: Vec<u64>,
    parities: Vec<u64>,
    taken: u64,
}

impl Found {
    fn list(fs: &dyn Fs, dir: &Path) -> io::Result<Self> {
        let mut found = Self::default();
        for entry in fs.list(dir)? {
            let number = |kind: FileKind| kind.number_of(&entry.name);
            if entry.is_dir {
                tracing::warn!(dir = %dir.display(), name = entry.name, "unexpected directory in the write-ahead log");
                let number = number(FileKind::Segment).or_else(|| number(FileKind::Checkpoint));
                found.taken = found.taken.max(number.unwrap_or_default());
            } else if let Some(number) = number(FileKind::Segment) {
                found.segments.push(number);
            } else if let Some(number) = number(FileKind::Checkpoint) {
                found.checkpoints.push(number);
            } else if let Some(number) = number(FileKind::Parity) {
                found.parities.push(number);
            } else if entry.name.ends_with(".tmp") {
                fs.remove_file(&dir.join(&entry.name))?;
            }
        }
        for numbers in [&mut found.segments, &mut found.checkpoints, &mut found.parities] {
            numbers.sort_unstable();
        }
        Ok(found)
    }

    /// Returns the last segment's number plus one, or 0 if there is no segment.
    fn next_segment(&self) -> u64 {
        self.segments.last().map_or(0, |last| last + 1)
    }

    /// Returns whether all segments in `first..end` exist.
    fn has_all(&self, first: u64, end: u64) -> bool {
        (first..end).all(|number| self.segments.binary_search(&number).is_ok())
    }
}

/// Finds the newest usable checkpoint and the segments that follow it.
pub(crate) fn sources(fs: &dyn Fs, dir: &Path) -> io::Result<Sources> {
    let found = Found::list(fs, dir)?;
    let mut checkpoint = None;
    for (position, &number) in found.checkpoints.iter().enumerate().rev() {
        let source = Source::open(fs, dir, FileKind::Checkpoint, number)?;
        let before = position.checked_sub(1).map_or(1, |older| found.checkpoints[older]);
        let has_replaced_files = position > 0 || found.segments.first().is_some_and(|first| *first < number);
        if has_replaced_files && !source.is_intact(fs)? {
            tracing::error!(path = %source.path.display(), "a head checkpoint is damaged; using the older files that it would have replaced");
            if found.has_all(before, number.min(found.next_segment())) {
                continue;
            }
        } else {
            remove_replaced(fs, dir, &found, number)?;
        }
        checkpoint = Some(source);
        break;
    }
    let summary = checkpoint
        .as_ref()
        .map(|checkpoint| checkpoint.summary(fs))
        .transpose()?
        .flatten();
    // If the checkpoint's summary record is lost, replay all segments, including those that the checkpoint was to
    // replace.
    let first = checkpoint
        .as_ref()
        .filter(|_| summary.is_some())
        .map_or(1, |checkpoint| checkpoint.number);
    let segments = found.segments.iter().filter(|number| **number >= first);
    let segments = segments.map(|number| Source::open(fs, dir, FileKind::Segment, *number));
    Ok(Sources {
        checkpoint,
        summary: summary.unwrap_or_default(),
        segments: segments.collect::<io::Result<_>>()?,
        first,
        taken: found.taken,
    })
}

/// Removes the files that checkpoint `first` replaces.
fn remove_replaced(fs: &dyn Fs, dir: &Path, found: &Found, first: u64) -> io::Result<()> {
    // The checkpoint's directory entry may not be durable if its writer was killed before the sync. Sync it before
    // removing anything.
    fs.sync_dir(dir)?;
    for (kind, numbers) in [
        (FileKind::Segment, &found.segments),
        (FileKind::Checkpoint, &found.checkpoints),
        (FileKind::Parity, &found.parities),
    ] {
        for number in numbers.iter().filter(|number| **number < first) {
            fs.remove_file(&dir.join(kind.file_name(*number)))?;
        }
    }
    Ok(())
}

/// The outcome of repairing a checkpoint.
enum RepairOutcome {
    /// The file is unchanged.
    Nothing,
    /// The file was replaced by a repaired one.
    OnDisk,
    /// The repaired contents, which could not be written to disk.
    InMemory(Mapped),
}

/// Rebuilds the corrupt pages of a checkpoint from its parity.
fn repair_checkpoint(fs: &dyn Fs, path: &Path, bytes: &[u8], parity: &[u8]) -> io::Result<RepairOutcome> {
    let plan = match plan_repair(bytes, parity) {
        Ok(None) => return Ok(RepairOutcome::Nothing),
        Ok(Some(plan)) => plan,
        Err(damage) => {
            tracing::warn!(path = %path.display(), %damage, "cannot read the parity of the head checkpoint; the next checkpoint will have new parity");
            return Ok(RepairOutcome::Nothing);
        }
    };
    let (repaired, lost) = (plan.pages.len(), plan.lost);
    tracing::error!(path = %path.display(), repaired, lost, "pages of the head checkpoint were damaged");
    if repaired == 0 && plan.len == bytes.len() {
        return Ok(RepairOutcome::Nothing);
    }
    let written = write_atomically(fs, path, |file| each_page(bytes, &plan, |page| file.append(page)));
    let Err(error) = written else {
        return Ok(RepairOutcome::OnDisk);
    };
    tracing::error!(path = %path.display(), %error, "the head checkpoint was repaired in memory only");
    let mut whole = Vec::with_capacity(plan.len);
    each_page(bytes, &plan, |page| {
        whole.extend_from_slice(page);
        Ok(())
    })?;
    Ok(RepairOutcome::InMemory(Mapped::new(whole)))
}

/// Passes the pages of the repaired checkpoint to `take`, in order.
fn each_page(bytes: &[u8], plan: &RepairPlan, mut take: impl FnMut(&[u8]) -> io::Result<()>) -> io::Result<()> {
    for begin in (0..plan.len).step_by(PAGE_BYTES) {
        let len = PAGE_BYTES.min(plan.len - begin);
        if let Some(repaired) = plan.pages.get(&(begin / PAGE_BYTES)) {
            take(repaired)?;
            continue;
        }
        let present = bytes.get(begin..).unwrap_or_default();
        let present = &present[..len.min(present.len())];
        take(present)?;
        // Pad with zeros where truncated data cannot be rebuilt.
        take(&vec![0; len - present.len()])?;
    }
    Ok(())
}
