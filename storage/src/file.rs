//! Files that may be missing, and atomic replacement of small files: a crash leaves either the old or the new content.

use model::env::Fs;
use std::{io, path::Path};

/// Returns `None` in place of the error that a file or directory does not exist.
pub fn if_exists<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// Atomically and durably replaces the file at `path`. A crash may leave a `.tmp` file behind.
pub fn replace(fs: &dyn Fs, path: &Path, bytes: &[u8]) -> io::Result<()> {
    let temporary = path.with_added_extension("tmp");
    if_exists(fs.remove_file(&temporary))?;
    let mut file = fs.create(&temporary)?;
    file.append(bytes)?;
    file.sync()?;
    fs.rename(&temporary, path)?;
    fs.sync_dir(path.parent().unwrap_or(path))
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::memory::MemoryFs;

    #[test]
    fn crash_during_replace_leaves_either_the_old_or_the_new_content() {
        let path = Path::new("/data/notes.json");
        for stop in 0..10 {
            let fs = MemoryFs::new();
            fs.create_dir(Path::new("/data")).unwrap();
            fs.sync_dir(Path::new("/")).unwrap();
            replace(&fs, path, b"old").unwrap();
            fs.stop_at(fs.steps() + stop);
            let replaced = replace(&fs, path, b"new");
            let fs = fs.power_loss(stop);
            let read = fs.read(path).unwrap();
            assert!(read == b"new" || (replaced.is_err() && read == b"old"), "{read:?}");
            replace(&fs, path, b"newer").unwrap();
            assert_eq!(fs.read(path).unwrap(), b"newer", "what was left is not in the way");
        }
    }
}
