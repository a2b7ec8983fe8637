//! A simulator that checks whether clients get better service behind Rampmeter than behind a plain
//! proxy. It runs the real control plane and agents through simulated scenarios ("worlds") in
//! virtual time, and compares them with models of nginx and Envoy. It can also run a scenario with
//! real processes, against nginx itself. docs/internals/simulator.md is the manual.

mod compare;
mod days;
mod gateways;
mod invariants;
mod log;
mod model;
mod regression;
mod report;
mod rules;
mod scenario;
mod score;
mod sizes;
#[cfg(test)]
mod tests;

use std::{
    io::{self, Write},
    process::ExitCode,
    sync::Arc,
};

use anyhow::ensure;
use clap::{Args, Parser, value_parser};

use crate::{
    gateways::{Side, processes},
    log::Log,
    model::Stage,
    regression::commands::{Compare, Earnings, Record},
    rules::Rule,
    scenario::{
        AgentKind, ORDINARY, PRODUCTION, Scenario,
        named::{NAMED, TABLE},
    },
    sizes::{Harm, Size},
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The command that runs this program from a clone of the repository.
const COMMAND: &str = "cargo run --release -p simulator --";

/// The delay in sending a request, in seconds, at which a real-time run is invalid because the
/// machine was too busy.
const TOO_LATE: f64 = 0.5;

/// Compare Rampmeter with other proxies in simulated failure scenarios (worlds), by successful
/// responses and client waiting time. The other proxies are a plain proxy, one with Envoy's outlier
/// detection, and one (`told`) that is configured with the backend's true capacity.
#[derive(Debug, Parser)]
#[command(name = "worlds", version)]
enum Command {
    /// Generate random scenarios from seeds, and list those in which Rampmeter does worst
    Run {
        /// The number of scenarios
        #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
        count: u32,
        /// The seed of the first scenario; the others use the following seeds
        #[arg(long, default_value_t = 1)]
        first: u32,
        /// The number of worst scenarios to list
        #[arg(long, default_value_t = 10)]
        worst: usize,
        /// Skip scenarios whose fleet file sets `capacity_rps`
        #[arg(long)]
        defaults: bool,
        /// Skip scenarios with more than 6 agents or 40 requests/s
        #[arg(long)]
        small: bool,
        /// Generate ordinary days, with deployments, sticky clients and the like
        #[arg(long, conflicts_with = "kind")]
        ordinary: bool,
        /// The kind of agent that Rampmeter controls
        #[arg(long, value_enum, default_value_t = AgentKind::Gateway)]
        kind: AgentKind,
    },
    /// Generate faults of several replicas, their agents and their store, and check the invariants. Fails
    /// if a scenario violates one
    #[command(after_help = Scenario::KEYS)]
    Check {
        /// Settings for all scenarios. With end=70, a quicker run checks mainly the time of the faults
        #[arg(value_name = "KEY=VALUE")]
        settings: Vec<String>,
        /// The number of scenarios
        #[arg(long, default_value_t = 100, value_parser = value_parser!(u32).range(1..=1_000_000))]
        count: u32,
        /// The seed of the first scenario; the default is a fresh one
        #[arg(long)]
        first: Option<u32>,
    },
    /// Generate ordinary days, and list those on which Rampmeter is behind the plain proxy. Fails if it is
    /// behind on over 3 % of them, far behind on any, or behind on one without a fault
    Days {
        /// The number of days
        #[arg(long, default_value_t = 300, value_parser = value_parser!(u32).range(1..=1_000_000))]
        count: u32,
        /// The seed of the first day; the default is a fresh one
        #[arg(long)]
        first: Option<u32>,
    },
    /// Show one scenario as a timeline, with the log lines and the rules that decided
    Replay(One),
    /// Run one named scenario with many seeds
    #[command(after_help = Scenario::KEYS)]
    Repeat {
        /// Scenario names from `list` joined by +, followed by settings
        #[arg(required = true, value_name = "WORLD [KEY=VALUE]")]
        scenario: Vec<String>,
        /// The number of seeds, starting at 1
        #[arg(long, default_value_t = 21, value_parser = value_parser!(u32).range(1..=100_000))]
        seeds: u32,
    },
    /// Send one named scenario's requests through fleets of different sizes, and count the requests
    /// that failed, those that failed or took over 1.5 s (hurt), and the control plane's ejections
    #[command(after_help = Scenario::KEYS)]
    Sizes {
        /// Scenario names from `list` joined by +, followed by settings
        #[arg(required = true, value_name = "WORLD [KEY=VALUE]")]
        scenario: Vec<String>,
        /// The fleets, each as AGENTSxCORES
        #[arg(long, value_delimiter = ',', default_value = "2x1,12x16")]
        fleets: Vec<Size>,
        /// The number of seeds, whose counts are added up
        #[arg(long, default_value_t = 1, value_parser = value_parser!(u32).range(1..=100_000))]
        seeds: u32,
        /// The first seed
        #[arg(long, default_value_t = 1)]
        first: u32,
        /// The gateway that the fleets consist of
        #[arg(long, value_enum, default_value_t = Side::Rampmeter)]
        side: Side,
    },
    /// Print a table of results for common scenarios
    Table {
        /// The number of seeds for each scenario, starting at 1
        #[arg(long, default_value_t = 9, value_parser = value_parser!(u32).range(1..=10_000))]
        seeds: u32,
    },
    /// List the scenarios in which clients fare better or worse than in the recorded results, or
    /// without a rule. Fails if they differ from recorded results
    Compare(Compare),
    /// Record the working tree's results for `compare`
    Record(Record),
    /// Switch each rule off in turn, and list the scenarios that get worse and better without it
    Earnings(Earnings),
    /// List the rules that a scenario can switch off
    Rules,
    /// Read one scenario per line from standard input, and print one gateway's scores separated by
    /// tabs: good %, critical %, waited s, busy %, needless %, and the scenario
    Score {
        /// The gateway to score
        #[arg(long, value_enum, default_value_t = Side::Rampmeter)]
        side: Side,
        /// The seed for named scenarios
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Run one scenario in real time, with nginx and the Rampmeter executables in this program's
    /// directory
    Real(One),
    /// List the named scenarios
    List,
}

#[derive(Debug, Args)]
#[command(after_help = Scenario::KEYS)]
struct One {
    /// A seed, ordinary:SEED, production:SEED, or scenario names from `list` joined by +, followed by settings
    #[arg(required = true, value_name = "WORLD [KEY=VALUE]")]
    scenario: Vec<String>,
    /// The seed for a named scenario
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

fn main() -> ExitCode {
    match Command::parse().run(&mut io::stdout().lock()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let kind = error.downcast_ref().map(io::Error::kind);
            if kind != Some(io::ErrorKind::BrokenPipe) {
                eprintln!("worlds: {error:#}");
            }
            ExitCode::FAILURE
        }
    }
}

impl Command {
    fn run(self, out: &mut impl Write) -> anyhow::Result<()> {
        match self {
            Self::Run {
                count,
                first,
                worst,
                defaults,
                small,
                ordinary,
                kind,
            } => {
                let draw = if ordinary {
                    Scenario::draw_ordinary
                } else {
                    Scenario::draw
                };
                let scenarios = (u64::from(first)..).map(|seed| Scenario { kind, ..draw(seed) });
                let scenarios = scenarios.filter(|scenario| {
                    !(defaults && scenario.tell) && (!small || scenario.is_small())
                });
                let compared = compare::all(&Vec::from_iter(scenarios.take(count as usize)))?;
                let replay = format!("{COMMAND} replay {}", if ordinary { ORDINARY } else { "" });
                report::summary(out, &compared, worst, &replay)?;
            }
            Self::Check {
                settings,
                count,
                first,
            } => {
                let first = first.unwrap_or_else(|| fastrand::u32(..));
                check(out, first.into(), count, &settings)?;
            }
            Self::Days { count, first } => {
                let first = first.unwrap_or_else(|| fastrand::u32(..));
                days::check(out, first.into(), count)?;
            }
            Self::Replay(one) => {
                let stage = one.stage(out)?;
                let log = Log::default();
                let mut runs = Vec::new();
                for side in Side::ALL {
                    runs.push((side.name(), side.simulate(&stage, Some(&log))?));
                }
                let runs: Vec<_> = runs.iter().map(|(name, run)| (*name, run)).collect();
                report::timeline(out, &stage, &runs, &log)?;
                for violation in runs.iter().flat_map(|(_, run)| &run.violations) {
                    writeln!(out, "Violation: {violation}")?;
                }
            }
            Self::Repeat { scenario, seeds } => {
                report::seeds(out, &compare::all(&with_seeds(&scenario, seeds)?)?)?;
            }
            Self::Sizes {
                scenario,
                fleets,
                seeds,
                first,
                side,
            } => {
                let seeds = (u64::from(first)..).take(seeds as usize);
                let scenarios = seeds.map(|seed| Scenario::parse(&scenario, seed));
                let scenarios = scenarios.collect::<anyhow::Result<Vec<_>>>()?;
                let rows = fleets
                    .into_iter()
                    .map(|size| Ok((size, Harm::of(&scenarios, size, side)?)));
                report::sizes(out, &rows.collect::<anyhow::Result<Vec<_>>>()?)?;
            }
            Self::Table { seeds } => {
                let mut scenarios = Vec::new();
                for row in TABLE {
                    scenarios.extend(with_seeds(&Vec::from_iter(row.split(' ')), seeds)?);
                }
                let compared = compare::all(&scenarios)?;
                let rows = TABLE.iter().copied().zip(compared.chunks(seeds as usize));
                report::table(out, rows)?;
            }
            Self::Compare(command) => command.run(out)?,
            Self::Record(command) => command.run(out)?,
            Self::Earnings(command) => command.run(out)?,
            Self::Rules => {
                for rule in Rule::all() {
                    writeln!(out, "{rule}")?;
                }
            }
            Self::Score { side, seed } => {
                let text = io::read_to_string(io::stdin())?;
                let scenarios = text.lines().map(|line| Scenario::parse_line(line, seed));
                let scores = compare::scores(&scenarios.collect::<Result<Vec<_>, _>>()?, side)?;
                for (score, line) in scores.iter().zip(text.lines()) {
                    writeln!(
                        out,
                        "{:.1}\t{:.1}\t{:.2}\t{:.0}\t{:.1}\t{line}",
                        score.good, score.by_priority[0], score.waited, score.busy, score.needless
                    )?;
                }
            }
            Self::Real(one) => {
                let stage = one.stage(out)?;
                process_setup::raise_open_files();
                let [rampmeter, nginx] = processes::run(&stage)?;
                let runs = [("rampmeter", &rampmeter), ("nginx", &nginx)];
                report::timeline(out, &stage, &runs, &Log::default())?;
                let lag = rampmeter.lag.max(nginx.lag);
                writeln!(out, "Callers were at most {:.0} ms late.", lag * 1e3)?;
                ensure!(lag < TOO_LATE, "the machine was too busy: run it again");
            }
            Self::List => {
                for (name, what, _) in NAMED {
                    writeln!(out, "{name:10} {what}")?;
                }
            }
        }
        Ok(())
    }
}

impl One {
    /// Parses the scenario, prints its settings to `out`, and prepares it to run.
    fn stage(&self, out: &mut impl Write) -> anyhow::Result<Arc<Stage>> {
        let scenario = Scenario::parse(&self.scenario, self.seed)?;
        write!(out, "{scenario}")?;
        Ok(Arc::new(Stage::new(scenario)))
    }
}

/// Checks the invariants in `count` generated scenarios, and prints each violation with its seed.
fn check(out: &mut impl Write, first: u64, count: u32, settings: &[String]) -> anyhow::Result<()> {
    let seeds = first..first + u64::from(count);
    let words = |seed: u64| [&[format!("{PRODUCTION}{seed}")], settings].concat();
    let scenarios = seeds
        .clone()
        .map(|seed| Scenario::parse(&words(seed), seed));
    let scenarios = scenarios.collect::<anyhow::Result<Vec<_>>>()?;
    let found = compare::each_with_progress(&scenarios, |scenario| {
        let stage = Arc::new(Stage::new(scenario.clone()));
        Ok(Side::Rampmeter.simulate(&stage, None)?.violations)
    })?;
    let failed = Vec::from_iter(seeds.zip(found).filter(|(_, found)| !found.is_empty()));
    for (seed, violations) in &failed {
        writeln!(out, "{COMMAND} replay {}", words(*seed).join(" "))?;
        for violation in violations {
            writeln!(out, "    {violation}")?;
        }
    }
    let summary = format!(
        "{} of {count} scenarios from seed {first} violate an invariant",
        failed.len()
    );
    ensure!(failed.is_empty(), summary);
    Ok(writeln!(out, "{summary}")?)
}

fn with_seeds(words: &[impl AsRef<str>], seeds: u32) -> anyhow::Result<Vec<Scenario>> {
    let scenario = Scenario::parse(words, 0)?;
    let with = |seed: u32| Scenario {
        seed: seed.into(),
        ..scenario.clone()
    };
    Ok((1..=seeds).map(with).collect())
}
