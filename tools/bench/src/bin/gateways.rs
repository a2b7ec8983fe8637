//! Benchmarks one gateway-agent against nginx, HAProxy and Envoy doing the same work, with
//! Rampmeter's default settings.
//!
//! The gateway has core 0 to itself, while the backend and the load generator share core 1. The
//! gateways take turns within each round. CPU time per request is the most reliable result.
//!
//! `cargo build --profile dist && ENVOY=… cargo run --profile dist -p bench --bin gateways`

use anyhow::bail;
use bench::{
    backend::{self, LARGE, SMALL},
    crowd::Identity,
    envoy,
    gateway::{Duty, Kind, before},
    idle::{CROWD, Growth},
    lab::{Lab, Sample},
    load::{self, Load, Tool},
    machine::{leave_the_gateways_core, raise_descriptors},
    table::{Table, number},
};
use clap::{Parser, ValueEnum, value_parser};
use tokio::signal::unix::{SignalKind, signal};

/// The file descriptor limit: enough for both ends of every connection in the idle-connection
/// benchmark, plus a margin.
const DESCRIPTORS: u64 = 16_384;

/// A lower file descriptor limit that container image builders allow. It is enough to measure the
/// agent alone, without the idle-connection benchmark.
const FEW_DESCRIPTORS: u64 = 1024;

/// The default rate of the `steady` benchmark, in requests per second. On our benchmark machine,
/// this rate saturates Envoy but none of the other gateways.
const STEADY: u32 = 20_000;

/// Benchmark one gateway-agent, nginx, HAProxy and Envoy side by side.
///
/// Requires two cores and the Debian packages wrk, nghttp2-client, nginx and haproxy. Set ENVOY to
/// the path of an Envoy executable to include Envoy. Set AGENT to measure a different agent from
/// the one in this program's directory. Set BEFORE to a second agent to compare with.
#[derive(Debug, Parser)]
struct Args {
    /// The benchmarks to run; all by default
    #[arg(value_enum)]
    measures: Vec<Measure>,
    /// The number of times each gateway is measured
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// The duration of each measurement, in seconds
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Requests per second for `steady`; use about half of what the slower of nginx and HAProxy can
    /// serve
    #[arg(long, value_name = "N", default_value_t = STEADY, value_parser = value_parser!(u32).range(64..))]
    rate: u32,
    /// Measure only the agent, without the other gateways
    #[arg(long)]
    alone: bool,
    /// The number of the backend's endpoints
    #[arg(long, value_name = "N", default_value_t = 1, requires = "alone", value_parser = value_parser!(u16).range(1..=1000))]
    endpoints: u16,
    /// Run as the benchmark's backend
    #[arg(long, hide = true)]
    backend: bool,
}

impl Args {
    fn includes(&self, measure: Measure) -> bool {
        self.measures.is_empty() || self.measures.contains(&measure)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Measure {
    /// 1 KiB responses over HTTP/1.1, 64 connections, at the maximum rate
    Small,
    /// Like `small`, with header changes and a redirect rule
    Filters,
    /// Like `small`, with 100 KiB responses
    Large,
    /// Like `small`, but the gateway itself responds with 503
    Refusal,
    /// 1 KiB responses over HTTP/2 from the client, 16 connections with 16 streams each
    Http2,
    /// Latency of 1 KiB responses at a fixed rate
    Steady,
    /// Memory per idle connection, with and without TLS
    Idle,
}

/// A performance goal: another gateway, and the highest acceptable ratio of the agent's cost to
/// that gateway's cost.
type Goal = (Kind, f64);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if args.backend {
        return Ok(backend::run(args.endpoints).await?);
    }
    let mut terminate = signal(SignalKind::terminate())?;
    // Handle the signals here, so that child processes are killed however the run ends.
    tokio::select! {
        done = run(&args) => done,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("told to end"),
    }
}

async fn run(args: &Args) -> anyhow::Result<()> {
    leave_the_gateways_core()?;
    raise_descriptors(
        if args.alone && args.endpoints == 1 && !args.includes(Measure::Idle) {
            FEW_DESCRIPTORS
        } else {
            DESCRIPTORS
        },
    )?;
    // Check for missing load generators early, rather than after the first benchmarks have run.
    load::check()?;
    let mut kinds = vec![Kind::Agent];
    kinds.extend(before().map(|_| Kind::Before));
    if !args.alone {
        kinds.extend([Kind::Nginx, Kind::Haproxy]);
        match envoy::program() {
            Some(_) => kinds.push(Kind::Envoy),
            None => println!("Without Envoy: ENVOY is not set."),
        }
    }
    let versions: Result<Vec<_>, anyhow::Error> = kinds
        .iter()
        .map(|kind| Ok(format!("{kind} {}", kind.version()?)))
        .collect();
    println!("{}", versions?.join(", "));
    if std::env::current_exe()?
        .parent()
        .is_some_and(|folder| folder.ends_with("debug"))
    {
        println!("This is a debug build, whose backend is slow: of no use but for trying.");
    }
    let lab = Lab::new(kinds, args.rounds, args.seconds, args.endpoints).await?;
    println!(
        "{} × {} s of each in turn: medians (lowest–highest)",
        lab.rounds, lab.seconds
    );
    for measure in Measure::value_variants() {
        if args.includes(*measure) {
            match measure {
                Measure::Small => small(&lab).await?,
                Measure::Filters => filters(&lab).await?,
                Measure::Large => large(&lab).await?,
                Measure::Refusal => refusal(&lab).await?,
                Measure::Http2 => http2(&lab).await?,
                Measure::Steady => steady(&lab, args.rate).await?,
                Measure::Idle => idle(&lab).await?,
            }
        }
    }
    Ok(())
}

/// Returns a load that sends requests as fast as responses arrive, over 64 connections.
fn flat_out(path: &'static str) -> Load {
    Load {
        tool: Tool::Wrk,
        connections: 64,
        path,
    }
}

async fn small(lab: &Lab) -> anyhow::Result<()> {
    println!("\n### 1 KiB, HTTP/1.1, 64 connections\n");
    let load = flat_out(SMALL);
    let rows = lab.side_by_side(&lab.forward(), &load).await?;
    print_cost(rows, &[(Kind::Nginx, 1.0), (Kind::Envoy, 0.45)]);
    print_without(lab, &load).await
}

async fn filters(lab: &Lab) -> anyhow::Result<()> {
    println!("\n### 1 KiB with changes of header fields and a redirect rule\n");
    let duty = Duty {
        filters: true,
        ..lab.forward()
    };
    let rows = lab.side_by_side(&duty, &flat_out(SMALL)).await?;
    print_cost(rows, &[(Kind::Nginx, 1.1)]);
    Ok(())
}

async fn large(lab: &Lab) -> anyhow::Result<()> {
    println!("\n### 100 KiB, HTTP/1.1, 64 connections\n");
    let load = flat_out(LARGE);
    let rows = lab.side_by_side(&lab.forward(), &load).await?;
    print_cost(rows, &[(Kind::Haproxy, 1.0)]);
    print_without(lab, &load).await
}

async fn refusal(lab: &Lab) -> anyhow::Result<()> {
    println!("\n### 503 by the gateway itself, HTTP/1.1, 64 connections\n");
    let rows = lab.side_by_side(&Duty::default(), &flat_out(SMALL)).await?;
    print_cost(rows, &[(Kind::Nginx, 1.0)]);
    Ok(())
}

async fn http2(lab: &Lab) -> anyhow::Result<()> {
    println!("\n### 1 KiB, HTTP/2 from the client, 16 connections of 16 streams\n");
    let duty = Duty {
        http2: true,
        ..lab.forward()
    };
    let load = Load {
        tool: Tool::H2load { streams: 16 },
        connections: 16,
        path: SMALL,
    };
    let rows = lab.side_by_side(&duty, &load).await?;
    print_cost(rows, &[(Kind::Nginx, 1.0), (Kind::Haproxy, 1.25)]);
    Ok(())
}

async fn steady(lab: &Lab, rate: u32) -> anyhow::Result<()> {
    let wanted = number(f64::from(rate), 0);
    println!("\n### 1 KiB, HTTP/1.1, 64 connections, {wanted} requests/s\n");
    let load = Load {
        tool: Tool::Paced { rate },
        ..flat_out(SMALL)
    };
    let rows = lab.side_by_side(&lab.forward(), &load).await?;
    let slow: Vec<_> = rows
        .iter()
        .filter(|(_, samples)| {
            let late = |sample: &Sample| sample.seen.rate < 0.99 * f64::from(rate);
            samples.iter().any(late)
        })
        .map(|(kind, _)| *kind)
        .collect();
    let p99 = |sample: &Sample| sample.seen.latency.p99;
    let table = Table::new(rows)
        .figure("requests/s", 0, |sample| sample.seen.rate)
        .figure("p50 ms", 2, |sample| sample.seen.latency.p50)
        .figure("p99 ms", 2, p99)
        .ratio(Kind::Nginx, p99)
        .figure("p99.9 ms", 2, |sample| sample.seen.latency.p999)
        .figure("CPU µs/request", 1, |sample| sample.cpu_us)
        .figure("of its core, %", 0, |sample| sample.busy);
    println!("{}", table.markdown());
    for kind in &slow {
        println!("{kind} did not get {wanted} requests/s in each round: its latencies say little.");
    }
    if !slow.contains(&Kind::Agent) && !slow.contains(&Kind::Nginx) {
        judge(&table, "p99", &[(Kind::Nginx, 1.2)], p99);
    }
    Ok(())
}

async fn idle(lab: &Lab) -> anyhow::Result<()> {
    let identity = Identity::new(lab.dir())?;
    for (what, identity) in [("in plain text", None), ("over TLS", Some(&identity))] {
        println!(
            "\n### Memory of an idle connection {what}, {} of them\n",
            number(CROWD as f64, 0)
        );
        let mut rows: Vec<_> = lab.kinds.iter().map(|kind| (*kind, Vec::new())).collect();
        for _ in 0..lab.rounds {
            for (kind, samples) in &mut rows {
                samples.push(lab.growth(*kind, identity).await?);
            }
        }
        let table = Table::new(rows)
            .figure("KiB each", 2, Growth::each)
            .ratio(Kind::Nginx, Growth::each)
            .figure("MiB before", 1, |growth| growth.before)
            .figure("MiB after", 1, |growth| growth.after);
        println!("{}", table.markdown());
        judge(&table, "memory", &[(Kind::Nginx, 3.0)], Growth::each);
    }
    Ok(())
}

/// Prints a table of the cost per request, with ratios to nginx and to each gateway named in
/// `goals`.
fn print_cost(rows: Vec<(Kind, Vec<Sample>)>, goals: &[Goal]) {
    let cpu = |sample: &Sample| sample.cpu_us;
    let wrong: Vec<_> = rows
        .iter()
        .map(|(kind, samples)| {
            let sum = |of: fn(&Sample) -> u64| samples.iter().map(of).sum::<u64>();
            (*kind, sum(|s| s.wrong), sum(|s| s.seen.answered))
        })
        .filter(|(_, wrong, _)| *wrong > 0)
        .collect();
    let mut table = Table::new(rows)
        .figure("requests/s", 0, |sample| sample.seen.rate)
        .figure("CPU µs/request", 1, cpu)
        .ratio(Kind::Nginx, cpu);
    if before().is_some() {
        table = table.ratio(Kind::Before, cpu);
    }
    for (kind, _) in goals.iter().filter(|(kind, _)| *kind != Kind::Nginx) {
        table = table.ratio(*kind, cpu);
    }
    let table = table
        .figure("p50 ms", 2, |sample| sample.seen.latency.p50)
        .figure("p99 ms", 2, |sample| sample.seen.latency.p99)
        .figure("RSS MiB", 0, |sample| sample.rss)
        .figure("of its core, %", 0, |sample| sample.busy);
    println!("{}", table.markdown());
    judge(&table, "CPU", goals, cpu);
    for (kind, wrong, all) in wrong {
        println!("{kind}: {wrong} of {all} requests were not answered as they should be.");
    }
}

/// Prints whether the agent meets each goal.
fn judge<T>(table: &Table<T>, what: &str, goals: &[Goal], of: fn(&T) -> f64) {
    for (to, at_most) in goals {
        let Some(ratio) = table.ratio_of(Kind::Agent, *to, of) else {
            continue;
        };
        let verdict = if ratio <= *at_most {
            "reached"
        } else {
            "MISSED"
        };
        println!("{what}: {ratio:.2} × {to}, wanted at most {at_most}: {verdict}.");
    }
}

/// Prints the request rate that the load generator and the backend reach without a gateway. If this
/// rate is not well above every gateway's, they are the bottleneck.
async fn print_without(lab: &Lab, load: &Load) -> anyhow::Result<()> {
    let rate = number(lab.without_gateway(load).await?, 0);
    println!("Load and backend without a gateway: {rate} requests/s.");
    Ok(())
}
