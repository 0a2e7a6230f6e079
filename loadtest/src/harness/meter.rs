//! Reads a process's resource usage from `/proc`: CPU time, memory and bytes written.
//!
//! `/proc` counts CPU time in 10 ms ticks, so per-sample figures need many millions of samples. [`cpu_time`] is exact.

use anyhow::Context;
use nix::{time::ClockId, unistd::Pid};
use serde::Serialize;
use std::time::Duration;

/// Ticks per second of the times in `/proc/PID/stat`: fixed at 100 for user space on Linux.
const TICKS_PER_SECOND: f64 = 100.0;

/// A process's resource usage so far.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct Usage {
    /// CPU seconds in user mode.
    pub user: f64,
    /// CPU seconds in the kernel.
    pub system: f64,
    /// Resident memory now, in bytes.
    pub resident: u64,
    /// Peak resident memory, in bytes.
    pub resident_peak: u64,
    /// Bytes written to storage; 0 if `/proc/PID/io` is unreadable.
    pub written: u64,
}

impl Usage {
    /// Reads the usage of a process.
    pub fn of(pid: u32) -> anyhow::Result<Self> {
        Self::read(&pid.to_string()).with_context(|| format!("read the resource usage of process {pid}"))
    }

    /// Reads the usage of this process.
    pub fn own() -> anyhow::Result<Self> {
        Self::read("self").context("read the resource usage of this process")
    }

    fn read(pid: &str) -> anyhow::Result<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat"))?;
        let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
        let io = std::fs::read_to_string(format!("/proc/{pid}/io")).unwrap_or_default();
        let (user, system) = cpu_seconds(&stat).context("/proc stat has another shape than expected")?;
        let kib = |name| named_number(&status, name).unwrap_or(0) * 1024;
        Ok(Self {
            user,
            system,
            resident: kib("VmRSS:"),
            resident_peak: kib("VmHWM:"),
            written: named_number(&io, "write_bytes:").unwrap_or(0),
        })
    }

    /// Returns user plus kernel CPU seconds.
    pub fn cpu(&self) -> f64 {
        self.user + self.system
    }
}

/// Returns the CPU time of all threads of a process, including those that have exited.
pub fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let clock = ClockId::pid_cpu_clock_id(Pid::from_raw(pid as i32));
    let time = clock.and_then(ClockId::now);
    let time = time.with_context(|| format!("read the CPU time of process {pid}"))?;
    Ok(time.into())
}

/// Bytes of a process's heap and stacks, resident or swapped out. Unlike its resident memory, this does not shrink when
/// the kernel evicts pages of mapped files.
pub fn anonymous_memory(pid: u32) -> anyhow::Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    let resident = named_number(&status, "RssAnon:").with_context(|| format!("process {pid} has exited"))?;
    Ok((resident + named_number(&status, "VmSwap:").unwrap_or(0)) * 1024)
}

/// Returns the machine's available memory in bytes.
pub fn available_memory() -> anyhow::Result<u64> {
    let path = "/proc/meminfo";
    let text = std::fs::read_to_string(path).with_context(|| format!("read {path}"))?;
    let kib =
        named_number(&text, "MemAvailable:").with_context(|| format!("{path} does not report available memory"))?;
    Ok(kib * 1024)
}

/// Parses user and kernel CPU seconds. The command name may contain spaces and parentheses, so fields are counted from
/// the last `)`.
fn cpu_seconds(stat: &str) -> Option<(f64, f64)> {
    let mut fields = stat.rsplit_once(')')?.1.split_whitespace().skip(11);
    let mut seconds = || fields.next()?.parse::<f64>().ok().map(|ticks| ticks / TICKS_PER_SECOND);
    Some((seconds()?, seconds()?))
}

fn named_number(text: &str, name: &str) -> Option<u64> {
    let line = text.lines().find_map(|line| line.strip_prefix(name))?;
    line.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cpu_time_is_parsed_when_the_process_name_contains_parentheses() {
        let stat = "12 (a) b (c) S 1 2 3 4 5 6 7 8 9 10 250 75 0 0 20";
        assert_eq!(cpu_seconds(stat), Some((2.5, 0.75)));
        assert_eq!(cpu_seconds("12 (x"), None);
    }

    #[test]
    fn cpu_clock_agrees_with_proc_ticks() {
        let (pid, before) = (std::process::id(), cpu_time(std::process::id()).unwrap());
        while cpu_time(pid).unwrap() < before + Duration::from_millis(50) {}
        let ticks = Usage::of(pid).unwrap().cpu();
        let exact = cpu_time(pid).unwrap().as_secs_f64();
        assert!((exact - 0.1..=exact + 0.1).contains(&ticks), "{ticks} {exact}");
    }

    #[test]
    fn resident_and_available_memory_are_read_as_more_than_one_mebibyte() {
        let usage = Usage::of(std::process::id()).unwrap();
        assert!(usage.resident > 1 << 20 && usage.resident_peak >= usage.resident);
        assert!(available_memory().unwrap() > 1 << 20);
    }
}
