//! Disks that fill up or stall, buckets that fail, and processes that stop.

use super::rig::Rig;
use crate::history::History;
use anyhow::{Context, Result, ensure};
use loadtest::harness::{clock::now_ms, process::Server};
use std::{
    fs::{self, File},
    io::Write,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

pub(super) fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}"))?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {errors}");
    Ok(())
}

/// Sends the signal `STOP` or `CONT`.
pub(super) fn signal(server: &Server, name: &str) -> Result<()> {
    run(Command::new("kill").args([format!("-{name}"), server.pid().to_string()]))
}

/// A small tmpfs mount that a test can fill up.
pub(super) struct Disk(PathBuf);

impl Disk {
    pub(super) fn mount(at: &Path) -> Result<Self> {
        fs::create_dir_all(at)?;
        run(Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=320m", "none"])
            .arg(at))?;
        Ok(Self(at.to_owned()))
    }

    pub(super) fn fill(&self) -> Result<()> {
        let mut filler = File::options().create(true).append(true).open(self.0.join("filler"))?;
        while filler.write_all(&[0; 4096]).is_ok() {}
        Ok(())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        if let Err(error) = run(Command::new("umount").arg("--lazy").arg(&self.0)) {
            eprintln!("{error}");
        }
    }
}

/// Delays system calls of a process with `strace`, until this value is dropped.
pub(super) struct Delay(Child);

impl Delay {
    /// Delays each of the system calls `calls` by `seconds`. If `paths` is not empty, only calls on those paths are
    /// delayed.
    pub(super) fn start(server: &Server, calls: &str, seconds: u32, paths: &[PathBuf]) -> Result<Self> {
        let mut strace = Command::new("strace");
        strace.args(["-f", "-p", &server.pid().to_string(), &format!("--trace={calls}")]);
        strace.arg(format!("--inject={calls}:delay_enter={seconds}s"));
        strace.args(paths.iter().map(|path| format!("--trace-path={}", path.display())));
        Ok(Self(strace.stderr(Stdio::null()).spawn().context("run strace")?))
    }
}

impl Drop for Delay {
    fn drop(&mut self) {
        // Both fail only if strace has ended already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A directory bucket.
pub(super) struct Bucket {
    pub(super) dir: PathBuf,
    /// The `--objstore.config` flag for this bucket.
    pub(super) flag: String,
}

impl Bucket {
    pub(super) fn new(rig: &Rig) -> Result<Self> {
        let dir = rig.home()?;
        let flag = format!("--objstore.config={{type: FILESYSTEM, config: {{directory: {dir:?}}}}}");
        Ok(Self { dir, flag })
    }

    /// A bucket with the blocks of [`history`].
    pub(super) fn with_blocks(rig: &Rig, hours: i64) -> Result<Self> {
        let bucket = Self::new(rig)?;
        history(hours).write(&bucket.dir)?;
        Ok(bucket)
    }

    /// The directories of the blocks, oldest first.
    pub(super) fn blocks(&self) -> Result<Vec<PathBuf>> {
        let mut blocks = Vec::from_iter(fs::read_dir(&self.dir)?.flatten().map(|entry| entry.path()));
        blocks.retain(|block| block.join("meta.json").exists());
        blocks.sort();
        Ok(blocks)
    }

    /// Makes every operation fail: the directory becomes a link to itself.
    pub(super) fn fail(&self) -> Result<()> {
        let (mut link, mut away) = (self.dir.clone(), self.dir.clone());
        link.as_mut_os_string().push("-link");
        std::os::unix::fs::symlink(&self.dir, &link)?;
        // Retry, because a running process may recreate the directory between the two renames.
        for _ in 0..10 {
            away.as_mut_os_string().push("-");
            fs::rename(&self.dir, &away)?;
            if fs::rename(&link, &self.dir).is_ok() {
                return Ok(());
            }
        }
        anyhow::bail!("cannot replace {}", self.dir.display())
    }
}

/// Returns a history of `hours` hours that starts at midnight UTC two days ago.
pub(super) fn history(hours: i64) -> History {
    const DAY_MS: i64 = 86_400_000;
    History {
        start: (now_ms() / DAY_MS - 2) * DAY_MS,
        ..crate::compaction::history(hours, 1)
    }
}

/// Overwrites a file of a block with zeros, except for its header.
pub(super) fn erase(file: &Path) -> Result<()> {
    let mut bytes = fs::read(file)?;
    bytes[8..].fill(0);
    Ok(fs::write(file, bytes)?)
}
