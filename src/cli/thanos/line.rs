//! The state of a Thanos command line during translation.

use anyhow::Context as _;
use clap::{Arg, Command};
use std::io::{self, Write as _};

/// A flag as it was given. A switch has the value `true` or `false`.
#[derive(Clone)]
pub(super) struct Flag {
    pub(super) name: String,
    pub(super) value: String,
}

/// A command line being translated: the flags that were given, and the native flags produced so far.
pub(super) struct Line<'a> {
    /// The last word of the Thanos subcommand, such as `receive` or `rewrite`.
    pub(super) name: &'a str,
    /// The native command that will run.
    pub(super) command: &'a Command,
    pub(super) given: Vec<Flag>,
    /// Whether the line has a flag or value that only Thanos knows, and so expects Thanos's defaults.
    pub(super) is_thanos: bool,
    pub(super) native: Vec<String>,
    /// Messages to log once logging has started.
    pub(super) notes: Vec<String>,
}

impl Line<'_> {
    pub(super) fn arg(&self, name: &str) -> Option<&Arg> {
        self.command.get_arguments().find(|arg| arg.get_long() == Some(name))
    }

    /// The last value that was given to a flag, unless it is empty.
    pub(super) fn value(&self, name: &str) -> Option<&str> {
        let last = self.given.iter().rfind(|flag| flag.name == name);
        last.map(|flag| &*flag.value).filter(|value| !value.is_empty())
    }

    /// Returns whether a native flag is set on the command line, by the translation so far, or by its environment
    /// variable.
    pub(super) fn is_set(&self, name: &str) -> bool {
        let names = |word: &String| word.split('=').next().and_then(|flag| flag.strip_prefix("--")) == Some(name);
        let variable = self.arg(name).and_then(Arg::get_env);
        self.value(name).is_some()
            || self.native.iter().any(names)
            || variable.is_some_and(|name| std::env::var_os(name).is_some())
    }

    pub(super) fn has_bucket(&self) -> bool {
        self.is_set("objstore.config") || self.is_set("objstore.config-file")
    }

    pub(super) fn set(&mut self, name: &str, value: &str) {
        self.native.push(format!("--{name}={value}"));
    }

    /// Sets a native flag unless it is already set.
    pub(super) fn set_default(&mut self, name: &str, value: &str) {
        if !self.is_set(name) {
            self.set(name, value);
        }
    }

    /// Sets a flag to a file with this content.
    pub(super) fn set_content(&mut self, name: &str, content: &str) -> anyhow::Result<()> {
        let path = private_file(name, content).with_context(|| format!("create a file for --{name}"))?;
        self.set(name, &path);
        Ok(())
    }

    pub(super) fn unnecessary(&mut self, flag: &Flag, reason: &str) {
        self.notes.push(format!("--{} is unnecessary: {reason}", flag.name));
    }
}

/// Returns the path of a new file that exists only in memory, since `content` may hold credentials.
#[cfg(target_os = "linux")]
fn private_file(name: &str, content: &str) -> io::Result<String> {
    use rustix::fs::{MemfdFlags, memfd_create};
    use std::os::fd::IntoRawFd as _;
    let mut file = std::fs::File::from(memfd_create(name, MemfdFlags::CLOEXEC)?);
    file.write_all(content.as_bytes())?;
    Ok(format!("/proc/self/fd/{}", file.into_raw_fd()))
}

/// Returns the path of a new temporary file that only this user can read. An unlinked file would not do: `/dev/fd`
/// shares one offset among its readers, so a reload would find it empty.
#[cfg(not(target_os = "linux"))]
fn private_file(name: &str, content: &str) -> io::Result<String> {
    use std::os::unix::fs::OpenOptionsExt as _;
    let path = std::env::temp_dir().join(format!("narthex-{name}-{:016x}", rand::random::<u64>()));
    let mut file = std::fs::File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path)?;
    file.write_all(content.as_bytes())?;
    Ok(path.display().to_string())
}
