//! Finds the memory limit of the process: `--memory.limit`, or else the smallest limit that the system sets.

use model::env::Fs;
use std::path::{Path, PathBuf};

const MIB: u64 = 1 << 20;

/// The smallest allowed limit: what an idle process with a few requests in progress needs.
const LIMIT_MIN: u64 = 64 * MIB;

/// The address space set aside for the executable and the thread stacks.
const FIXED_ADDRESS_SPACE: u64 = 128 * MIB;

/// A memory limit and where it comes from.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct MemoryLimit {
    pub(crate) bytes: u64,
    pub(crate) source: &'static str,
}

/// Parses `--memory.limit`.
pub(super) fn parse_limit(text: &str) -> Result<u64, String> {
    match config::parse_bytes(text)? {
        bytes @ (0 | LIMIT_MIN..) => Ok(bytes),
        _ => Err(format!(
            "the limit must be at least {}MiB, or 0 for automatic",
            LIMIT_MIN / MIB
        )),
    }
}

/// The smallest of the machine's memory, the limits of the process's control groups and half of its free address space.
/// The other half is for mapped files and the allocator's reserve.
pub(crate) fn system_limit(fs: &dyn Fs) -> Option<MemoryLimit> {
    let text = |path: &Path| fs.read(path).ok().and_then(|bytes| String::from_utf8(bytes).ok());
    let limit = |source| move |bytes| MemoryLimit { bytes, source };
    let machine = text(Path::new("/proc/meminfo")).and_then(|text| total(&text));
    let address_space = text(Path::new("/proc/self/limits")).and_then(|text| address_space(&text));
    let groups = text(Path::new("/proc/self/cgroup")).unwrap_or_default();
    // "max" means no limit; it fails to parse and is skipped.
    let of_groups = limit_files(&groups).filter_map(|path| text(&path)?.trim().parse().ok());
    of_groups
        .map(limit("cgroup"))
        .chain(machine.map(limit("machine")))
        .chain(
            address_space
                .map(|bytes| bytes.saturating_sub(FIXED_ADDRESS_SPACE) / 2)
                .map(limit("address-space limit")),
        )
        .min()
}

/// Returns the machine's memory in bytes from `/proc/meminfo`; see proc_meminfo(5).
fn total(text: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kib: u64 = line.trim().strip_suffix("kB")?.trim().parse().ok()?;
    kib.checked_mul(1024)
}

/// The smaller soft limit of `ulimit -v` and `ulimit -d`, from `/proc/self/limits`.
fn address_space(text: &str) -> Option<u64> {
    let limits = text.lines().filter_map(|line| {
        let rest = line
            .strip_prefix("Max address space")
            .or(line.strip_prefix("Max data size"))?;
        rest.split_whitespace().next()?.parse().ok()
    });
    limits.min()
}

/// Returns the paths of the memory limit files for the cgroups in `/proc/self/cgroup` and all their ancestors; see
/// cgroups(7). Inside a container, the process's own cgroup is often mounted as the root, whatever its listed path.
fn limit_files(groups: &str) -> impl Iterator<Item = PathBuf> {
    groups.lines().flat_map(|line| {
        let mut parts = line.splitn(3, ':').skip(1);
        let (controllers, group) = (parts.next().unwrap_or_default(), parts.next().unwrap_or_default());
        let (root, files): (_, &[&str]) = match controllers {
            "" => ("/sys/fs/cgroup", &["memory.max", "memory.high"]),
            _ if controllers.split(',').any(|controller| controller == "memory") => {
                ("/sys/fs/cgroup/memory", &["memory.limit_in_bytes"])
            }
            _ => ("", &[]),
        };
        let ancestors = Path::new(group.trim_start_matches('/')).ancestors();
        ancestors.flat_map(move |group| files.iter().map(move |file| Path::new(root).join(group).join(file)))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::env::memory::MemoryFs;

    fn limit(files: &[(&str, &str)]) -> Option<(u64, &'static str)> {
        let fs = MemoryFs::default();
        for (path, text) in files {
            let path = Path::new(path);
            fs.create_dir(path.parent().unwrap()).unwrap();
            fs.create(path).unwrap().append(text.as_bytes()).unwrap();
        }
        system_limit(&fs).map(|limit| (limit.bytes, limit.source))
    }

    const MACHINE: (&str, &str) = ("/proc/meminfo", "MemTotal:        2000 kB\nMemFree:         1 kB\n");

    #[test]
    fn system_limit_is_the_smallest_of_machine_and_cgroup_limits() {
        assert_eq!(limit(&[]), None);
        assert_eq!(limit(&[MACHINE]), Some((2_048_000, "machine")));
        let service = ("/proc/self/cgroup", "0::/system.slice/narthex.service\n");
        let slice = ("/sys/fs/cgroup/system.slice/memory.max", "1000000\n");
        let own = ("/sys/fs/cgroup/system.slice/narthex.service/memory.max", "max\n");
        let high = ("/sys/fs/cgroup/system.slice/narthex.service/memory.high", "900000\n");
        assert_eq!(limit(&[MACHINE, service, own]), Some((2_048_000, "machine")));
        assert_eq!(limit(&[MACHINE, service, own, slice]), Some((1_000_000, "cgroup")));
        assert_eq!(limit(&[MACHINE, service, own, slice, high]), Some((900_000, "cgroup")));
        // cgroup v1, as seen from inside a container.
        let container = (
            "/proc/self/cgroup",
            "8:pids:/docker/ab\n4:cpu,memory:/docker/ab\n0::/\n",
        );
        let root = ("/sys/fs/cgroup/memory/memory.limit_in_bytes", "1500000\n");
        assert_eq!(limit(&[MACHINE, container, root]), Some((1_500_000, "cgroup")));
    }

    #[test]
    fn memory_limit_is_half_of_the_address_space_left_after_a_fixed_reserve() {
        let limits = "Max data size             unlimited            unlimited            bytes\n\
                      Max address space         137217728            unlimited            bytes\n";
        let found = limit(&[MACHINE, ("/proc/self/limits", limits)]);
        assert_eq!(found, Some((1_500_000, "address-space limit")));
    }

    #[test]
    fn memory_limit_below_the_minimum_is_rejected_unless_it_is_zero() {
        assert_eq!((parse_limit("512MiB"), parse_limit("0")), (Ok(512 * MIB), Ok(0)));
        assert!(parse_limit("512").unwrap_err().contains("at least 64MiB"));
    }
}
