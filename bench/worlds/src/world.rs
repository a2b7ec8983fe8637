//! A world: a fleet, its backends, its callers and their troubles. Plain data; times are seconds
//! from the first request, rates are requests a second.

pub(crate) mod calls;
mod draw;
pub(crate) mod map;
pub(crate) mod named;
mod settings;
pub(crate) mod trouble;

use std::fmt::Write;

use anyhow::Context;

use self::{
    calls::Profile,
    map::{Layout, Map},
    trouble::{Fault, Trouble},
};

/// Names of regions; most troubles hit the first.
pub(crate) const REGIONS: [&str; 3] = ["east", "west", "south"];

/// The service that is scored.
pub(crate) const SERVICE: &str = "shop";

/// One endpoint of one region.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Place {
    pub(crate) region: usize,
    pub(crate) endpoint: usize,
}

/// Everything that a run depends on. `settings.rs` explains each field to users.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct World {
    pub(crate) seed: u64,
    pub(crate) agents: usize,
    pub(crate) kind: AgentKind,
    pub(crate) pops: usize,
    pub(crate) regions: usize,
    pub(crate) layout: Layout,
    pub(crate) far: f64,
    pub(crate) active: bool,
    pub(crate) plane: bool,
    pub(crate) control: f64,
    pub(crate) endpoints: usize,
    /// Of each region, as a share of the first.
    pub(crate) sizes: [f64; 3],
    /// Further services on the same endpoints.
    pub(crate) neighbours: u32,
    /// Of the first region; 0: workers are ample.
    pub(crate) capacity: f64,
    pub(crate) queue: usize,
    pub(crate) cancel: bool,
    pub(crate) refusal_cost: f64,
    pub(crate) knee: f64,
    pub(crate) thrash: f64,
    pub(crate) event_loop: bool,
    pub(crate) profile: Profile,
    pub(crate) scale: f64,
    pub(crate) rate: f64,
    pub(crate) deadline: f64,
    pub(crate) retries: u32,
    pub(crate) loops: usize,
    pub(crate) priorities: bool,
    pub(crate) heavy: f64,
    pub(crate) impatient: f64,
    pub(crate) warm: f64,
    pub(crate) end: f64,
    pub(crate) tell: bool,
    pub(crate) yaml: String,
    pub(crate) troubles: Vec<Trouble>,
}

/// What Rampmeter's agents are.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum AgentKind {
    Gateway,
    Envoy,
    Haproxy,
}

impl Default for World {
    fn default() -> Self {
        Self {
            seed: 1,
            agents: 4,
            kind: AgentKind::Gateway,
            pops: 2,
            regions: 1,
            layout: Layout::Home,
            far: 0.08,
            active: false,
            plane: true,
            control: 0.0,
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
            profile: Profile::Web,
            scale: 1.0,
            rate: 30.0,
            deadline: 3.0,
            retries: 0,
            loops: 0,
            priorities: false,
            heavy: 0.0,
            impatient: 0.0,
            warm: 15.0,
            end: 60.0,
            tell: false,
            yaml: String::new(),
            troubles: Vec::new(),
        }
    }
}

impl World {
    /// The world that a command line names: a number, which draws one, or names joined by `+`; then
    /// settings as `key=value`. `seed` is for named worlds.
    pub(crate) fn parse(words: &[impl AsRef<str>], seed: u64) -> anyhow::Result<Self> {
        let (name, settings) = words.split_first().context("no world is named")?;
        let mut world = match name.as_ref().parse() {
            Ok(seed) => Self::draw(seed),
            Err(_) => Self {
                seed,
                ..named::world(name.as_ref())?
            },
        };
        for setting in settings {
            world.set(setting.as_ref())?;
        }
        world.check()?;
        Ok(world)
    }

    /// The troubles that last at `now`, with the time since each began.
    pub(crate) fn troubles_at(&self, now: f64) -> impl Iterator<Item = (&Trouble, f64)> {
        let aged = move |trouble| (trouble, now - self.start_of(trouble));
        let all = self.troubles.iter().map(aged);
        all.filter(|(trouble, age)| (0.0..trouble.lasts).contains(age))
    }

    /// Those of them that hit a region.
    pub(crate) fn troubles_in(
        &self,
        region: usize,
        now: f64,
    ) -> impl Iterator<Item = (&Trouble, f64)> {
        let troubles = self.troubles_at(now);
        troubles.filter(move |(trouble, _)| region == 0 || trouble.everywhere)
    }

    pub(crate) fn start_of(&self, trouble: &Trouble) -> f64 {
        self.warm + trouble.after
    }

    /// What its users ask at `now`.
    pub(crate) fn demand(&self, now: f64) -> f64 {
        let troubles = self.troubles_at(now);
        let peaks = troubles.filter_map(|(trouble, age)| match &trouble.fault {
            Fault::Crowd { peak } => Some(*peak),
            Fault::Spikes { peak, each } => (age % trouble::SPIKES_EVERY < *each).then_some(*peak),
            Fault::Trace { rates, times } => Some(times * rates[age as usize % rates.len()]),
            _ => None,
        });
        peaks.reduce(f64::max).unwrap_or(self.rate)
    }

    /// Whether it runs in about a second.
    pub(crate) fn is_small(&self) -> bool {
        self.agents <= 6 && self.rate <= 40.0
    }

    /// The mean work of a request in calm times.
    pub(crate) fn mean_work(&self) -> f64 {
        self.scale * self.profile.mean()
    }

    pub(crate) fn pop_of(&self, agent: usize) -> usize {
        agent % self.pops
    }

    /// The endpoints of one region.
    pub(crate) fn places(&self, region: usize) -> impl Iterator<Item = Place> + use<> {
        (0..self.endpoints).map(move |endpoint| Place { region, endpoint })
    }

    /// The endpoints of all regions, in the order of [`index`](Self::index).
    pub(crate) fn all_places(&self) -> impl Iterator<Item = Place> {
        (0..self.regions).flat_map(|region| self.places(region))
    }

    pub(crate) fn index(&self, place: Place) -> usize {
        place.region * self.endpoints + place.endpoint
    }

    /// The fleet file: defaults, but for what the world names. `address` is an endpoint's host and
    /// port.
    pub(crate) fn fleet_file(&self, map: &Map, address: impl Fn(Place) -> String) -> String {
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
            let url = |place| format!("http://{}", address(place));
            let urls: Vec<_> = self.places(region).map(url).collect();
            let _ = writeln!(text, "      {name}:\n        endpoints: {urls:?}");
            if self.tell {
                let capacity = self.capacity * self.sizes[region];
                let _ = writeln!(text, "        capacity_rps: {capacity:.2}");
            }
        }
        let backends = text[start..].to_owned();
        if self.priorities {
            text.push_str("    priority: {header: x-priority}\n");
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
