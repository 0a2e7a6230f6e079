//! A temporary file of remote read responses, which are read back as one sorted set of series.

use super::{
    progress,
    selection::{Progress, Selected},
};
use crate::tools::bucket::unlinked_file;
use anyhow::Context;
use futures::future::BoxFuture;
use indicatif::ProgressBar;
use model::{
    env::Env,
    error::Warning,
    label::Labels,
    sample::SampleBuffer,
    select::{SelectError, Series, SeriesSet},
    time::TimeRange,
};
use proto::remote_read::{FrameError, FramedSeries, read_frame};
use std::{
    collections::BTreeSet,
    fs::File,
    ops::Range,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};
use storage::{
    chunk::{ChunkSamples, decode, encode_samples},
    merge::{FailAlways, MergedSet},
};

/// Size limit of a frame; servers cut them at 1 MiB by default.
const FRAME_BYTES_MAX: usize = 64 << 20;

const READ_BYTES: u64 = 32 << 10;

pub(super) struct Spool {
    file: Arc<File>,
    dir: PathBuf,
    /// The position and requested time range of each complete response.
    responses: Vec<(Range<u64>, TimeRange)>,
    /// The position of the response that is being received.
    current: Range<u64>,
    names: BTreeSet<String>,
}

impl Spool {
    pub(super) fn create(env: &Env, dir: &Path) -> anyhow::Result<Self> {
        Ok(Self {
            file: Arc::new(unlinked_file(env, dir)?),
            dir: dir.to_owned(),
            responses: Vec::new(),
            current: 0..0,
            names: BTreeSet::new(),
        })
    }

    pub(super) fn append(&mut self, bytes: &[u8]) -> anyhow::Result<()> {
        let written = self.file.write_all_at(bytes, self.current.end);
        written.with_context(|| format!("write a temporary file in {}", self.dir.display()))?;
        self.current.end += bytes.len() as u64;
        Ok(())
    }

    /// Drops the current response.
    pub(super) fn discard(&mut self) {
        self.current.end = self.current.start;
    }

    /// Verifies and keeps the current response, which was requested for `range`.
    pub(super) fn keep(&mut self, range: TimeRange) -> anyhow::Result<()> {
        let mut frames = self.frames(self.current.clone(), ProgressBar::hidden());
        while let Some(frame) = frames.read().context("the remote read response")? {
            self.names.extend(frame.labels.into_iter().map(|(name, _)| name));
        }
        self.responses.push((self.current.clone(), range));
        self.current.start = self.current.end;
        Ok(())
    }

    pub(super) fn finish(self) -> Selected {
        let bar = progress::bar(self.current.start);
        let sets = self.responses.iter().map(|(position, range)| {
            let frames = self.frames(position.clone(), bar.clone());
            Some(Box::new(Response {
                frames,
                range: *range,
                pending: None,
            }) as Box<dyn SeriesSet>)
        });
        Selected {
            series: Box::new(MergedSet::new(sets.collect(), 0, FailAlways)),
            names: self.names,
            progress: Progress {
                bar,
                counts_series: false,
            },
        }
    }

    fn frames(&self, unread: Range<u64>, bar: ProgressBar) -> Frames {
        Frames {
            file: self.file.clone(),
            unread,
            buffer: Vec::new(),
            consumed: 0,
            bar,
        }
    }
}

/// Reads the frames of one response.
struct Frames {
    file: Arc<File>,
    unread: Range<u64>,
    buffer: Vec<u8>,
    /// The number of bytes of `buffer` that have been decoded.
    consumed: usize,
    bar: ProgressBar,
}

impl Frames {
    fn read(&mut self) -> anyhow::Result<Option<FramedSeries>> {
        loop {
            let mut rest = &self.buffer[self.consumed..];
            match read_frame(&mut rest, FRAME_BYTES_MAX) {
                Ok(None) | Err(FrameError::Truncated) if !self.unread.is_empty() => {}
                frame => {
                    self.consumed = self.buffer.len() - rest.len();
                    return Ok(frame?);
                }
            }
            self.buffer.drain(..std::mem::take(&mut self.consumed));
            let (kept, added) = (self.buffer.len(), READ_BYTES.min(self.unread.end - self.unread.start));
            self.buffer.resize(kept + added as usize, 0);
            self.file.read_exact_at(&mut self.buffer[kept..], self.unread.start)?;
            self.unread.start += added;
            self.bar.inc(added);
        }
    }
}

/// The series of one response.
struct Response {
    frames: Frames,
    range: TimeRange,
    /// The last series, which the next frame may continue.
    pending: Option<FramedSeries>,
}

impl Response {
    fn read(&mut self) -> anyhow::Result<Option<Series>> {
        let complete = loop {
            match (self.frames.read()?, &mut self.pending) {
                (Some(next), Some(last)) if last.labels == next.labels => last.chunks.extend(next.chunks),
                (Some(next), None) => self.pending = Some(next),
                (next, pending) => break std::mem::replace(pending, next),
            }
        };
        complete.map(|framed| clipped(framed, self.range)).transpose()
    }
}

/// Drops the samples outside `range`, to which the server need not have applied deletions or deduplication.
fn clipped(framed: FramedSeries, range: TimeRange) -> anyhow::Result<Series> {
    let mut chunks = Vec::with_capacity(framed.chunks.len());
    for chunk in framed.chunks {
        if range.contains(chunk.min_time) && range.contains(chunk.max_time) {
            chunks.push(chunk);
        } else {
            let mut samples = SampleBuffer::default();
            decode(chunk.encoding, &chunk.data, range, &mut samples)?;
            chunks.extend(encode_samples(&samples));
        }
    }
    Ok(Series {
        labels: Labels::new(framed.labels)?,
        samples: Box::new(ChunkSamples::new(chunks, "remote read".into())),
    })
}

impl SeriesSet for Response {
    fn next(&mut self) -> BoxFuture<'_, Option<Result<Vec<Series>, SelectError>>> {
        Box::pin(async move {
            Some(match self.read().transpose()? {
                Ok(series) => Ok(vec![series]),
                Err(error) => Err(SelectError::corrupt(format!("the remote read response: {error:#}"))),
            })
        })
    }

    fn warnings(&self) -> Vec<Warning> {
        Vec::new()
    }
}
