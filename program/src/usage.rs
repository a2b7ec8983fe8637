//! Metrics of this process's resource usage, under the names that the Prometheus client libraries
//! use.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use rustix::{
    param::{clock_ticks_per_second, page_size},
    process::{Resource, getrlimit},
};

use crate::metrics::Families;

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
    let process = Process::read();
    let process = process.as_ref();
    let seconds = |ticks: u64| ticks as f64 / clock_ticks_per_second() as f64;
    let start = process.and_then(|p| Some(boot_time()? as f64 + seconds(p.start_ticks)));
    let resident = process.map(|p| (p.resident_pages * page_size() as u64) as f64);
    all.counter(
        "process_cpu_seconds_total",
        "Total user and system CPU time used, in seconds.",
    )
    .set_if_known(process.map(|p| seconds(p.cpu_ticks)));
    for (name, help, value) in [
        (
            "resident_memory_bytes",
            "Resident memory size in bytes.",
            resident,
        ),
        (
            "virtual_memory_bytes",
            "Virtual memory size in bytes. Most of it is not backed by physical memory.",
            process.map(|p| p.virtual_bytes as f64),
        ),
        (
            "start_time_seconds",
            "When this process started, in Unix time.",
            start,
        ),
        (
            "open_fds",
            "Open file descriptors.",
            open_files().map(|count| count as f64),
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

/// The values read from `/proc/self/stat`.
struct Process {
    cpu_ticks: u64,
    /// When the process started, in clock ticks since the host booted.
    start_ticks: u64,
    virtual_bytes: u64,
    resident_pages: u64,
}

impl Process {
    fn read() -> Option<Self> {
        let stat = fs::read_to_string("/proc/self/stat").ok()?;
        // Skip to the last `)`, which ends the second field of `/proc/self/stat`. That field is the
        // program's name, and may itself contain spaces and parentheses.
        let (_, rest) = stat.rsplit_once(')')?;
        let fields: Vec<_> = rest.split_whitespace().collect();
        // Look up a field by its number in proc_pid_stat(5). The first two fields were skipped, so
        // `fields` starts at field 3.
        let field = |number: usize| fields.get(number - 3)?.parse::<u64>().ok();
        Some(Self {
            cpu_ticks: field(14)? + field(15)?,
            start_ticks: field(22)?,
            virtual_bytes: field(23)?,
            resident_pages: field(24)?,
        })
    }
}

/// Returns when the host booted, in Unix seconds.
fn boot_time() -> Option<u64> {
    let stat = fs::read_to_string("/proc/stat").ok()?;
    let mut lines = stat.lines();
    let seconds = lines.find_map(|line| line.strip_prefix("btime "))?;
    seconds.trim().parse().ok()
}

/// The directory that has one entry for each open file descriptor.
const DESCRIPTORS: &str = "/proc/self/fd";

/// The maximum number of open file descriptors that the calling thread counts itself, which takes
/// about a millisecond. Larger numbers are counted on a background thread.
const COUNTED_AT_ONCE: usize = 500;

fn open_files() -> Option<u64> {
    static MANY: LastCount = LastCount::new();
    match fs::metadata(DESCRIPTORS).ok()?.len() {
        // Count the entries on kernels before Linux 6.2, where the size of `/proc/self/fd` is 0
        // instead of the number of open descriptors.
        0 => count_open_files(COUNTED_AT_ONCE, &MANY),
        count => Some(count),
    }
}

/// Returns the number of open file descriptors. If there are fewer than `at_once`, they are counted
/// immediately. Otherwise the latest count from a background thread is returned, because counting
/// tens of thousands would block the calling thread for tens of milliseconds.
fn count_open_files(at_once: usize, many: &'static LastCount) -> Option<u64> {
    match list_open_files(at_once)? {
        count if count < at_once => Some(count as u64),
        _ => many.get(),
    }
}

/// Counts the open descriptors, stopping at `most`.
fn list_open_files(most: usize) -> Option<usize> {
    let entries = fs::read_dir(DESCRIPTORS).ok()?;
    // Subtract the descriptor that is opened to read the directory.
    Some(
        entries
            .take(most.saturating_add(1))
            .count()
            .saturating_sub(1),
    )
}

/// The number of open descriptors, as last counted by a background thread.
struct LastCount(Mutex<Counting>);

struct Counting {
    began: Option<Instant>,
    count: Option<u64>,
}

impl LastCount {
    /// The minimum interval at which the background thread recounts the open file descriptors.
    const EVERY: Duration = Duration::from_secs(5);

    const fn new() -> Self {
        Self(Mutex::new(Counting {
            began: None,
            count: None,
        }))
    }

    /// Returns the number of open file descriptors as last counted in the background, or `None` if
    /// no count has finished yet. Starts a new background count if the last one is too old.
    fn get(&'static self) -> Option<u64> {
        let mut counting = self.0.lock();
        if counting.began.is_none_or(|at| at.elapsed() >= Self::EVERY) {
            counting.began = Some(Instant::now());
            let count = || {
                let count = list_open_files(usize::MAX);
                self.0.lock().count = count.map(|count| count as u64);
            };
            // Ignore a failure to spawn the counting thread, because the previous count of open
            // files can still be reported.
            let _ = thread::Builder::new()
                .name("count-files".to_owned())
                .spawn(count);
        }
        counting.count
    }
}

#[cfg(test)]
mod tests {
    use std::time::{SystemTime, UNIX_EPOCH};

    use super::*;

    /// Serialises the tests that open files, so that they do not affect each other's counts.
    static OPENS_FILES: Mutex<()> = Mutex::new(());

    fn value(page: &str, name: &str) -> f64 {
        let mut lines = page.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.unwrap_or_else(|| panic!("{name} is missing in\n{page}"));
        value.parse().expect("a number")
    }

    #[test]
    fn few_open_files_are_counted_at_once_and_many_on_another_thread() {
        static MANY: LastCount = LastCount::new();
        let _turn = OPENS_FILES.lock();
        let _files: Vec<_> = (0..50)
            .map(|_| fs::File::open("/proc/self/stat").expect("it is there"))
            .collect();
        let at_once = count_open_files(100_000, &MANY).expect("a number");
        assert!(at_once >= 50, "{at_once}");
        assert!(MANY.0.lock().began.is_none());
        assert_eq!(count_open_files(10, &MANY), None);
        let until = Instant::now() + Duration::from_secs(20);
        let aside = loop {
            match count_open_files(10, &MANY) {
                Some(count) => break count,
                None => assert!(Instant::now() < until, "nothing was counted"),
            }
            thread::sleep(Duration::from_millis(1));
        };
        assert!(aside >= 50, "{aside}");
    }

    #[test]
    fn this_process_shows_what_it_uses() {
        let _turn = OPENS_FILES.lock();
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
