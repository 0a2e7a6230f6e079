//! Snapshots: a copy of local data as Prometheus blocks, written to a temporary directory and renamed once durable.

use super::cut::{self, Job, Workspace};
use crate::state::{Core, new_ulid};
use model::{
    env::{File as _, Fs},
    tenant::Tenant,
    time::TimeRange,
};
use std::{
    io,
    path::{Path, PathBuf},
};
use storage::disk::incremental_sync::Paced;

/// The snapshots' directory within the data directory.
pub(super) const SNAPSHOTS_DIR: &str = "snapshots";

/// Bytes copied per write.
const STEP_BYTES: usize = 256 << 10;

/// Writes a snapshot of a tenant and returns the name of its directory.
pub(crate) fn snapshot(core: &Core, tenant: &Tenant, skip_head: bool) -> Result<String, String> {
    let fs = &*core.env.fs;
    let name = new_ulid(core).to_string();
    let parent = core.settings.dir.join(SNAPSHOTS_DIR);
    let temporary = parent.join(format!("{name}.tmp"));
    let written = fill(core, tenant, skip_head, &temporary).and_then(|()| {
        let named = fs
            .sync_dir(&temporary)
            .and_then(|()| fs.rename(&temporary, &parent.join(&name)))
            .and_then(|()| fs.sync_dir(&parent));
        named.map_err(|error| error.to_string())
    });
    if let Err(reason) = written {
        // If removal fails, the `.tmp` name still keeps it from being mistaken for a snapshot.
        let _ = fs.remove_dir(&temporary);
        return Err(format!("snapshot in {}: {reason}", parent.display()));
    }
    Ok(name)
}

/// Removes snapshots that an earlier process did not finish.
pub(crate) fn remove_unfinished(core: &Core) {
    let (fs, parent) = (&*core.env.fs, core.settings.dir.join(SNAPSHOTS_DIR));
    let entries = fs.list(&parent).unwrap_or_default().into_iter();
    for entry in entries.filter(|entry| entry.is_dir && entry.name.ends_with(".tmp")) {
        let temporary = parent.join(entry.name);
        if let Err(error) = fs.remove_dir(&temporary) {
            tracing::warn!(path = %temporary.display(), %error, "cannot remove an incomplete snapshot");
        }
    }
}

fn fill(core: &Core, tenant: &Tenant, skip_head: bool, folder: &Path) -> Result<(), String> {
    let fs = &*core.env.fs;
    fs.create_dir(folder).map_err(|error| error.to_string())?;
    for local in core.blocks.of(tenant, TimeRange::ALL) {
        let target = folder.join(local.ulid.to_string());
        copy_folder(fs, &core.blocks.dir(local.ulid), &target)
            .map_err(|error| format!("copy block {}: {error}", local.ulid))?;
    }
    if skip_head {
        return Ok(());
    }
    let mut workspace = Workspace::new(&core.head, core.env.memory());
    let jobs = Job::of_tenant(core, tenant);
    jobs.iter()
        .try_for_each(|job| cut::copy(core, job, &mut workspace, folder))
}

fn copy_folder(fs: &dyn Fs, from: &Path, to: &Path) -> io::Result<()> {
    fs.create_dir(to)?;
    for entry in fs.list(from)? {
        let (source, target): (PathBuf, PathBuf) = (from.join(&entry.name), to.join(&entry.name));
        if entry.is_dir {
            copy_folder(fs, &source, &target)?;
            continue;
        }
        let bytes = fs.map(&source)?;
        let mut file = Paced::new(fs.create(&target)?);
        for step in bytes.chunks(STEP_BYTES) {
            file.append(step)?;
        }
        file.sync()?;
    }
    fs.sync_dir(to)
}
