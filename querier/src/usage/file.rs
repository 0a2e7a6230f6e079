//! Keeps the record in a file: a line with its checksum, then JSON.
//!
//! Two marker files lie beside it: one exists only between a clean shutdown and the next start, the other only while
//! saves succeed. A marker can be removed even on a full disk, so a record that could not be updated is never treated
//! as complete.

use super::{
    DAY_MS,
    record::{CRASH, Record},
    tracker::{Tracker, UsageSettings},
};
use crate::guards::unless;
use model::{env::Env, quota};
use std::{
    io::{self, ErrorKind},
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering::Relaxed},
    time::Duration,
};
use xxhash_rust::xxh3::xxh3_64;

/// How often the file is written while only times change.
const INTERVAL: Duration = Duration::from_secs(300);

/// The pause between two writes grows by a second with this many bytes of the record.
const BYTES_PER_SECOND: usize = 100_000;

fn marker(file: &Path) -> PathBuf {
    file.with_extension("clean")
}

fn saving_marker(file: &Path) -> PathBuf {
    file.with_extension("current")
}

pub(super) fn encode(record: Record) -> io::Result<Vec<u8>> {
    let json = serde_json::to_vec(&record)?;
    drop(record);
    Ok([first_line(&json).as_bytes(), &json].concat())
}

fn first_line(json: &[u8]) -> String {
    format!("narthex-usage 1 {:016x}\n", xxh3_64(json))
}

pub(super) fn decode(bytes: &[u8]) -> Option<Record> {
    let (line, json) = bytes.split_at(bytes.iter().position(|byte| *byte == b'\n')? + 1);
    (line == first_line(json).as_bytes()).then(|| serde_json::from_slice(json).ok())?
}

impl Tracker {
    /// Creates a tracker with the record that its file holds.
    pub fn open(env: Env, settings: UsageSettings) -> Arc<Self> {
        let tracker = Self::new(env, settings);
        if let Some(Err(cause)) = tracker.settings.file.as_ref().map(|file| tracker.load(file)) {
            tracing::info!(
                cause,
                "the record of metric usage has a gap, so advice is withheld for a while"
            );
            tracker.add_gap(cause);
        }
        Arc::new(tracker)
    }

    /// Fails with the cause of a gap.
    fn load(&self, file: &Path) -> Result<(), &'static str> {
        let fs = &self.env.fs;
        let removal = fs.remove_file(&marker(file));
        let removal = removal.and_then(|()| file.parent().map_or(Ok(()), |dir| fs.sync_dir(dir)));
        let record = match fs.read(file) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
            bytes => bytes
                .ok()
                .and_then(|bytes| decode(&bytes))
                .ok_or("a file of the record was damaged")?,
        };
        self.merge(&record);
        if removal.is_err() {
            fs.size(&saving_marker(file)).map_err(|_| CRASH)?;
            self.current().crash = Some(self.env.clock.now());
        }
        // That time must not count as observed, and an older release may have served reads during it.
        match record
            .runs
            .values()
            .any(|run| run.until > self.env.clock.now() - DAY_MS)
        {
            true => Ok(()),
            false => Err("a process was stopped for more than a day"),
        }
    }

    pub(super) async fn save(self: &Arc<Self>) -> io::Result<()> {
        let (tracker, Some(file)) = (self.clone(), self.settings.file.clone()) else {
            return Ok(());
        };
        let write = move || {
            let (fs, _saving) = (&*tracker.env.fs, tracker.saving.lock());
            let has_ended = tracker.has_ended.load(Relaxed);
            let record = tracker.current().clone();
            file.parent().map_or(Ok(()), |dir| fs.create_dir(dir))?;
            let current = saving_marker(&file);
            storage::file::replace(fs, &file, &encode(record)?).inspect_err(|_| _ = fs.remove_file(&current))?;
            if fs.size(&current).is_err() {
                storage::file::replace(fs, &current, b"")?;
            }
            match has_ended {
                true => storage::file::replace(fs, &marker(&file), b""),
                false => Ok(()),
            }
        };
        let written = quota::offload(&*self.env.spawn, "usage-file", write).await;
        written.unwrap_or_else(|| Err(io::Error::other("writing panicked")))
    }

    pub(super) async fn keep_saving(self: &Arc<Self>) {
        let (clock, mut has_failed) = (&self.env.clock, false);
        loop {
            let saved = self.save().await;
            if let (Err(error), false) = (&saved, has_failed) {
                tracing::warn!(%error, "cannot save the record of metric usage");
            }
            has_failed = saved.is_err();
            let seconds = 1 + self.current().bytes() / BYTES_PER_SECOND;
            clock.sleep(Duration::from_secs(seconds as u64)).await;
            unless(self.unsaved.notified(), clock.sleep(INTERVAL)).await;
        }
    }
}
