//! Parses and prints a scenario's `key=value` settings.

use std::{fmt, ops::RangeInclusive, str::FromStr};

use anyhow::{Context, anyhow, bail, ensure};
use clap::ValueEnum;

use super::{
    AgentKind, REGIONS, Scenario, deployment,
    mishaps::{Process, ProcessFault, StoreFault},
    trouble::{Fault, Trouble},
};
use crate::rules::Rule;

/// The maximum number of requests in one scenario, because all of them are kept in memory.
const MOST_CALLS: f64 = 5e6;

const SECONDS: RangeInclusive<f64> = 0.0..=3600.0;
/// The times at which a scenario can end, which allow for a whole day.
const END: RangeInclusive<f64> = 0.0..=100_000.0;
const SHARE: RangeInclusive<f64> = 0.0..=1.0;
const RATE: RangeInclusive<f64> = 0.0..=1_000_000.0;
const FACTOR: RangeInclusive<f64> = 0.01..=100.0;

impl Scenario {
    /// The description of all settings, shown by `--help`.
    pub(crate) const KEYS: &str = "\
Settings (key=value; times are in seconds, rates in requests per second, and switches are 0 or 1):
  fleet     agents, cores (per agent), pops, regions: how many of each; plane=0: no control plane;
            replicas: how many the control plane has; several share a store and run as in production;
            interchangeable (true, for_repeatable, unset, false): the service's key, which is true
            unless a scenario sets it; primary (east, west, south): the write region of all POPs;
            role_check=1: ask the regions which of them has the primary database;
            tell=1: put the regions' capacities in the fleet file;
            yaml: an extra line for the service, such as 'yaml=breaker: {mode: SHADOW}';
            kind (gateway, envoy, haproxy): the kind of agent that Rampmeter controls;
            off: rules to switch off, such as off=slow.pause,ejection.slow (see `worlds rules`)
  map       layout (home, continents, globe); far: the longest round-trip time; active=1: POPs prefer the
            nearest region instead of the first; control: extra round-trip time to the control plane;
            apart: the round-trip time between the sites of two replicas;
            nearest_first=0: all agents list the replicas in the same order
  backends  endpoints: how many each region has; cap: the request rate that east can serve, or 0 for
            unlimited; west, south: their capacity relative to east; queue: the queue length of an
            endpoint, beyond which it responds with 503; cancel=1: skip requests whose clients have left;
            refusal_cost: the work for a 503, as a share of a normal response; knee: the rate beyond
            which latency grows with load; thrash: the slowdown caused by each queued request per worker;
            event_loop=1: serve open connections before accepting new ones;
            neighbours: additional services on the same endpoints, with 3 requests/s each;
            newest_first=1: serve the newest queued request first; pool_timeout: the wait in the queue
            after which a request fails with 500; bypass: the share of requests that need no worker;
            unequal: the size of the first endpoint relative to each of the others;
            streams=1: send the headers of a 200 at once and queue afterwards, like a model server;
            cold: how many times slower an endpoint is when it starts; warms: the requests until it is warm;
            holds: an endpoint crashes if it holds more requests; restart: the mean time until it is back;
            checks=1: use health checks; own_state: the share of reads that ask for the user's last
            write, and get 404 in a region that lacks it
  callers   rate: the clients' request rate; requests (web, tail, even, cached, fixed, site, reports,
            chat, completions): the request mix; scale: a factor on the work per request; paths: the number
            of fixed paths; names: the share of requests whose path contains a name; deadline: the client
            timeout; retries; priorities=1: use request priorities; heavy: the share of requests from a
            single user; impatient: the share of users whose timeout is a tenth of the deadline;
            loops: the number of clients in a closed loop, or 0 for an open loop;
            pollers: the number of workers whose long polls wait for the users' writes;
            watchers: the number of clients that keep a stream open, and reconnect if it breaks;
            sticky=1: use session affinity; addresses: the IP addresses of each client; uploads: the share
            of writes whose body takes `upload` seconds; expensive: the share of requests that need
            `expense` times the work
  time      warm: the length of the warm-up, after which faults begin and requests are scored; end
  troubles  after: the delay from the end of the warm-up to the fault; lasts: its duration; both=1: affect
            every region. Some faults also have: share, status (0 means a connection reset), pause,
            who (one, all, turn), times, hits, peak, each, from, abusers, abuse (the abusers' or scanner's rate),
            retry_after, guesses=0 (a scanner uses the users' paths),
            batch (the rate of a batch or of reports), takes, extra, rates (a file of numbers), every,
            more (additional pollers), at_once and step (a deployment's batches), to and lag (a scale-down
            and its delay in discovery), spread (how unevenly endpoints return).
            The fault of `site` has: on (pod, zone, region), how (errors, hang, slow, stall), share,
            urls (only so many of the most popular paths), writes=1 (only writes).
            A fault of a process has: of (replica, agent), nth (from 0), how (kill, freeze, restart).
            The store's faults have: extra, share, nth, loses (the seconds of writes that a failover loses).
            Prefix a key with a number to set only that fault, as in 2.lasts=5";

    /// Applies one `key=value` setting. A fault's setting applies to every fault that has that key.
    pub(crate) fn set(&mut self, setting: &str) -> anyhow::Result<()> {
        let split = setting.split_once('=');
        let (key, value) = split.with_context(|| format!("{setting:?} is no key=value"))?;
        self.set_key(key, value).context(setting.to_owned())
    }

    fn set_key(&mut self, key: &str, value: &str) -> anyhow::Result<()> {
        match key {
            "agents" => self.agents = within(value, 1..=10_000)?,
            "cores" => self.cores = within(value, 1..=64)?,
            "kind" => self.kind = word(value)?,
            "pops" => self.pops = within(value, 1..=100)?,
            "regions" => self.regions = within(value, 1..=3)?,
            "interchangeable" => self.interchangeable = word(value)?,
            "primary" => self.primary = Some(region(value)?),
            "role_check" => self.role_check = switch(value)?,
            "plane" => self.plane = switch(value)?,
            "replicas" => self.replicas = within(value, 1..=9)?,
            "nearest_first" => self.nearest_first = switch(value)?,
            "apart" => self.apart = within(value, 0.0..=1.0)?,
            "tell" => self.tell = switch(value)?,
            "yaml" => value.clone_into(&mut self.yaml),
            "off" => {
                for name in value.split(',') {
                    self.off.push(Rule::named(name)?.name);
                }
            }
            "layout" => self.layout = word(value)?,
            "far" => self.far = within(value, 0.0..=10.0)?,
            "active" => self.active = switch(value)?,
            "control" => self.control = within(value, 0.0..=10.0)?,
            "endpoints" => self.endpoints = within(value, 1..=64)?,
            "neighbours" => self.neighbours = within(value, 0..=100)?,
            "cap" => self.capacity = within(value, RATE)?,
            "west" => self.sizes[1] = within(value, FACTOR)?,
            "south" => self.sizes[2] = within(value, FACTOR)?,
            "queue" => self.queue = within(value, 1..=1_000_000)?,
            "cancel" => self.cancel = switch(value)?,
            "refusal_cost" => self.refusal_cost = within(value, SHARE)?,
            "knee" => self.knee = within(value, RATE)?,
            "thrash" => self.thrash = within(value, SHARE)?,
            "event_loop" => self.event_loop = switch(value)?,
            "newest_first" => self.newest_first = switch(value)?,
            "pool_timeout" => self.pool_timeout = within(value, SECONDS)?,
            "streams" => self.streams = switch(value)?,
            "cold" => self.cold = within(value, 1.0..=1000.0)?,
            "warms" => self.warms = within(value, 1..=1_000_000)?,
            "holds" => self.holds = within(value, 0..=1_000_000)?,
            "restart" => self.restart = within(value, 0.1..=3600.0)?,
            "checks" => self.checks = switch(value)?,
            "own_state" => self.own_state = within(value, SHARE)?,
            "sticky" => self.sticky = switch(value)?,
            "addresses" => self.addresses = within(value, 1..=100)?,
            "uploads" => self.uploads = within(value, SHARE)?,
            "upload" => self.upload = within(value, SECONDS)?,
            "expensive" => self.expensive = within(value, SHARE)?,
            "expense" => self.expense = within(value, FACTOR)?,
            "bypass" => self.bypass = within(value, SHARE)?,
            "unequal" => self.unequal = within(value, FACTOR)?,
            "loops" => self.loops = within(value, 0..=1_000_000)?,
            "pollers" => self.pollers = within(value, 0..=1000)?,
            "watchers" => self.watchers = within(value, 0..=1000)?,
            "rate" => self.rate = within(value, RATE)?,
            "requests" => self.profile = word(value)?,
            "paths" => self.paths = within(value, 0..=1_000_000)?,
            "names" => self.names = within(value, SHARE)?,
            "scale" => self.scale = within(value, FACTOR)?,
            "deadline" => self.deadline = within(value, SECONDS)?,
            "retries" => self.retries = within(value, 0..=10)?,
            "priorities" => self.priorities = switch(value)?,
            "heavy" => self.heavy = within(value, SHARE)?,
            "impatient" => self.impatient = within(value, SHARE)?,
            "warm" => self.warm = within(value, SECONDS)?,
            "end" => self.end = within(value, END)?,
            _ => {
                let mut known = false;
                let (only, key) = key.split_once('.').unwrap_or(("", key));
                for (nth, trouble) in (1_u32..).zip(&mut self.troubles) {
                    if only.is_empty() || only.parse() == Ok(nth) {
                        known |= trouble.set(key, value)?;
                    }
                }
                ensure!(
                    known,
                    "this scenario has no such setting: --help lists them"
                );
            }
        }
        Ok(())
    }

    /// Validates the settings that depend on each other.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let Self { agents, pops, .. } = self;
        ensure!(
            pops <= agents,
            "pops={pops} needs as many agents, not {agents}"
        );
        let Self { warm, end, .. } = self;
        ensure!(warm < end, "end={end} must be later than warm={warm}");
        ensure!(!self.tell || self.capacity > 0.0, "tell=1 needs a cap");
        ensure!(
            self.primary.is_none_or(|at| at < self.regions),
            "the primary is not among the first {} regions",
            self.regions
        );
        let replicas = self.replicas;
        ensure!(
            replicas == 1 || (self.plane && self.kind == AgentKind::Gateway),
            "replicas={replicas} needs plane=1 and kind=gateway"
        );
        let mut others = 0.0;
        for trouble in &self.troubles {
            match &trouble.fault {
                Fault::Trace { rates, .. } if rates.is_empty() => bail!("trace needs rates=FILE"),
                Fault::ScaleOut { .. } if !self.plane || self.kind != AgentKind::Gateway => {
                    bail!("scaleout needs plane=1 and kind=gateway")
                }
                Fault::Replacement { .. } | Fault::ScaleDown { .. }
                    if !self.plane || self.kind != AgentKind::Gateway =>
                {
                    bail!("deploy and scaledown need plane=1 and kind=gateway")
                }
                Fault::PlaneRestart if replicas > 1 => {
                    bail!("restart needs replicas=1: use roll or down for several replicas")
                }
                Fault::Process(_) | Fault::Store(_) if replicas == 1 => {
                    bail!("faults of processes and of the store need several replicas")
                }
                Fault::Process(ProcessFault {
                    of: Process::Agent,
                    nth,
                    ..
                }) if nth >= agents => {
                    bail!("nth={nth} needs more than {agents} agents")
                }
                Fault::Process(ProcessFault {
                    of: Process::Replica,
                    nth,
                    ..
                })
                | Fault::Store(StoreFault::Cut { nth })
                    if *nth >= replicas =>
                {
                    bail!("nth={nth} needs more than {replicas} replicas")
                }
                Fault::ScaleDown { to, .. } if *to >= self.endpoints => {
                    bail!("to={to} needs more than {} endpoints", self.endpoints)
                }
                Fault::Deployments { .. } if self.endpoints < 2 => {
                    bail!("deployments need at least 2 endpoints")
                }
                Fault::Partial(partial) if partial.urls > self.paths => {
                    bail!("urls={} needs as many paths", partial.urls)
                }
                Fault::Abuse { rate, .. }
                | Fault::Mistakes { rate, .. }
                | Fault::Scan { rate, .. }
                | Fault::Reports { rate, .. }
                | Fault::Batch { rate, .. } => others += rate,
                _ => {}
            }
        }
        let has_demand = (*warm as u32..=*end as u32).any(|at| self.demand(at.into()) > 0.0);
        ensure!(has_demand, "no user calls after the warm-up: set a rate");
        let seconds = 0..*end as u32;
        let calls: f64 = seconds.map(|at| self.demand(at.into()) + others).sum();
        ensure!(
            calls <= MOST_CALLS,
            "this scenario has {calls:.0} calls: at most {MOST_CALLS} are allowed"
        );
        Ok(())
    }
}

impl Trouble {
    /// Applies a setting to this fault. Returns whether the fault has a setting named `key`.
    fn set(&mut self, key: &str, value: &str) -> anyhow::Result<bool> {
        use Fault::*;
        match (key, &mut self.fault) {
            ("after", _) => self.after = within(value, SECONDS)?,
            ("lasts", _) => self.lasts = within(value, 0.0..=f64::INFINITY)?,
            ("both", _) => self.everywhere = switch(value)?,
            ("share", Errors { share, .. } | BadEndpoint { share, .. } | Unready { share }) => {
                *share = within(value, SHARE)?;
            }
            (
                "status",
                Errors { status, .. }
                | BadEndpoint { status, .. }
                | BadUrl { status }
                | Mistakes { status, .. },
            ) => {
                *status = match value {
                    "0" => 0,
                    _ => within(value, 400..=599)?,
                };
            }
            ("on", Partial(partial)) => partial.scope = word(value)?,
            ("how", Partial(partial)) => partial.symptom = word(value)?,
            ("share", Partial(partial)) => partial.share = within(value, SHARE)?,
            ("urls", Partial(partial)) => partial.urls = within(value, 0..=1_000_000)?,
            ("writes", Partial(partial)) => partial.writes = switch(value)?,
            ("every", Deployments { every }) => {
                *every = within(value, deployment::TAKES..=*END.end())?;
            }
            ("at_once", Replacement { at_once, .. }) => *at_once = within(value, 1..=64)?,
            ("step", Replacement { step, .. } | Restarts { step }) => {
                *step = within(value, 1.0..=3600.0)?;
            }
            ("to", ScaleDown { to, .. }) => *to = within(value, 1..=64)?,
            ("lag", ScaleDown { lag, .. }) => *lag = within(value, SECONDS)?,
            ("on", Down { scope, .. }) => *scope = word(value)?,
            ("spread", Down { spread, .. }) => *spread = within(value, 0.0..=0.99)?,
            ("every", Poison { every }) => *every = within(value, 0.1..=3600.0)?,
            ("pause", Pauses { pause, .. }) => *pause = within(value, 0.0..=15.0)?,
            ("who", Pauses { who, .. }) => *who = word(value)?,
            ("times", Slow { times } | Resize { times } | Trace { times, .. }) => {
                *times = within(value, FACTOR)?;
            }
            ("more", Pollers { more }) => *more = within(value, 0..=1000)?,
            ("from", ScaleOut { from }) => *from = within(value, 1..=64)?,
            ("hits", CacheMisses { hits }) => *hits = within(value, SHARE)?,
            ("peak", Crowd { peak } | Spikes { peak, .. }) => *peak = within(value, RATE)?,
            ("each", Spikes { each, .. }) => *each = within(value, 0.0..=10.0)?,
            (
                "abusers",
                Abuse { callers, .. }
                | Scan {
                    addresses: callers, ..
                },
            ) => *callers = within(value, 1..=100)?,
            ("abuse", Abuse { rate, .. } | Mistakes { rate, .. } | Scan { rate, .. })
            | ("batch", Batch { rate, .. } | Reports { rate, .. }) => {
                *rate = within(value, RATE)?;
            }
            ("guesses", Scan { guesses, .. }) => *guesses = switch(value)?,
            ("retry_after", Abuse { retry_after, .. }) => *retry_after = within(value, 0..=3600)?,
            ("takes", Batch { takes, .. } | Reports { takes, .. }) => {
                *takes = within(value, SECONDS)?;
            }
            ("of", Process(fault)) => fault.of = word(value)?,
            ("how", Process(fault)) => fault.how = word(value)?,
            ("nth", Process(ProcessFault { nth, .. }) | Store(StoreFault::Cut { nth })) => {
                *nth = within(value, 0..=10_000)?;
            }
            ("share", Store(StoreFault::Timeouts { share })) => *share = within(value, SHARE)?,
            ("loses", Store(StoreFault::Failover { loses })) => *loses = within(value, SECONDS)?,
            ("extra", Route { extra } | Store(StoreFault::Slow { extra })) => {
                *extra = within(value, 0.0..=10.0)?;
            }
            ("rates", Trace { rates, .. }) => {
                let text = std::fs::read_to_string(value)?;
                let text = text.trim_start_matches('\u{feff}').replace(',', " ");
                let read = text.split_whitespace().map(|rate| within(rate, RATE));
                *rates = read.collect::<Result<_, _>>()?;
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

fn within<T>(value: &str, range: RangeInclusive<T>) -> anyhow::Result<T>
where
    T: FromStr + PartialOrd + fmt::Display,
{
    let number = value.parse().ok().filter(|number| range.contains(number));
    let least = range.start();
    let most = range.end();
    number.with_context(|| format!("{value:?} is no number from {least} to {most}"))
}

fn switch(value: &str) -> anyhow::Result<bool> {
    Ok(within(value, 0..=1)? == 1)
}

fn region(value: &str) -> anyhow::Result<usize> {
    let found = REGIONS.iter().position(|name| *name == value);
    found.with_context(|| format!("allowed are {}", REGIONS.join(", ")))
}

fn word<T: ValueEnum>(value: &str) -> anyhow::Result<T> {
    T::from_str(value, true).map_err(|_| {
        let allowed: Vec<_> = T::value_variants().iter().map(name).collect();
        anyhow!("allowed are {}", allowed.join(", "))
    })
}

fn name(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Prints the scenario's settings as rounded `key=value` pairs, followed by its faults.
impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let on = u8::from;
        let Self {
            agents,
            cores,
            pops,
            regions,
            far,
            control,
            replicas,
            apart,
            ..
        } = self;
        let plane = on(self.plane);
        let tell = on(self.tell);
        let active = on(self.active);
        let layout = name(&self.layout);
        writeln!(
            f,
            "fleet     agents={agents} cores={cores} pops={pops} regions={regions} plane={plane} replicas={replicas} tell={tell} {}",
            self.yaml
        )?;
        if self.regions > 1 {
            write!(
                f,
                "          interchangeable={}",
                name(&self.interchangeable)
            )?;
            if let Some(at) = self.primary {
                write!(f, " primary={}", REGIONS[at])?;
            }
            writeln!(f, " role_check={}", on(self.role_check))?;
        }
        writeln!(
            f,
            "map       layout={layout} far={far:.3} active={active} control={control:.3} apart={apart:.3} nearest_first={}",
            on(self.nearest_first)
        )?;
        let Self {
            endpoints,
            capacity,
            queue,
            refusal_cost,
            knee,
            thrash,
            ..
        } = self;
        let [_, west, south] = self.sizes;
        let cancel = on(self.cancel);
        writeln!(
            f,
            "backends  endpoints={endpoints} cap={capacity:.1} west={west:.2} south={south:.2} \
             queue={queue} cancel={cancel} refusal_cost={refusal_cost:.2} knee={knee:.1} thrash={thrash:.2} \
             event_loop={} neighbours={} newest_first={} pool_timeout={:.1} bypass={:.2} unequal={:.2} streams={}",
            on(self.event_loop),
            self.neighbours,
            on(self.newest_first),
            self.pool_timeout,
            self.bypass,
            self.unequal,
            on(self.streams)
        )?;
        let Self {
            cold,
            warms,
            holds,
            restart,
            own_state,
            ..
        } = self;
        writeln!(
            f,
            "          cold={cold:.1} warms={warms} holds={holds} restart={restart:.1} checks={} own_state={own_state:.2}",
            on(self.checks)
        )?;
        let Self {
            rate,
            paths,
            names,
            scale,
            deadline,
            retries,
            loops,
            pollers,
            watchers,
            heavy,
            impatient,
            ..
        } = self;
        let requests = name(&self.profile);
        let priorities = on(self.priorities);
        writeln!(
            f,
            "callers   rate={rate:.2} requests={requests} paths={paths} names={names:.2} scale={scale:.2} deadline={deadline:.1} \
             retries={retries} priorities={priorities} heavy={heavy:.2} impatient={impatient:.2} loops={loops} pollers={pollers} watchers={watchers}"
        )?;
        let Self {
            addresses,
            uploads,
            upload,
            expensive,
            expense,
            ..
        } = self;
        writeln!(
            f,
            "          sticky={} addresses={addresses} uploads={uploads:.2} upload={upload:.1} expensive={expensive:.2} expense={expense:.1}",
            on(self.sticky)
        )?;
        writeln!(f, "time      warm={:.0} end={:.0}", self.warm, self.end)?;
        if !self.off.is_empty() {
            writeln!(f, "rules     off={}", self.off.join(","))?;
        }
        for trouble in &self.troubles {
            writeln!(f, "trouble   at {:.1} s {trouble}", self.start_of(trouble))?;
        }
        for order in &self.orders {
            writeln!(f, "operator  {order}")?;
        }
        for promotion in &self.promotions {
            writeln!(f, "database  {promotion}")?;
        }
        Ok(())
    }
}
