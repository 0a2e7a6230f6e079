//! Durable object writes for a directory bucket, with group commit.
//!
//! Objects that arrive while a batch is being written are synced together in the next one. Many small tenants produce
//! many small blocks, and an fsync per file would take far longer than the writes.

use model::env::{Fs, Spawn};
use object_store::PutPayload;
use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::oneshot;
use tracing_mutex::parkinglot::Mutex;

/// Minimum batch size for one sync of the whole file system. That sync also flushes unrelated dirty pages, so smaller
/// batches are fsynced file by file.
const SYNC_ALL_OBJECTS_MIN: usize = 8;

/// An object to write.
pub(super) struct Object {
    /// The destination path. An existing file is replaced.
    pub(super) target: PathBuf,
    /// A durable file with the same content, to hard-link if possible.
    pub(super) source: Option<PathBuf>,
    /// The content to copy. Without it, the object can only be hard-linked.
    pub(super) content: Option<PutPayload>,
}

type Waiting = Vec<(Object, oneshot::Sender<io::Result<u64>>)>;

/// Writes objects into a directory, one batch at a time.
pub(super) struct BatchWriter {
    fs: Arc<dyn Fs>,
    spawn: Arc<dyn Spawn>,
    folder: PathBuf,
    /// Objects queued for the next batch.
    waiting: Mutex<Waiting>,
    /// Held while a batch is written.
    batch_lock: Mutex<()>,
}

impl BatchWriter {
    pub(super) fn new(fs: Arc<dyn Fs>, spawn: Arc<dyn Spawn>, folder: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            fs,
            spawn,
            folder,
            waiting: Mutex::default(),
            batch_lock: Mutex::default(),
        })
    }

    /// Writes an object and returns its size once it is durable at its target path.
    pub(super) async fn write_object(self: &Arc<Self>, object: Object) -> io::Result<u64> {
        let (written, reply) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            waiting.push((object, written));
            waiting.len() == 1
        };
        if is_first {
            // Use a separate task: other callers depend on this batch even if this one is cancelled.
            let writer = Arc::clone(self);
            let write_batch = self.spawn.blocking("bucket", Box::new(move || writer.write_batch()));
            self.spawn.task("bucket", write_batch);
        }
        let interrupted = |_| Err(io::Error::other("the task was interrupted"));
        reply.await.unwrap_or_else(interrupted)
    }

    /// Waits for the previous batch to finish, then writes all queued objects.
    fn write_batch(&self) {
        let _guard = self.batch_lock.lock();
        let (objects, replies): (Vec<_>, Vec<_>) = std::mem::take(&mut *self.waiting.lock()).into_iter().unzip();
        let written = write_all(&*self.fs, &self.folder, &objects);
        for ((object, reply), written) in objects.iter().zip(replies).zip(written) {
            // The caller may have been cancelled; it checks the bucket again on its next attempt.
            let _ = reply.send(written.and_then(|()| self.fs.size(&object.target)));
        }
    }
}

/// An object that is written or linked but not yet durable.
struct Staged<'a> {
    target: &'a Path,
    /// The temporary file that holds the content until it is durable; `None` for a hard link.
    temporary: Option<PathBuf>,
    /// Whether the target did not exist before.
    is_new: bool,
}

/// Durably writes objects into `folder`. Content is synced before the rename, so a target path never holds a partial
/// object.
fn write_all(fs: &dyn Fs, folder: &Path, objects: &[Object]) -> Vec<io::Result<()>> {
    let sync_all = || objects.len() >= SYNC_ALL_OBJECTS_MIN && fs.sync_all(folder).is_ok();
    let mut staged: Vec<io::Result<Staged<'_>>> = objects.iter().map(|object| stage(fs, object)).collect();
    // If the file system sync fails, possibly on an unrelated file, each object is fsynced and gets its own result.
    let is_written = staged.iter().flatten().any(|object| object.temporary.is_some());
    let is_synced = is_written && sync_all();
    for object in &mut staged {
        if let Ok(Staged {
            target,
            temporary: Some(temporary),
            ..
        }) = object
            && let Err(error) = sync_and_rename(fs, temporary, target, is_synced)
        {
            let _ = fs.remove_file(temporary);
            *object = Err(error);
        }
    }
    let parents_synced = match sync_all() {
        true => Ok(()),
        false => sync_parents(fs, folder, staged.iter().flatten().map(|object| object.target)),
    };
    let end = |staged: io::Result<Staged<'_>>| {
        let (object, Err(error)) = (staged?, &parents_synced) else {
            return Ok(());
        };
        if object.is_new {
            // Remove the new object, so that a later existence check does not mistake it for a durable one.
            let _ = fs.remove_file(object.target);
        }
        Err(io::Error::new(error.kind(), error.to_string()))
    };
    staged.into_iter().map(end).collect()
}

/// Hard-links the object's source to its target, or writes its content to a temporary file.
fn stage<'a>(fs: &dyn Fs, object: &'a Object) -> io::Result<Staged<'a>> {
    let target = object.target.as_path();
    let linked = object
        .source
        .as_ref()
        .map(|source| with_parent_dir(fs, target, || fs.link(source, target)));
    let content = match (linked, &object.content) {
        (Some(Ok(())), _) => {
            return Ok(Staged {
                target,
                temporary: None,
                is_new: true,
            });
        }
        // Fall back to a copy. This also covers an existing target, which a link cannot replace.
        (_, Some(content)) => content,
        (linked, None) => {
            return Err(linked
                .and_then(Result::err)
                .unwrap_or(io::ErrorKind::InvalidInput.into()));
        }
    };
    let (mut file, temporary) = create_temporary(fs, target)?;
    if let Err(error) = content.iter().try_for_each(|part| file.append(part)) {
        let _ = fs.remove_file(&temporary);
        return Err(error);
    }
    Ok(Staged {
        target,
        temporary: Some(temporary),
        is_new: fs.size(target).is_err(),
    })
}

/// Creates a temporary file `<target>#<n>`. `object_store` uses the same pattern for incomplete uploads and omits it
/// from listings.
fn create_temporary(fs: &dyn Fs, target: &Path) -> io::Result<(Box<dyn model::env::File>, PathBuf)> {
    let mut number = 1;
    loop {
        let mut temporary = target.as_os_str().to_owned();
        temporary.push(format!("#{number}"));
        match with_parent_dir(fs, target, || fs.create(Path::new(&temporary))) {
            // The temporary name is taken by another upload, possibly one interrupted by a crash.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            file => return Ok((file?, temporary.into())),
        }
    }
}

/// Runs `work`, creating the parent directory of `target` and retrying if it is missing.
fn with_parent_dir<T>(fs: &dyn Fs, target: &Path, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match (work(), target.parent()) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            fs.create_dir(parent)?;
            work()
        }
        (done, _) => done,
    }
}

/// Fsyncs the temporary file unless `is_synced`, then renames it to `target`.
fn sync_and_rename(fs: &dyn Fs, temporary: &Path, target: &Path, is_synced: bool) -> io::Result<()> {
    if !is_synced {
        fs.open_append(temporary)?.sync()?;
    }
    fs.rename(temporary, target)
}

/// Fsyncs every directory from the targets' parents up to `folder`, deepest first. None is skipped, because a process
/// may have created one and crashed before syncing it.
fn sync_parents<'a>(fs: &dyn Fs, folder: &Path, targets: impl Iterator<Item = &'a Path>) -> io::Result<()> {
    let above = |target: &'a Path| target.ancestors().skip(1).take_while(|above| above.starts_with(folder));
    let folders: BTreeSet<&Path> = targets.flat_map(above).collect();
    folders.into_iter().rev().try_for_each(|folder| fs.sync_dir(folder))
}

#[cfg(test)]
mod tests;
