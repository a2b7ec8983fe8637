//! One gateway-agent beside nginx, HAProxy and Envoy, doing the same work, with
//! everything of ours at its defaults.
//!
//! A gateway has core 0 for itself; backend and load share core 1. Gateways take turns within
//! each round. The CPU time of a request is the most reliable figure.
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

/// Both sides of each connection of the crowd, and then some.
const DESCRIPTORS: u64 = 16_384;

/// Enough for the agent alone without the crowd, and what image builders allow.
const FEW_DESCRIPTORS: u64 = 1024;

/// A gateway is below its saturation with this, in requests a second, on what
/// we measure on; Envoy is not.
const STEADY: u32 = 20_000;

/// One gateway-agent, nginx, HAProxy and Envoy side by side.
///
/// Needs Debian's wrk, nghttp2-client, nginx and haproxy, and two cores. ENVOY names
/// an Envoy, which is left out without; AGENT an agent, instead of the one beside
/// this program; BEFORE another agent, to compare with.
#[derive(Debug, Parser)]
struct Args {
    /// What to measure; everything, without any
    #[arg(value_enum)]
    measures: Vec<Measure>,
    /// Turns of each gateway
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u32).range(1..=100))]
    rounds: u32,
    /// How long a turn takes
    #[arg(long, value_name = "N", default_value_t = 5, value_parser = value_parser!(u64).range(1..=600))]
    seconds: u64,
    /// Requests a second of `steady`: about half of what the slower of nginx and HAProxy can do
    #[arg(long, value_name = "N", default_value_t = STEADY, value_parser = value_parser!(u32).range(64..))]
    rate: u32,
    /// The agent without the others
    #[arg(long)]
    alone: bool,
    /// Be the backend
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
    /// 1 KiB, HTTP/1.1, 64 connections, as fast as it goes
    Small,
    /// The same with changes of header fields and a redirect rule
    Filters,
    /// 100 KiB, the same
    Large,
    /// 503 by the gateway itself, the same
    Refusal,
    /// 1 KiB, HTTP/2 from the client, 16 connections of 16 streams
    Http2,
    /// Latency of 1 KiB at a rate that all can serve
    Steady,
    /// Memory of an idle connection, plain and over TLS
    Idle,
}

/// At most so many times what another needs is what we want.
type Goal = (Kind, f64);

#[tokio::main(flavor = "current_thread")]
async fn main() -> anyhow::Result<()> {
    let args = Args::parse();
    if args.backend {
        return Ok(backend::run().await?);
    }
    let mut terminate = signal(SignalKind::terminate())?;
    // All children are killed in either case.
    tokio::select! {
        done = run(&args) => done,
        _ = tokio::signal::ctrl_c() => bail!("interrupted"),
        _ = terminate.recv() => bail!("told to end"),
    }
}

async fn run(args: &Args) -> anyhow::Result<()> {
    leave_the_gateways_core()?;
    raise_descriptors(match args.alone && !args.includes(Measure::Idle) {
        true => FEW_DESCRIPTORS,
        false => DESCRIPTORS,
    })?;
    // Rather now than after the first measures.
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
    if cfg!(debug_assertions) {
        println!("This is a debug build, whose backend is slow: of no use but for trying.");
    }
    let lab = Lab::new(kinds, args.rounds, args.seconds).await?;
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

/// As fast as answers come, over 64 connections.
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

/// Prints the cost of requests, with a column for nginx and each of the goals.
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

/// Prints for each goal whether it is reached.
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

/// Prints the rate of load and backend without a gateway. It must be well above any gateway's, or
/// they limit the figures.
async fn print_without(lab: &Lab, load: &Load) -> anyhow::Result<()> {
    let rate = number(lab.without_gateway(load).await?, 0);
    println!("Load and backend without a gateway: {rate} requests/s.");
    Ok(())
}
