//! Derives default memory limits from the size of the machine or container.

use model::env::{Env, Fs};
use std::path::{Path, PathBuf};

/// What the parts may take together, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shares {
    /// All queries: a quarter, up to what 200 million samples take.
    pub(crate) queries: usize,
    /// Requests to write that are in progress: an eighth, between what a few of the largest take and 256 MiB.
    pub(crate) writes: usize,
}

/// Where a file tells no limit, there is none.
const ENOUGH: u64 = u64::MAX;

const MIB: u64 = 1 << 20;

impl Shares {
    /// The shares of this process.
    pub(crate) fn of_process(env: &Env) -> Self {
        Self::of(usable(&*env.fs))
    }

    fn of(memory: u64) -> Self {
        let bytes = |share: u64| usize::try_from(share).unwrap_or(usize::MAX);
        Self {
            queries: bytes((memory / 4).clamp(16 * MIB, 3_200_000_000)),
            writes: bytes((memory / 8).clamp(96 * MIB, 256 * MIB)),
        }
    }
}

/// Bytes that this process may use: the memory of the machine, or less where a control group (a container, a service) has a limit.
fn usable(fs: &dyn Fs) -> u64 {
    let text = |path: &Path| fs.read(path).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let machine = text(Path::new("/proc/meminfo")).and_then(|text| total(&text));
    let groups = text(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // "max" stands for no limit.
    let limits = limit_files(&groups).filter_map(|path| text(&path)?.trim().parse().ok());
    limits.chain(machine).min().unwrap_or(ENOUGH)
}

/// The memory of the machine from `/proc/meminfo`, see proc_meminfo(5).
fn total(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// The files with the limits of the groups that `/proc/self/cgroup` names and of those above them, see cgroups(7). Inside a container
/// its own group is often at the top, whatever the name of the group says.
fn limit_files(groups: &str) -> impl Iterator<Item = PathBuf> {
    groups.lines().flat_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, group) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let found = match controllers {
            "" => Some(("/sys/fs/cgroup", "memory.max")),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                Some(("/sys/fs/cgroup/memory", "memory.limit_in_bytes"))
            }
            _ => None,
        };
        let group = Path::new(group.trim_start_matches('/'));
        let above = group.ancestors();
        found
            .into_iter()
            .flat_map(move |(root, file)| above.map(move |group| Path::new(root).join(group).join(file)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::memory::MemoryFs;

    fn files(files: &[(&str, &str)]) -> MemoryFs {
        let fs = MemoryFs::default();
        for (path, text) in files {
            let path = Path::new(path);
            fs.create_dir(path.parent().unwrap()).unwrap();
            fs.create(path).unwrap().append(text.as_bytes()).unwrap();
        }
        fs
    }

    const MACHINE: (&str, &str) = ("/proc/meminfo", "MemTotal:        2000 kB\nMemFree:         1 kB\n");

    #[test]
    fn the_least_limit_counts() {
        assert_eq!(usable(&files(&[])), ENOUGH);
        assert_eq!(usable(&files(&[MACHINE])), 2_048_000);
        let service = ("/proc/self/cgroup", "0::/system.slice/narthex.service\n");
        let slice = ("/sys/fs/cgroup/system.slice/memory.max", "1000000\n");
        let own = ("/sys/fs/cgroup/system.slice/narthex.service/memory.max", "max\n");
        assert_eq!(usable(&files(&[MACHINE, service, own])), 2_048_000);
        assert_eq!(usable(&files(&[MACHINE, service, own, slice])), 1_000_000);
        // Version 1, seen from inside of a container.
        let container = (
            "/proc/self/cgroup",
            "8:pids:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n",
        );
        let limit = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1500000\n");
        assert_eq!(usable(&files(&[MACHINE, container, limit])), 1_500_000);
    }

    #[test]
    fn shares_follow_the_memory_within_bounds() {
        let shares = |mib: u64| {
            let Shares { queries, writes } = Shares::of(mib * MIB);
            (queries as u64 / MIB, writes as u64 / MIB)
        };
        assert_eq!(shares(10), (16, 96));
        assert_eq!(shares(1024), (256, 128));
        assert_eq!(shares(64 << 10), (3_200_000_000 / MIB, 256));
    }
}
