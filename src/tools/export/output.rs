//! The destination of an export. A file gets its name only when it is complete and durable.

use anyhow::Context;
use model::env::{Env, Fs};
use std::{
    fs::{File, OpenOptions},
    io::{self, BufWriter, Write},
    os::{
        fd::AsFd as _,
        unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    },
    path::{Path, PathBuf},
    sync::Arc,
};

const BUFFER_BYTES: usize = 256 << 10;

pub(super) struct Output {
    fs: Arc<dyn Fs>,
    file: BufWriter<File>,
    path: PathBuf,
    /// The name of the file until it is complete; `None` for a pipe or a device.
    partial: Option<PathBuf>,
}

impl Output {
    pub(super) fn create(env: &Env, path: &Path) -> anyhow::Result<Self> {
        Self::open(env, path).with_context(|| format!("create {}", path.display()))
    }

    fn open(env: &Env, path: &Path) -> io::Result<Self> {
        let new = |file: File, path: &Path, partial| Self {
            fs: env.fs.clone(),
            file: BufWriter::with_capacity(BUFFER_BYTES, file),
            path: path.to_owned(),
            partial,
        };
        if matches!(path.to_str(), Some("-" | "/dev/stdout")) {
            return Ok(new(
                io::stdout().as_fd().try_clone_to_owned()?.into(),
                Path::new("standard output"),
                None,
            ));
        }
        let (path, mode) = match path.metadata() {
            Ok(existing) if existing.is_file() => (path.canonicalize()?, existing.mode() & 0o777),
            Ok(_) => return Ok(new(OpenOptions::new().write(true).open(path)?, path, None)),
            Err(_) => (std::path::absolute(path)?, 0o666),
        };
        let partial = path.with_added_extension(format!("{:08x}.partial", env.rng.next_u64() as u32));
        let file = OpenOptions::new()
            .write(true)
            .create_new(true)
            .mode(mode)
            .open(&partial)?;
        Ok(new(file, &path, Some(partial)))
    }

    /// The directory of the file; `None` for a pipe or a device.
    pub(super) fn directory(&self) -> Option<&Path> {
        self.partial.as_ref()?.parent()
    }

    pub(super) fn commit(mut self) -> io::Result<()> {
        self.flush()?;
        if let (Some(partial), Some(dir)) = (&self.partial, self.directory()) {
            self.file.get_ref().sync_all().map_err(|error| self.describe(&error))?;
            self.fs.rename(partial, &self.path)?;
            self.fs.sync_dir(dir)?;
        }
        self.partial = None;
        Ok(())
    }

    fn describe(&self, error: &io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("write {}: {error}", self.path.display()))
    }
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(|error| self.describe(&error))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush().map_err(|error| self.describe(&error))
    }
}

impl Drop for Output {
    fn drop(&mut self) {
        if let Some(partial) = &self.partial {
            let _ = self.fs.remove_file(partial);
        }
    }
}
