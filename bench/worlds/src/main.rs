//! Do callers fare better behind Rampmeter than behind a plain proxy? Runs the real control plane and
//! agents in simulated worlds, in virtual time, beside models of nginx and Envoy; or as processes
//! beside nginx itself. docs/worlds.md is the manual.

mod compare;
mod families;
mod gateways;
mod log;
mod model;
mod report;
mod score;
#[cfg(test)]
mod tests;
mod world;

use std::{
    io::{self, IsTerminal, Write},
    process::ExitCode,
    sync::Arc,
};

use anyhow::ensure;
use clap::{Args, Parser, value_parser};

use crate::{
    families::Family,
    gateways::{Side, processes},
    log::Log,
    model::Stage,
    world::{
        AgentKind, World,
        named::{NAMED, TABLE},
    },
};

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// How this program is run from a clone.
const COMMAND: &str = "cargo run --release -p worlds --";

/// Callers that are so many seconds late show that the machine was too busy.
const TOO_LATE: f64 = 0.5;

/// Runs Rampmeter, a plain proxy, one with Envoy's outlier detection and one that is told the workers
/// through the same troubles, and compares their callers' good answers and waits.
#[derive(Debug, Parser)]
#[command(name = "worlds", version)]
enum Command {
    /// Draws worlds from seeds, and lists those in which Rampmeter does worst
    Run {
        /// How many worlds
        #[arg(long, default_value_t = 1000, value_parser = value_parser!(u32).range(1..=1_000_000))]
        count: u32,
        /// The seed of the first; the others follow
        #[arg(long, default_value_t = 1)]
        first: u32,
        /// How many of the worst to list
        #[arg(long, default_value_t = 10)]
        worst: usize,
        /// Skips worlds whose fleet file sets `capacity_rps`
        #[arg(long)]
        defaults: bool,
        /// Skips worlds with more than 6 agents or 40 requests a second
        #[arg(long)]
        small: bool,
        /// What Rampmeter's agents are
        #[arg(long, value_enum, default_value_t = AgentKind::Gateway)]
        kind: AgentKind,
    },
    /// Shows one world: a timeline, and the reasons of control plane and agents
    Replay(One),
    /// Runs one named world with many seeds
    #[command(after_help = World::KEYS)]
    Repeat {
        /// Names of `list`, joined by +, then settings
        #[arg(required = true, value_name = "WORLD [KEY=VALUE]")]
        world: Vec<String>,
        /// How many seeds, from 1 on
        #[arg(long, default_value_t = 21, value_parser = value_parser!(u32).range(1..=100_000))]
        seeds: u32,
    },
    /// Prints a table of everyday worlds
    Table {
        /// How many seeds of each, from 1 on
        #[arg(long, default_value_t = 9, value_parser = value_parser!(u32).range(1..=10_000))]
        seeds: u32,
    },
    /// Runs the families that tests judge, and prints bench/worlds/families.txt with today's figures
    Families {
        /// Whose figures
        #[arg(long, value_enum, default_value_t = Side::Rampmeter)]
        side: Side,
    },
    /// Reads worlds from standard input, one on each line, and prints one side's figures with tabs between them: good %,
    /// critical %, waited s, busy %, the world
    Score {
        /// Whose figures
        #[arg(long, value_enum, default_value_t = Side::Rampmeter)]
        side: Side,
        /// The seed of named worlds
        #[arg(long, default_value_t = 1)]
        seed: u64,
    },
    /// Runs one world in real time: the programs that are built beside this one, and nginx
    Real(One),
    /// Lists the named worlds
    List,
}

#[derive(Debug, Args)]
#[command(after_help = World::KEYS)]
struct One {
    /// A seed, or names of `list` joined by +; then settings
    #[arg(required = true, value_name = "WORLD [KEY=VALUE]")]
    world: Vec<String>,
    /// The seed of a named world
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
                kind,
            } => {
                let worlds = (u64::from(first)..).map(|seed| World {
                    kind,
                    ..World::draw(seed)
                });
                let worlds = worlds
                    .filter(|world| !(defaults && world.tell) && (!small || world.is_small()));
                let compared = compare(&Vec::from_iter(worlds.take(count as usize)))?;
                report::summary(out, &compared, worst, COMMAND)?;
            }
            Self::Replay(one) => {
                let (stage, log) = (one.stage(out)?, Log::default());
                let mut runs = Vec::new();
                for side in Side::ALL {
                    runs.push((side.name(), side.simulate(&stage, Some(&log))?));
                }
                let runs: Vec<_> = runs.iter().map(|(name, run)| (*name, run)).collect();
                report::timeline(out, &stage, &runs, &log.lines())?;
            }
            Self::Repeat { world, seeds } => {
                report::seeds(out, &compare(&with_seeds(&world, seeds)?)?)?;
            }
            Self::Table { seeds } => {
                let mut worlds = Vec::new();
                for row in TABLE {
                    worlds.extend(with_seeds(&Vec::from_iter(row.split(' ')), seeds)?);
                }
                let compared = compare(&worlds)?;
                let rows = TABLE.iter().copied().zip(compared.chunks(seeds as usize));
                report::table(out, rows)?;
            }
            Self::Families { side } => {
                for (nth, family) in Family::all(families::RECORDED)?.iter().enumerate() {
                    write!(
                        out,
                        "{}{}",
                        if nth > 0 { "\n" } else { "" },
                        family.measure(side)?
                    )?;
                }
            }
            Self::Score { side, seed } => {
                let text = io::read_to_string(io::stdin())?;
                let worlds = text
                    .lines()
                    .map(|line| World::parse(&Vec::from_iter(line.split_whitespace()), seed));
                let scores = compare::scores(&worlds.collect::<Result<Vec<_>, _>>()?, side)?;
                for (score, line) in scores.iter().zip(text.lines()) {
                    writeln!(
                        out,
                        "{:.1}\t{:.1}\t{:.2}\t{:.0}\t{line}",
                        score.good, score.by_priority[0], score.waited, score.busy
                    )?;
                }
            }
            Self::Real(one) => {
                let stage = one.stage(out)?;
                program::raise_open_files();
                let [rampmeter, nginx] = processes::run(&stage)?;
                let runs = [("rampmeter", &rampmeter), ("nginx", &nginx)];
                report::timeline(out, &stage, &runs, &[])?;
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
    /// Prints the world.
    fn stage(&self, out: &mut impl Write) -> anyhow::Result<Arc<Stage>> {
        let world = World::parse(&self.world, self.seed)?;
        write!(out, "{world}")?;
        Ok(Arc::new(Stage::new(world)))
    }
}

fn with_seeds(words: &[impl AsRef<str>], seeds: u32) -> anyhow::Result<Vec<World>> {
    let world = World::parse(words, 0)?;
    let with = |seed: u32| World {
        seed: seed.into(),
        ..world.clone()
    };
    Ok((1..=seeds).map(with).collect())
}

/// Compares worlds, and counts them on a terminal meanwhile.
fn compare(worlds: &[World]) -> anyhow::Result<Vec<compare::Compared>> {
    let is_shown = io::stderr().is_terminal();
    let compared = compare::all(worlds, |done| {
        if is_shown {
            eprint!("\r{done} of {} worlds", worlds.len());
        }
    });
    if is_shown {
        eprint!("\r\x1b[K");
    }
    compared
}
