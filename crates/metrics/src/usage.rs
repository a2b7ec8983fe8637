//! Metrics of this process's resource usage, under the names that the Prometheus client libraries
//! use.

use std::sync::LazyLock;

use procfs::{boot_time_secs, page_size, process::Process, ticks_per_second};
use rustix::process::{Resource, getrlimit};

use crate::Families;

/// Stays open, so that the descriptors can be counted even when none is left.
static PROCESS: LazyLock<Option<Process>> = LazyLock::new(|| Process::myself().ok());

/// Returns this process's resource usage, as collected by [`add_metrics`], in the Prometheus text
/// format.
pub fn metrics() -> String {
    let mut all = Families::default();
    add_metrics(&mut all);
    all.to_string()
}

/// Adds the resource metrics of this process. A metric has no sample if the host does not provide
/// its value.
pub fn add_metrics(all: &mut Families) {
    let process = PROCESS.as_ref();
    let open_files = process.and_then(|p| p.fd_count().ok());
    let stat = process.and_then(|p| p.stat().ok());
    let stat = stat.as_ref();
    let seconds = |ticks: u64| ticks as f64 / ticks_per_second() as f64;
    let start = stat.and_then(|s| Some(boot_time_secs().ok()? as f64 + seconds(s.starttime)));
    all.counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time used, in seconds.",
    )
    .set_if_known(stat.map(|s| seconds(s.utime + s.stime)));
    for (name, help, value) in [
        (
            "resident_memory_bytes",
            "Resident memory size in bytes.",
            stat.map(|s| (s.rss * page_size()) as f64),
        ),
        (
            "virtual_memory_bytes",
            "Virtual memory size in bytes. Most of it is not backed by physical memory.",
            stat.map(|s| s.vsize as f64),
        ),
        (
            "start_time_seconds",
            "When this process started, in Unix time.",
            start,
        ),
        (
            "open_fds",
            "Open file descriptors.",
            open_files.map(|count| count as f64),
        ),
        (
            "max_fds",
            "Maximum number of open file descriptors.",
            getrlimit(Resource::Nofile).current.map(|most| most as f64),
        ),
    ] {
        all.gauge(format!("process_{name}"), help)
            .set_if_known(value);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        time::{SystemTime, UNIX_EPOCH},
    };

    use super::*;

    fn value(page: &str, name: &str) -> f64 {
        let mut lines = page.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.unwrap_or_else(|| panic!("{name} is missing in\n{page}"));
        value.parse().expect("a number")
    }

    #[test]
    fn this_process_shows_what_it_uses() {
        let before = metrics();
        let files: Vec<_> = (0..50)
            .map(|_| fs::File::open("/proc/self/stat").expect("it is there"))
            .collect();
        let page = metrics();
        let opened = value(&page, "process_open_fds") - value(&before, "process_open_fds");
        // The range is wide because other tests may open and close files concurrently.
        assert!((30.0..70.0).contains(&opened), "{opened}");
        drop(files);
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let age =
            now.expect("after 1970").as_secs_f64() - value(&page, "process_start_time_seconds");
        assert!((-2.0..3600.0).contains(&age), "{age}");
        let resident = value(&page, "process_resident_memory_bytes");
        assert!(resident > 100_000.0, "{resident}");
        assert!(resident < value(&page, "process_virtual_memory_bytes"));
        assert!(value(&page, "process_max_fds") >= value(&page, "process_open_fds"));
        assert!(value(&page, "process_cpu_seconds_total") < 3600.0);
    }
}
