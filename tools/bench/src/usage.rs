//! CPU time and memory of a process, read from `/proc`.

use std::{fs, path::PathBuf, time::Duration};

use anyhow::{Context, ensure};

/// The unit of CPU time in `/proc`. The kernel's ABI fixes `USER_HZ` at 100 on every Linux that we
/// know of.
const TICK: Duration = Duration::from_millis(10);

/// Returns the user plus system CPU time of a process, including all its threads.
///
/// # Errors
/// Fails if the process or `/proc` does not exist.
pub fn cpu_time(pid: u32) -> anyhow::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))
        .with_context(|| format!("process {pid} is gone"))?;
    // Split at the last `)`, because the second field is the command name and may contain any
    // character.
    let (_, fields) = stat.rsplit_once(')').context("unknown form of stat")?;
    let ticks: u32 = fields
        .split_whitespace()
        .skip(11)
        .take(2)
        .map(|field| field.parse::<u32>().unwrap_or_default())
        .sum();
    Ok(TICK * ticks)
}

/// Returns the CPU time of a process and its descendants, with nanosecond resolution. Threads that
/// have exited are not included, so this suits short measurements of servers with long-lived
/// threads.
///
/// # Errors
/// Fails if the process does not exist or the kernel keeps no scheduler statistics.
pub fn run_time(pid: u32) -> anyhow::Result<Duration> {
    let mut sum = 0;
    for process in family(pid) {
        for task in tasks(process) {
            let Ok(stat) = fs::read_to_string(task.join("schedstat")) else {
                continue;
            };
            let ran = stat.split(' ').next().unwrap_or_default();
            sum += ran.parse::<u64>().context("unknown form of schedstat")?;
        }
    }
    ensure!(sum > 0, "no run time of process {pid}: is it gone?");
    Ok(Duration::from_nanos(sum))
}

/// Returns the resident memory of a process and its descendants, in bytes.
///
/// # Errors
/// Fails if the process does not exist.
pub fn resident(pid: u32) -> anyhow::Result<u64> {
    let kib = |process: u32| -> Option<u64> {
        let status = fs::read_to_string(format!("/proc/{process}/status")).ok()?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmRSS:"))?;
        line.split_whitespace().next()?.parse().ok()
    };
    let sum: u64 = family(pid).into_iter().filter_map(kib).sum();
    ensure!(sum > 0, "no memory of process {pid}: is it gone?");
    Ok(sum * 1024)
}

/// Returns the IDs of a process and all its descendants.
fn family(pid: u32) -> Vec<u32> {
    let mut found = vec![pid];
    let mut next = 0;
    while let Some(parent) = found.get(next).copied() {
        next += 1;
        for task in tasks(parent) {
            let children = fs::read_to_string(task.join("children")).unwrap_or_default();
            found.extend(
                children
                    .split_whitespace()
                    .filter_map(|id| id.parse::<u32>().ok()),
            );
        }
    }
    found
}

/// Returns the `/proc` directories of a process's threads.
fn tasks(pid: u32) -> Vec<PathBuf> {
    let Ok(entries) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return Vec::new();
    };
    entries.flatten().map(|entry| entry.path()).collect()
}

/// Returns the sum of all series of the counter `name` in a page of Prometheus text.
pub fn counter(page: &str, name: &str) -> f64 {
    page.lines()
        .filter(|line| line.starts_with(name))
        .filter(|line| matches!(line.as_bytes().get(name.len()), Some(b'{' | b' ')))
        .filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok())
        .sum()
}
