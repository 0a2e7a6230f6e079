//! Lets a tool that runs as root create its files as the owner of the data, so that the service can use them.

use clap::ArgMatches;
use config::Node;
use rustix::{fs::Mode, process::umask};
use std::{
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

/// Makes this process create files as the owner of the data directory, if it runs as root. Returns a warning if that
/// fails. Call it before threads start, since they inherit the file system user.
pub(crate) fn adopt(command: &clap::Command, matches: &ArgMatches) -> Option<String> {
    if !rustix::process::geteuid().is_root() {
        return None;
    }
    let (dir, user, group) = directories(command, matches).into_iter().find_map(|dir| {
        let dir = std::path::absolute(dir).ok()?;
        let found = dir.ancestors().find_map(|dir| dir.metadata().ok())?;
        // Also use a root-owned directory if its group may write to it: Kubernetes volumes are owned by root, and the
        // service writes to them through the group.
        let is_shared = found.mode() & 0o022 == 0o020;
        (found.uid() != 0 || is_shared).then(|| (dir, found.uid(), found.gid()))
    })?;
    if user == 0 {
        umask(umask(Mode::RWXO) - Mode::RWXG);
    }
    let error = create_files_as(user, group).err()?;
    Some(format!(
        "cannot create files as user {user}, the owner of {dir}: {error}; run `chown -R {user}:{group} {dir}` afterwards",
        dir = dir.display()
    ))
}

/// Returns the local directories that the tool may write to. If the tool copies between buckets, the destination comes
/// first.
fn directories(mut command: &clap::Command, mut matches: &ArgMatches) -> Vec<PathBuf> {
    while let Some((name, inner)) = matches.subcommand()
        && let Some(subcommand) = command.find_subcommand(name)
    {
        (command, matches) = (subcommand, inner);
    }
    let value = |flag: &str| {
        let arg = command.get_arguments().find(|arg| arg.get_long() == Some(flag))?;
        matches.try_get_raw(arg.get_id().as_str()).ok()??.next_back()
    };
    let bucket = |flag: &str| {
        let text = match value(flag) {
            Some(text) => text.to_str()?.to_owned(),
            None => {
                // Read only regular files: a pipe can be read only once, and the tool itself must still read it.
                let path = Some(Path::new(value(&format!("{flag}-file"))?)).filter(|path| path.is_file())?;
                config::read_stream(path).ok()?
            }
        };
        let directory = Node::parse(&text).ok()?.get("config").get("directory");
        directory.text().ok().filter(|text| !text.is_empty()).map(PathBuf::from)
    };
    let data = value("data.dir").map(PathBuf::from);
    let embedded = data.as_ref().map(|dir| dir.join("bucket"));
    let all = [bucket("objstore-to.config"), bucket("objstore.config"), data, embedded];
    all.into_iter().flatten().collect()
}

/// Changes only the user and group of file operations. The capabilities stay, so root's files remain readable.
#[cfg(target_os = "linux")]
#[expect(unsafe_code, reason = "these system calls have only C interfaces")]
fn create_files_as(user: u32, group: u32) -> io::Result<()> {
    use std::ffi::c_int;
    /// The header for `capget` and `capset`: interface version 3, and PID 0 for the calling thread.
    const HEADER: [u32; 2] = [0x2008_0522, 0];
    // SAFETY: these are the declarations in setfsuid(2) and capget(2), with arrays for the structures of 32-bit words.
    unsafe extern "C" {
        safe fn setfsuid(user: u32) -> c_int;
        safe fn setfsgid(group: u32) -> c_int;
        safe fn capget(header: &mut [u32; 2], sets: &mut [u32; 6]) -> c_int;
        safe fn capset(header: &mut [u32; 2], sets: &[u32; 6]) -> c_int;
    }
    let (mut header, mut sets) = (HEADER, [0; 6]);
    if capget(&mut header, &mut sets) != 0 {
        return Err(io::Error::last_os_error());
    }
    // These calls return the previous ID and never report an error, so call them again to check that the change took
    // effect.
    let (old_user, old_group) = (setfsuid(user) as u32, setfsgid(group) as u32);
    if (setfsuid(user) as u32, setfsgid(group) as u32) == (user, group) && capset(&mut header, &sets) == 0 {
        return Ok(());
    }
    setfsuid(old_user);
    setfsgid(old_group);
    Err(io::ErrorKind::PermissionDenied.into())
}

#[cfg(not(target_os = "linux"))]
fn create_files_as(_user: u32, _group: u32) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}
