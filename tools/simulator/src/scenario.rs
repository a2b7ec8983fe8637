//! Describes a simulation scenario: a fleet, its backends, its clients and the faults
//! that occur. A scenario is plain data. Times are in seconds since the first request, and rates
//! are in requests per second.

mod addresses;
pub(crate) mod calls;
pub(crate) mod deployment;
mod dice;
mod draw;
pub(crate) mod failover;
pub(crate) mod lifetimes;
pub(crate) mod map;
pub(crate) mod mishaps;
pub(crate) mod named;
mod needless;
pub(crate) mod orders;
mod ordinary;
pub(crate) mod partial;
mod production;
mod settings;
pub(crate) mod trouble;

use std::{fmt::Write, ops::Range};

use anyhow::Context;

use self::{
    calls::Profile,
    deployment::Phase,
    failover::Interchangeable,
    map::{Layout, Map},
    mishaps::{Interruption, Process},
    orders::{Order, Promotion},
    trouble::{Fault, Trouble},
};
pub(crate) use self::{ordinary::PREFIX as ORDINARY, production::PREFIX as PRODUCTION};

/// The names of the regions. Most faults affect only the first region.
pub(crate) const REGIONS: [&str; 3] = ["east", "west", "south"];

/// The name of the service whose requests are scored.
pub(crate) const SERVICE: &str = "shop";

/// One endpoint of one region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Instance {
    pub(crate) region: usize,
    pub(crate) endpoint: usize,
}

/// A simulation scenario, which contains everything that a run depends on. `settings.rs` documents
/// each field for users.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Scenario {
    pub(crate) seed: u64,
    pub(crate) agents: usize,
    pub(crate) cores: usize,
    pub(crate) kind: AgentKind,
    pub(crate) pops: usize,
    pub(crate) regions: usize,
    pub(crate) interchangeable: Interchangeable,
    /// The region that `failover.primary` names.
    pub(crate) primary: Option<usize>,
    /// Whether the service has `failover.role_check`.
    pub(crate) role_check: bool,
    pub(crate) layout: Layout,
    pub(crate) far: f64,
    pub(crate) active: bool,
    pub(crate) plane: bool,
    pub(crate) control: f64,
    /// The number of replicas. Several replicas run as in production, each at its own site.
    pub(crate) replicas: usize,
    /// The round-trip time between two of those sites.
    pub(crate) apart: f64,
    /// Whether each agent lists the replica of its own site first, instead of all having the same list.
    pub(crate) nearest_first: bool,
    pub(crate) endpoints: usize,
    /// The capacity of each region, relative to the first region.
    pub(crate) sizes: [f64; 3],
    /// The number of additional services that run on the same endpoints.
    pub(crate) neighbours: u32,
    /// The capacity of the first region in requests per second. 0 means unlimited workers.
    pub(crate) capacity: f64,
    pub(crate) queue: usize,
    pub(crate) cancel: bool,
    pub(crate) refusal_cost: f64,
    pub(crate) knee: f64,
    pub(crate) thrash: f64,
    pub(crate) event_loop: bool,
    /// Whether an endpoint serves the newest queued request first, so that older requests starve.
    pub(crate) newest_first: bool,
    /// The seconds after which an endpoint fails a queued request with 500, or 0 for no timeout.
    pub(crate) pool_timeout: f64,
    /// The share of requests that need no worker, like cache hits.
    pub(crate) bypass: f64,
    /// The size of a region's first endpoint, relative to each of its other endpoints.
    pub(crate) unequal: f64,
    /// Whether an endpoint sends its response headers before it queues a request.
    pub(crate) streams: bool,
    /// The factor by which an endpoint is slower when it has just started.
    pub(crate) cold: f64,
    /// The number of requests after which a new endpoint has its full speed.
    pub(crate) warms: u32,
    /// An endpoint crashes if it holds more requests than this. 0 means no limit.
    pub(crate) holds: usize,
    /// The mean seconds that an endpoint takes to return after it has crashed.
    pub(crate) restart: f64,
    /// Whether the service has a health check.
    pub(crate) checks: bool,
    /// The share of reads that ask for the user's last write, which only one region has.
    pub(crate) own_state: f64,
    /// Whether the service keeps each user at one endpoint.
    pub(crate) sticky: bool,
    /// The number of IP addresses from which each client sends.
    pub(crate) addresses: u32,
    /// The share of writes whose body takes about `upload` seconds to arrive.
    pub(crate) uploads: f64,
    pub(crate) upload: f64,
    /// The share of requests that need `expense` times the work, although their path is the same.
    pub(crate) expensive: f64,
    pub(crate) expense: f64,
    pub(crate) profile: Profile,
    /// The number of fixed paths, or 0 if each kind of request has its own path.
    pub(crate) paths: usize,
    /// The share of requests whose path contains a name.
    pub(crate) names: f64,
    pub(crate) scale: f64,
    pub(crate) rate: f64,
    pub(crate) deadline: f64,
    pub(crate) retries: u32,
    pub(crate) loops: usize,
    /// The number of workers that wait for tasks with long polls.
    pub(crate) pollers: u32,
    /// The number of clients that each keep a stream of messages open.
    pub(crate) watchers: u32,
    pub(crate) priorities: bool,
    pub(crate) heavy: f64,
    pub(crate) impatient: f64,
    pub(crate) warm: f64,
    pub(crate) end: f64,
    pub(crate) tell: bool,
    pub(crate) yaml: String,
    /// The names of the rules that are switched off.
    pub(crate) off: Vec<&'static str>,
    pub(crate) troubles: Vec<Trouble>,
    /// What operators do, in the order of time. This needs several replicas and two regions.
    pub(crate) orders: Vec<Order>,
    /// The changes of the database's primary, in the order of time.
    pub(crate) promotions: Vec<Promotion>,
}

/// The kind of proxy that acts as Rampmeter's agent in a scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AgentKind {
    Gateway,
    Envoy,
    Haproxy,
}

impl Default for Scenario {
    fn default() -> Self {
        Self {
            seed: 1,
            agents: 4,
            cores: 1,
            kind: AgentKind::Gateway,
            pops: 2,
            regions: 1,
            interchangeable: Interchangeable::True,
            primary: None,
            role_check: false,
            layout: Layout::Home,
            far: 0.08,
            active: false,
            plane: true,
            control: 0.0,
            replicas: 1,
            apart: 0.07,
            nearest_first: true,
            endpoints: 3,
            sizes: [1.0; 3],
            neighbours: 0,
            capacity: 0.0,
            queue: 1000,
            cancel: false,
            refusal_cost: 0.0,
            knee: 0.0,
            thrash: 0.0,
            event_loop: false,
            newest_first: false,
            pool_timeout: 0.0,
            bypass: 0.0,
            unequal: 1.0,
            streams: false,
            cold: 1.0,
            warms: 60,
            holds: 0,
            restart: 10.0,
            checks: false,
            own_state: 0.0,
            sticky: false,
            addresses: 1,
            uploads: 0.0,
            upload: 5.0,
            expensive: 0.0,
            expense: 30.0,
            profile: Profile::Web,
            paths: 0,
            names: 0.0,
            scale: 1.0,
            rate: 30.0,
            deadline: 3.0,
            retries: 0,
            loops: 0,
            pollers: 0,
            watchers: 0,
            priorities: false,
            heavy: 0.0,
            impatient: 0.0,
            warm: 15.0,
            end: 60.0,
            tell: false,
            yaml: String::new(),
            off: Vec::new(),
            troubles: Vec::new(),
            orders: Vec::new(),
            promotions: Vec::new(),
        }
    }
}

impl Scenario {
    /// Parses a scenario from command-line words. The first word is a seed, which generates a random
    /// scenario, `ordinary:` with a seed, which generates an ordinary day, `production:` with a seed, which
    /// generates faults of several replicas and their store, or scenario names joined by `+`.
    /// The remaining words are `key=value` settings. `seed` applies only to named scenarios.
    pub(crate) fn parse(words: &[impl AsRef<str>], seed: u64) -> anyhow::Result<Self> {
        let (name, settings) = words.split_first().context("no scenario is named")?;
        let name = name.as_ref();
        let drawn = |prefix: &str| {
            let seed = name.strip_prefix(prefix)?.parse();
            Some(seed.with_context(|| format!("{name:?} needs a number after the colon")))
        };
        let mut scenario = match (name.parse(), drawn(ORDINARY), drawn(PRODUCTION)) {
            (Ok(seed), ..) => Self::draw(seed),
            (_, Some(seed), _) => Self::draw_ordinary(seed?),
            (.., Some(seed)) => Self::draw_production(seed?),
            _ => Self {
                seed,
                ..named::scenario(name)?
            },
        };
        for setting in settings {
            scenario.set(setting.as_ref())?;
        }
        scenario.check()?;
        Ok(scenario)
    }

    /// Parses a scenario from a line of words. The value of `yaml=` extends to the end of the line.
    pub(crate) fn parse_line(line: &str, seed: u64) -> anyhow::Result<Self> {
        let (words, yaml) = line.split_at(line.find(" yaml=").unwrap_or(line.len()));
        let yaml = Some(yaml.trim()).filter(|yaml| !yaml.is_empty());
        Self::parse(&Vec::from_iter(words.split_whitespace().chain(yaml)), seed)
    }

    /// Returns the faults that are active at `now`, each with the seconds since it began.
    pub(crate) fn troubles_at(&self, now: f64) -> impl Iterator<Item = (&Trouble, f64)> {
        let aged = move |trouble| (trouble, now - self.start_of(trouble));
        let all = self.troubles.iter().map(aged);
        all.filter(|(trouble, age)| (0.0..trouble.lasts).contains(age))
    }

    /// Returns the faults that are active in `region` at `now`, each with the seconds since it
    /// began.
    pub(crate) fn troubles_in(
        &self,
        region: usize,
        now: f64,
    ) -> impl Iterator<Item = (&Trouble, f64)> {
        let troubles = self.troubles_at(now);
        troubles.filter(move |(trouble, _)| trouble.reaches(region))
    }

    pub(crate) fn start_of(&self, trouble: &Trouble) -> f64 {
        self.warm + trouble.after
    }

    /// Returns the time at which the last of the selected faults ends, or 0 if there is none.
    pub(crate) fn end_of(&self, is_selected: impl Fn(&Fault) -> bool) -> f64 {
        let selected = self.troubles.iter().filter(|one| is_selected(&one.fault));
        selected.fold(0.0, |end, one| end.max(self.start_of(one) + one.lasts))
    }

    /// Returns the faults of one replica or agent, in the order of their start.
    pub(crate) fn interruptions(&self, of: Process, nth: usize) -> Vec<(Range<f64>, Interruption)> {
        let all = self.troubles.iter().filter_map(|one| match one.fault {
            Fault::Process(fault) if (fault.of, fault.nth) == (of, nth) => {
                let start = self.start_of(one);
                Some((start..start + one.lasts, fault.how))
            }
            _ => None,
        });
        let mut all = Vec::from_iter(all);
        all.sort_by(|(a, _), (b, _)| a.start.total_cmp(&b.start));
        all
    }

    /// Returns the users' request rate at `now`.
    pub(crate) fn demand(&self, now: f64) -> f64 {
        let troubles = self.troubles_at(now);
        let peaks = troubles.filter_map(|(trouble, age)| match &trouble.fault {
            Fault::Crowd { peak } => Some(*peak),
            Fault::Lull => Some(0.0),
            Fault::Spikes { peak, each } => (age % trouble::SPIKES_EVERY < *each).then_some(*peak),
            Fault::Trace { rates, times } => Some(times * rates[age as usize % rates.len()]),
            _ => None,
        });
        peaks.reduce(f64::max).unwrap_or(self.rate)
    }

    /// Returns whether the scenario is small enough to simulate in about a second.
    pub(crate) fn is_small(&self) -> bool {
        self.agents <= 6 && self.rate <= 40.0
    }

    /// Returns the mean seconds of work per request when there are no faults.
    pub(crate) fn mean_work(&self) -> f64 {
        self.scale * self.profile.mean() * (1.0 + self.expensive * (self.expense - 1.0))
    }

    /// Returns the users' work without a fault, in ordinary requests per second.
    pub(crate) fn normal_load(&self) -> f64 {
        let reports = self.troubles.iter().map(|trouble| match trouble.fault {
            Fault::Reports { rate, takes } => rate * takes / self.mean_work(),
            _ => 0.0,
        });
        self.rate + reports.sum::<f64>()
    }

    pub(crate) fn pop_of(&self, agent: usize) -> usize {
        agent % self.pops
    }

    /// Returns the endpoints of one region.
    pub(crate) fn instances(&self, region: usize) -> impl Iterator<Item = Instance> + use<> {
        (0..self.endpoints).map(move |endpoint| Instance { region, endpoint })
    }

    /// Returns the number of endpoints that each region has at `now`.
    pub(crate) fn endpoints_at(&self, now: f64) -> usize {
        let fewer = self
            .troubles
            .iter()
            .filter_map(|trouble| match trouble.fault {
                Fault::ScaleOut { from } if now < self.start_of(trouble) => Some(from),
                Fault::ScaleDown { to, lag }
                    if (lag..trouble.lasts).contains(&(now - self.start_of(trouble))) =>
                {
                    Some(to)
                }
                _ => None,
            });
        fewer.fold(self.endpoints, usize::min)
    }

    /// Returns an endpoint's part in the scenario's deployments at `now`.
    pub(crate) fn phase(&self, instance: Instance, now: f64) -> Phase {
        let mut troubles = self.troubles_in(instance.region, now);
        let phase = troubles.find_map(|(trouble, age)| match trouble.fault {
            Fault::Deployments { every } => Some(deployment::phase(instance.endpoint, every, age)),
            _ => None,
        });
        phase.unwrap_or(Phase::Serving)
    }

    /// Returns whether deployments or scale-downs change the fleet file.
    pub(crate) fn deploys(&self) -> bool {
        let mut faults = self.troubles.iter().map(|trouble| &trouble.fault);
        faults.any(|fault| {
            matches!(
                fault,
                Fault::Deployments { .. } | Fault::Replacement { .. } | Fault::ScaleDown { .. }
            )
        })
    }

    /// Returns the endpoints of all regions, in the order of [`index`](Self::index).
    pub(crate) fn all_instances(&self) -> impl Iterator<Item = Instance> {
        (0..self.regions).flat_map(|region| self.instances(region))
    }

    pub(crate) fn index(&self, instance: Instance) -> usize {
        instance.region * self.endpoints + instance.endpoint
    }

    /// Returns the scenario's fleet file, which uses defaults for everything that the scenario does
    /// not set. `address` returns an endpoint's host and port.
    pub(crate) fn fleet_file(
        &self,
        map: &Map,
        now: f64,
        address: impl Fn(Instance) -> String,
    ) -> String {
        let mut text = "pops:\n".to_owned();
        for pop in 0..self.pops {
            let order: Vec<_> = map.order(pop).iter().map(|at| REGIONS[*at]).collect();
            let _ = writeln!(text, "  pop{pop}: {{region_order: {order:?}}}");
        }
        let _ = writeln!(text, "services:\n  {SERVICE}:");
        text.push_str("    routes: [{path_prefix: /}]\n");
        let start = text.len();
        text.push_str("    backends:\n");
        for (region, name) in REGIONS.iter().enumerate().take(self.regions) {
            let url = |instance| format!("http://{}", address(instance));
            let urls: Vec<_> = self
                .instances(region)
                .take(self.endpoints_at(now))
                .filter(|instance| self.phase(*instance, now) != Phase::Absent)
                .map(url)
                .collect();
            let _ = writeln!(text, "      {name}:\n        endpoints: {urls:?}");
            if self.tell {
                let capacity = self.capacity * self.sizes[region];
                let _ = writeln!(text, "        capacity_rps: {capacity:.2}");
            }
        }
        text.push_str(&self.failover_line());
        let backends = text[start..].to_owned();
        if self.priorities {
            text.push_str("    priority: {header: x-priority}\n");
        }
        if self.sticky {
            text.push_str("    affinity: header:x-user-id\n");
        }
        if self.checks {
            text.push_str("    health_check: {path: /health, interval: 1s}\n");
        }
        let _ = writeln!(text, "    {}", self.yaml);
        for nth in 0..self.neighbours {
            let _ = write!(
                text,
                "  neighbour{nth}:\n    routes: [{{path_prefix: /neighbour{nth}}}]\n{backends}"
            );
        }
        text
    }
}
