//! Reads the CPU time and memory use of processes from `/proc`.

use std::{fs, time::Duration};

/// The kernel counts CPU time in hundredths of a second.
const TICK: Duration = Duration::from_millis(10);

/// Returns the CPU time of a process, or zero if the process has exited.
pub(crate) fn cpu(pid: u32) -> Duration {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    TICK * ticks_of(&stat)
}

/// Returns the user plus system CPU ticks from a process's `stat` line. Parsing starts after the
/// last `)`, because the process name may contain any character.
fn ticks_of(stat: &str) -> u32 {
    let after_name = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
    let fields = after_name.split_whitespace().skip(11).take(2);
    fields.filter_map(|field| field.parse::<u32>().ok()).sum()
}

/// Returns the total CPU time that all processes on the machine have used.
pub(crate) fn machine_cpu() -> Duration {
    let stat = fs::read_to_string("/proc/stat").unwrap_or_default();
    TICK * busy_ticks_of(&stat)
}

/// Returns the busy CPU ticks from `/proc/stat`, excluding idle time, I/O wait and time stolen by
/// other virtual machines.
fn busy_ticks_of(stat: &str) -> u32 {
    let all = stat.lines().next().unwrap_or_default().split_whitespace();
    let fields = all.skip(1).take(7).enumerate();
    let busy = fields.filter(|(index, _)| !matches!(index, 3 | 4));
    busy.filter_map(|(_, field)| field.parse::<u32>().ok())
        .sum()
}

/// Returns the current and the peak resident memory of a process, in MiB.
pub(crate) fn memory(pid: u32) -> (f64, f64) {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
    (mib_of(&status, "VmRSS:"), mib_of(&status, "VmHWM:"))
}

fn mib_of(status: &str, field: &str) -> f64 {
    let line = status.lines().find_map(|line| line.strip_prefix(field));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<f64>().ok());
    kib.unwrap_or_default() / 1024.0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fields_are_found_in_what_the_kernel_writes() {
        let stat = "77 (a b) c) S 1 2 3 4 5 6 7 8 9 10 120 30 0 0 20";
        assert_eq!(ticks_of(stat), 150);
        assert_eq!(busy_ticks_of("cpu  10 1 5 900 50 2 3 4 0 0\ncpu0 1"), 21);
        let status = "Name:\tx\nVmHWM:\t 4096 kB\nVmRSS:\t 2048 kB\n";
        assert_eq!(mib_of(status, "VmRSS:"), 2.0);
        assert_eq!(mib_of(status, "VmHWM:"), 4.0);
    }

    #[test]
    fn this_process_uses_memory() {
        let (now, peak) = memory(std::process::id());
        assert!(now > 0.0 && peak >= now, "{now} {peak}");
        assert!(machine_cpu() >= cpu(std::process::id()));
    }
}
