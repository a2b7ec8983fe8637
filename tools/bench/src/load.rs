//! Runs the load generators (`wrk`, `h2load` and a built-in paced one) and parses their results.
//!
//! The paced one spaces requests evenly. h2load cannot, because it sends each 10 ms
//! worth of requests in one burst, and so measures the time to drain a queue of hundreds.

use std::{
    cell::{Cell, RefCell},
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    rc::Rc,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, ensure};
use e2e::Process;
use tokio::{
    net::TcpStream,
    sync::Semaphore,
    task::{JoinSet, LocalSet},
    time::timeout,
};

use crate::{crowd::exchange, machine::program};

/// The extra time that a load generator gets to exit, because it waits for requests in flight.
const GRACE: Duration = Duration::from_secs(20);

/// A Lua script that makes `wrk` print one result line: the request count, the duration in
/// microseconds, responses with status 400 or above, requests without a response, and latency
/// percentiles in microseconds.
const REPORT: &str = r#"
done = function(summary, latency)
  local e = summary.errors
  local broken = e.connect + e.read + e.write + e.timeout
  print(string.format("saw %d %d %d %d %d %d %d", summary.requests, summary.duration, e.status,
    broken, latency:percentile(50), latency:percentile(99), latency:percentile(99.9)))
end
"#;

/// The executable name and the Debian package of a load generator.
const WRK: (&str, &str) = ("wrk", "wrk");
const H2LOAD: (&str, &str) = ("h2load", "nghttp2-client");

/// Checks that the load generators are installed.
///
/// # Errors
/// Fails if one is missing. The error names its Debian package.
pub fn check() -> anyhow::Result<()> {
    [WRK, H2LOAD]
        .into_iter()
        .try_for_each(|tool| path(tool).map(drop))
}

fn path((name, package): (&str, &str)) -> anyhow::Result<PathBuf> {
    program(name, package)
}

/// Which requests to make, and how.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// The load generator and its options.
    pub tool: Tool,
    /// The number of persistent connections, over which requests are spread evenly.
    pub connections: u32,
    /// The path and query of each request.
    pub path: &'static str,
}

/// A load generator.
#[derive(Debug, Clone, Copy)]
pub enum Tool {
    /// `wrk`, which sends HTTP/1.1 requests as fast as responses arrive.
    Wrk,
    /// `h2load`, which sends HTTP/2 requests with prior knowledge as fast as responses arrive.
    H2load {
        /// The number of concurrent streams on each connection.
        streams: u32,
    },
    /// The built-in generator, which sends HTTP/1.1 requests at an even, fixed rate.
    Paced {
        /// The requests per second, across all connections.
        rate: u32,
    },
}

/// The results of one run of a load generator.
#[derive(Debug, Clone, Copy, Default)]
pub struct Seen {
    /// The number of requests that got a response, with any status.
    pub answered: u64,
    /// The responses per second.
    pub rate: f64,
    /// The number of responses with a status of 400 or above.
    pub failed: u64,
    /// The number of requests that got no response because the connection was refused, reset or
    /// timed out.
    pub broken: u64,
    /// The response latencies, in milliseconds.
    pub latency: Latency,
}

/// Percentiles of the time from sending a request to the end of its response, in milliseconds.
#[derive(Debug, Clone, Copy, Default)]
pub struct Latency {
    /// The median.
    pub p50: f64,
    /// The 99th percentile.
    pub p99: f64,
    /// The 99.9th percentile.
    pub p999: f64,
}

impl Latency {
    /// Computes the percentiles of sorted latencies given in microseconds. Returns `None` if there
    /// are none.
    pub fn of(micros: &[u64]) -> Option<Self> {
        let share = |thousandths: usize| {
            let at = micros.len() * thousandths / 1000;
            Some(*micros.get(at)? as f64 / 1000.0)
        };
        Some(Self {
            p50: share(500)?,
            p99: share(990)?,
            p999: share(999)?,
        })
    }
}

impl Load {
    /// Sends load to `target` for `secs` seconds, keeping the load generator's files in `dir`.
    ///
    /// # Errors
    /// Fails if the load generator is not installed, fails, does not exit, or prints unrecognised
    /// output.
    pub async fn run(&self, target: SocketAddr, secs: u64, dir: &Path) -> anyhow::Result<Seen> {
        let connections = self.connections.to_string();
        let url = format!("http://{target}{}", self.path);
        let start = |program: PathBuf| {
            let mut command = Command::new(program);
            command.args(["-t", "1", "-c", &connections]);
            command
        };
        match self.tool {
            Tool::Wrk => {
                let script = dir.join("report.lua");
                std::fs::write(&script, REPORT)?;
                let mut command = start(path(WRK)?);
                command.args(["-d", &format!("{secs}s"), "-s"]);
                command.arg(script).arg(url);
                let said = finish("wrk", command, secs).await?;
                wrk_report(&said).with_context(|| format!("wrk says: {said}"))
            }
            Tool::H2load { streams } => {
                let mut command = start(path(H2LOAD)?);
                command.args(["-m", &streams.to_string()]);
                h2load(command, &url, secs, dir).await
            }
            Tool::Paced { rate } => run(target, self.connections, rate, secs).await,
        }
    }
}

/// Runs a load generator until it exits, and returns its output.
async fn finish(name: &str, mut command: Command, secs: u64) -> anyhow::Result<String> {
    let mut process = Process::start(name, &mut command)?;
    let status = process.exit(Duration::from_secs(secs) + GRACE).await?;
    let said = process.last_words();
    ensure!(status.success(), "{name} ended with {status}:\n{said}");
    Ok(said)
}

fn wrk_report(said: &str) -> Option<Seen> {
    let line = said.lines().find_map(|line| line.strip_prefix("saw "))?;
    let numbers: Result<Vec<u64>, _> = line.split(' ').map(str::parse).collect();
    let [answered, micros, failed, broken, p50, p99, p999] = numbers.ok()?.try_into().ok()?;
    let ms = |micros: u64| micros as f64 / 1000.0;
    Some(Seen {
        answered,
        rate: answered as f64 / (micros as f64 / 1e6),
        failed,
        broken,
        latency: Latency {
            p50: ms(p50),
            p99: ms(p99),
            p999: ms(p999),
        },
    })
}

/// Runs `h2load`. Its summary has no percentiles, so they are computed from its per-request log.
async fn h2load(mut command: Command, url: &str, secs: u64, dir: &Path) -> anyhow::Result<Seen> {
    let log = dir.join("h2load.log");
    // Remove the old log, because `h2load` appends to an existing file.
    let _ = std::fs::remove_file(&log);
    command.args(["-D", &secs.to_string(), url, "--log-file"]);
    command.arg(&log);
    let said = finish("h2load", command, secs).await?;
    let text = std::fs::read_to_string(&log)?;
    let seen = h2load_report(&text, secs);
    seen.with_context(|| format!("h2load logged nothing of use, and says: {said}"))
}

/// Parses the log of `h2load`. Each line has three tab-separated fields: the request's start time,
/// its status (-1 if there was none) and its duration in microseconds.
fn h2load_report(log: &str, secs: u64) -> Option<Seen> {
    let mut seen = Seen::default();
    let mut micros = Vec::new();
    for line in log.lines() {
        let mut fields = line.split('\t').skip(1).map(str::parse::<i64>);
        let status = fields.next()?.ok()?;
        let took = fields.next()?.ok()?;
        if status < 0 {
            seen.broken += 1;
            continue;
        }
        seen.failed += u64::from(status >= 400);
        micros.push(took.unsigned_abs());
    }
    micros.sort_unstable();
    seen.latency = Latency::of(&micros)?;
    seen.answered = micros.len() as u64;
    seen.rate = micros.len() as f64 / secs as f64;
    Some(seen)
}

/// The timeout for each response.
const PATIENCE: Duration = Duration::from_secs(30);

/// Sends `rate` requests per second for the 1 KiB response to `target`, for `secs` seconds, over
/// `connections` connections. Latency is measured from when a request is sent, or from when it was
/// due if no connection was free at that time.
///
/// # Errors
/// Fails if a request does not get a 200 response within 30 s.
pub async fn run(
    target: SocketAddr,
    connections: u32,
    rate: u32,
    secs: u64,
) -> anyhow::Result<Seen> {
    let total = u64::from(rate) * secs;
    let interval = Duration::from_secs(1) / rate;
    let turns = Arc::new(Semaphore::new(0));
    let begun = Rc::new(Cell::new(0));
    let took = Rc::new(RefCell::new(Vec::with_capacity(total as usize)));
    let mut streams = Vec::new();
    for _ in 0..connections {
        let stream = TcpStream::connect(target).await?;
        stream.set_nodelay(true)?;
        streams.push(stream);
    }
    let started = Instant::now();
    let due = move |number: u64| started + interval.mul_f64(number as f64);
    let mut clients = JoinSet::new();
    let local = LocalSet::new();
    for mut stream in streams {
        let turns = turns.clone();
        let begun = begun.clone();
        let took = took.clone();
        let client = async move {
            loop {
                let late = turns.try_acquire().map(|turn| turn.forget()).is_ok();
                if !late {
                    // The semaphore is closed after the last request has been scheduled.
                    match turns.acquire().await {
                        Ok(turn) => turn.forget(),
                        Err(_) => return anyhow::Ok(()),
                    }
                }
                let number = begun.replace(begun.get() + 1);
                let since = if late { due(number) } else { Instant::now() };
                let answered = timeout(PATIENCE, exchange(&mut stream, target)).await;
                answered.context("no answer in time")??;
                took.borrow_mut().push(since.elapsed().as_micros() as u64);
            }
        };
        clients.spawn_local_on(client, &local);
    }
    // Pace the requests from a separate thread, because tokio's timers have only millisecond
    // resolution.
    let clock = turns.clone();
    let clock = thread::spawn(move || {
        for number in 0..total {
            thread::sleep(due(number).saturating_duration_since(Instant::now()));
            clock.add_permits(1);
        }
        clock.close();
    });
    local
        .run_until(async {
            while let Some(ended) = clients.join_next().await {
                ended??;
            }
            anyhow::Ok(())
        })
        .await?;
    clock.join().ok().context("the clock panicked")?;
    let mut micros = took.take();
    micros.sort_unstable();
    Ok(Seen {
        answered: micros.len() as u64,
        rate: micros.len() as f64 / secs as f64,
        latency: Latency::of(&micros).context("nothing was answered")?,
        ..Seen::default()
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_report_of_wrk_is_found_in_what_it_prints() {
        let said = "Running 2s test\nRequests/sec: 1\nsaw 1000 2000000 3 4 500 1500 2500";
        let seen = wrk_report(said).expect("a report");
        assert_eq!((seen.answered, seen.failed, seen.broken), (1000, 3, 4));
        assert_eq!(seen.rate, 500.0);
        let Latency { p50, p99, p999 } = seen.latency;
        assert_eq!([p50, p99, p999], [0.5, 1.5, 2.5]);
        assert!(wrk_report("unable to connect").is_none());
    }

    #[test]
    fn percentiles_of_h2load_are_of_what_was_answered() {
        let mut log: String = (1..=1000)
            .map(|micros| format!("17000\t200\t{micros}\n"))
            .collect();
        log += "17000\t503\t5000\n17000\t-1\t9000000\n";
        let seen = h2load_report(&log, 2).expect("a report");
        assert_eq!((seen.answered, seen.failed, seen.broken), (1001, 1, 1));
        assert_eq!(seen.rate, 500.5);
        let Latency { p50, p99, p999 } = seen.latency;
        assert_eq!([p50, p99, p999], [0.501, 0.991, 1.0]);
        assert!(h2load_report("", 2).is_none());
    }
}
