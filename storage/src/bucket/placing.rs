//! Objects on their way into a folder. Those that come while the disk is busy with others become durable together: thousands of small
//! tenants have thousands of small blocks, and to sync each of their files alone takes many times as long as to write it.

use model::env::{Fs, Spawn};
use object_store::PutPayload;
use parking_lot::Mutex;
use std::{
    collections::BTreeSet,
    io,
    path::{Path, PathBuf},
    sync::Arc,
};
use tokio::sync::oneshot;

/// So many objects are made durable by one sync of the file system. It also writes what others left in the page cache, so fewer are
/// synced one by one.
const TOGETHER_MIN: usize = 8;

/// An object to be placed.
pub(super) struct Object {
    /// Where it will be; what is there is replaced.
    pub(super) target: PathBuf,
    /// A durable file with its content, which gets this name as well if it can.
    pub(super) source: Option<PathBuf>,
    /// Its content. Without it, the object can only be another name.
    pub(super) content: Option<PutPayload>,
}

type Waiting = Vec<(Object, oneshot::Sender<io::Result<u64>>)>;

/// Places objects in a folder, one round of them after the other.
pub(super) struct Placing {
    fs: Arc<dyn Fs>,
    spawn: Arc<dyn Spawn>,
    folder: PathBuf,
    /// Objects for the next round.
    waiting: Mutex<Waiting>,
    /// Held for a round.
    turn: Mutex<()>,
}

impl Placing {
    pub(super) fn new(fs: Arc<dyn Fs>, spawn: Arc<dyn Spawn>, folder: PathBuf) -> Arc<Self> {
        Arc::new(Self {
            fs,
            spawn,
            folder,
            waiting: Mutex::default(),
            turn: Mutex::default(),
        })
    }

    /// Places an object. Gives its size when it is durable under its name.
    pub(super) async fn place(self: &Arc<Self>, object: Object) -> io::Result<u64> {
        let (placed, answer) = oneshot::channel();
        let is_first = {
            let mut waiting = self.waiting.lock();
            waiting.push((object, placed));
            waiting.len() == 1
        };
        if is_first {
            // A task of its own: the others count on this round, even if nobody waits for its first object any more.
            let placing = Arc::clone(self);
            let round = self.spawn.blocking("bucket", Box::new(move || placing.round()));
            self.spawn.task("bucket", round);
        }
        let cut_short = |_| Err(io::Error::other("the task was interrupted"));
        answer.await.unwrap_or_else(cut_short)
    }

    /// Places what waits when its turn has come.
    fn round(&self) {
        let _turn = self.turn.lock();
        let (objects, answers): (Vec<_>, Vec<_>) = std::mem::take(&mut *self.waiting.lock()).into_iter().unzip();
        let placed = place_all(&*self.fs, &self.folder, &objects);
        for ((object, answer), placed) in objects.iter().zip(answers).zip(placed) {
            // Who does not wait any more looks again another time.
            let _ = answer.send(placed.and_then(|()| self.fs.size(&object.target)));
        }
    }
}

/// An object that is written or linked, but not durable.
struct Begun<'a> {
    target: &'a Path,
    /// The name that its content has until it is durable; none if it is a link to a durable file.
    unnamed: Option<PathBuf>,
    /// Whether there was no object of that name.
    is_new: bool,
}

/// Places objects in `folder` and makes them durable: each content before its name, so that no name ever stands for half an object.
fn place_all(fs: &dyn Fs, folder: &Path, objects: &[Object]) -> Vec<io::Result<()>> {
    let sync_all = || objects.len() >= TOGETHER_MIN && fs.sync_all(folder).is_ok();
    let mut begun: Vec<io::Result<Begun<'_>>> = objects.iter().map(|object| begin(fs, object)).collect();
    // Where everything at once fails, perhaps because of somebody else's file, each is synced and tells of itself.
    let is_written = begun.iter().flatten().any(|object| object.unnamed.is_some());
    let is_synced = is_written && sync_all();
    for object in &mut begun {
        if let Ok(Begun {
            target,
            unnamed: Some(unnamed),
            ..
        }) = object
            && let Err(error) = name(fs, unnamed, target, is_synced)
        {
            let _ = fs.remove_file(unnamed);
            *object = Err(error);
        }
    }
    let named = match sync_all() {
        true => Ok(()),
        false => sync_names(fs, folder, begun.iter().flatten().map(|object| object.target)),
    };
    let end = |begun: io::Result<Begun<'_>>| {
        let (object, Err(error)) = (begun?, &named) else {
            return Ok(());
        };
        if object.is_new {
            // Who looks later must not take for safe what is not.
            let _ = fs.remove_file(object.target);
        }
        Err(io::Error::new(error.kind(), error.to_string()))
    };
    begun.into_iter().map(end).collect()
}

/// Gives a durable file its second name, or writes an object under a name that is not its own.
fn begin<'a>(fs: &dyn Fs, object: &'a Object) -> io::Result<Begun<'a>> {
    let target = object.target.as_path();
    let linked = object
        .source
        .as_ref()
        .map(|source| in_folder(fs, target, || fs.link(source, target)));
    let content = match (linked, &object.content) {
        (Some(Ok(())), _) => {
            return Ok(Begun {
                target,
                unnamed: None,
                is_new: true,
            });
        }
        // An object that is there already is replaced by a copy: two names of one file cannot be swapped.
        (_, Some(content)) => content,
        (linked, None) => {
            return Err(linked
                .and_then(Result::err)
                .unwrap_or(io::ErrorKind::InvalidInput.into()));
        }
    };
    let (mut file, unnamed) = create_unnamed(fs, target)?;
    if let Err(error) = content.iter().try_for_each(|part| file.append(part)) {
        let _ = fs.remove_file(&unnamed);
        return Err(error);
    }
    Ok(Begun {
        target,
        unnamed: Some(unnamed),
        is_new: fs.size(target).is_err(),
    })
}

/// Creates a file beside `target`. It has a name like those that the library gives to what is not complete, and does not list.
fn create_unnamed(fs: &dyn Fs, target: &Path) -> io::Result<(Box<dyn model::env::File>, PathBuf)> {
    let mut number = 1;
    loop {
        let mut unnamed = target.as_os_str().to_owned();
        unnamed.push(format!("#{number}"));
        match in_folder(fs, target, || fs.create(Path::new(&unnamed))) {
            // Another upload of it, perhaps one that a crash cut short.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => number += 1,
            file => return Ok((file?, unnamed.into())),
        }
    }
}

/// Does something in the folder of `target`, which is made if it is missing.
fn in_folder<T>(fs: &dyn Fs, target: &Path, work: impl Fn() -> io::Result<T>) -> io::Result<T> {
    match (work(), target.parent()) {
        (Err(error), Some(parent)) if error.kind() == io::ErrorKind::NotFound => {
            fs.create_dir(parent)?;
            work()
        }
        (done, _) => done,
    }
}

/// Gives a file its name when its content is durable.
fn name(fs: &dyn Fs, unnamed: &Path, target: &Path, is_synced: bool) -> io::Result<()> {
    if !is_synced {
        fs.open_append(unnamed)?.sync()?;
    }
    fs.rename(unnamed, target)
}

/// Makes names below `folder` durable, from the inside out. A folder on the way may have been made by a process that did not live to
/// sync its name, so none is left out.
fn sync_names<'a>(fs: &dyn Fs, folder: &Path, targets: impl Iterator<Item = &'a Path>) -> io::Result<()> {
    let above = |target: &'a Path| target.ancestors().skip(1).take_while(|above| above.starts_with(folder));
    let folders: BTreeSet<&Path> = targets.flat_map(above).collect();
    folders.into_iter().rev().try_for_each(|folder| fs.sync_dir(folder))
}

#[cfg(test)]
mod tests;
