//! Every call of a world, drawn before it runs: all gateways get the same ones.

use std::{f64::consts::TAU, net::Ipv4Addr};

use fastrand::Rng;
use http::Method;

use super::{AgentKind, World, trouble::Fault};

/// Users of a world, each with an address of its own.
const USERS: u32 = 40;

/// An impatient user waits this share of the deadline.
const IMPATIENCE: f64 = 0.1;

/// Requests a second of each neighbouring service.
const NEIGHBOUR_RATE: f64 = 3.0;

/// Seconds that a batch client waits.
const BATCH_DEADLINE: f64 = 15.0;

/// Share of the requests that hit the backend's cache in calm times.
pub(crate) const CACHE_HITS: f64 = 0.97;

/// The most important first.
pub(crate) const PRIORITIES: [&str; 4] = ["critical", "high", "normal", "low"];

/// A kind of request.
#[derive(Debug, PartialEq)]
pub(crate) struct Kind {
    share: f64,
    pub(crate) method: Method,
    /// Before and after an identifier.
    path: (&'static str, &'static str),
    /// Median work in seconds.
    median: f64,
}

impl Kind {
    /// Whether it is the URL that may fail alone.
    pub(crate) fn is_search(&self) -> bool {
        self.path.0.starts_with("/search")
    }
}

const fn kind(share: f64, method: Method, path: (&'static str, &'static str), median: f64) -> Kind {
    Kind {
        share,
        method,
        path,
        median,
    }
}

const fn shop(medians: [f64; 4]) -> [Kind; 4] {
    [
        kind(0.50, Method::GET, ("/users/", ""), medians[0]),
        kind(0.25, Method::GET, ("/orders/", "/items"), medians[1]),
        kind(0.15, Method::GET, ("/search?q=", ""), medians[2]),
        kind(0.10, Method::POST, ("/carts/", ""), medians[3]),
    ]
}

static WEB: [Kind; 4] = shop([0.02, 0.06, 0.15, 0.1]);
static EVEN: [Kind; 4] = shop([0.1; 4]);
static CACHED: [Kind; 4] = shop([0.2; 4]);
static FIXED: [Kind; 2] = [
    kind(0.8, Method::GET, ("/items/", ""), 0.02),
    kind(0.2, Method::POST, ("/items/", ""), 0.02),
];
static REPORTS: [Kind; 2] = [
    kind(0.85, Method::GET, ("/items/", ""), 0.05),
    kind(0.15, Method::GET, ("/reports/", ""), 3.0),
];
static CHAT: [Kind; 1] = [kind(1.0, Method::POST, ("/chat?n=", ""), 5.5)];
static COMPLETIONS: [Kind; 1] = [kind(1.0, Method::POST, ("/complete?n=", ""), 0.7)];

/// What a service's requests are like. Work is log-normal around each kind's median.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Profile {
    /// Four kinds, of 20 to 150 ms.
    Web,
    /// The same, spread wider, and 3 % with a Pareto tail up to 20 s.
    Tail,
    /// Four kinds of 100 ms.
    Even,
    /// 5 ms from a cache, else 200 ms.
    Cached,
    /// Always 20 ms.
    Fixed,
    /// 50 ms, and 15 % of another URL with 3 s.
    Reports,
    /// 2 to 20 s.
    Chat,
    /// About 0.7 s.
    Completions,
}

impl Profile {
    /// Its kinds, and the standard deviation of the logarithm of their work.
    fn kinds(self) -> (&'static [Kind], f64) {
        match self {
            Self::Web => (&WEB, 0.5),
            Self::Tail => (&WEB, 1.1),
            Self::Even => (&EVEN, 0.25),
            Self::Cached => (&CACHED, 0.25),
            Self::Fixed => (&FIXED, 0.0),
            Self::Reports => (&REPORTS, 0.3),
            Self::Chat => (&CHAT, 0.7),
            Self::Completions => (&COMPLETIONS, 0.8),
        }
    }

    /// Mean work in seconds, which sizes the workers: without cache hits and the Pareto tail.
    pub(crate) fn mean(self) -> f64 {
        let (kinds, sigma) = self.kinds();
        let median: f64 = kinds.iter().map(|kind| kind.share * kind.median).sum();
        median * (sigma * sigma / 2.0).exp()
    }

    /// The same of one kind.
    pub(crate) fn usual(self, kind: &Kind) -> f64 {
        kind.median * (self.kinds().1.powi(2) / 2.0).exp()
    }

    /// Whether one of its URLs is the one that may fail alone.
    pub(crate) fn has_search(self) -> bool {
        self.kinds().0.iter().any(Kind::is_search)
    }

    fn draw(self, rng: &mut Rng) -> (&'static Kind, f64) {
        let (kinds, sigma) = self.kinds();
        let mut point = rng.f64();
        let kind = kinds.iter().find(|kind| {
            point -= kind.share;
            point < 0.0
        });
        let kind = kind.unwrap_or(&kinds[0]);
        let work = kind.median * (sigma * normal(rng)).exp();
        let work = match self {
            Self::Tail if rng.f64() < 0.03 => work + 0.3 / (1.0 - rng.f64()).powf(1.0 / 1.2),
            Self::Chat => work.max(2.0),
            _ => work,
        };
        (kind, work.min(20.0))
    }
}

/// Who calls. Only users count in the score.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    User,
    Abuser,
    Batch,
    /// A user of the further service with this number.
    Neighbour(u32),
}

/// One call, with all its attempts.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// Its place among all calls.
    pub(crate) number: usize,
    pub(crate) at: f64,
    pub(crate) caller: Caller,
    pub(crate) user: u32,
    pub(crate) agent: usize,
    pub(crate) kind: &'static Kind,
    /// Seconds of a healthy worker, without a cache hit.
    pub(crate) work: f64,
    /// Uniform in [0, 1): below the share of cache hits, it is one.
    pub(crate) coldness: f64,
    pub(crate) priority: &'static str,
    /// Seconds that each attempt may take.
    pub(crate) deadline: f64,
}

impl Call {
    pub(crate) fn path(&self) -> String {
        let (before, after) = self.kind.path;
        let path = format!("{before}{}{after}", 1000 + self.number);
        match self.caller {
            Caller::Neighbour(nth) => format!("/neighbour{nth}{path}"),
            Caller::User | Caller::Abuser | Caller::Batch => path,
        }
    }

    /// Its caller's address, on the loopback network.
    pub(crate) fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(127, 0, 1, 1).to_bits() + self.user)
    }
}

/// All calls in the order of their times.
pub(crate) fn of(world: &World) -> Vec<Call> {
    let mut rng = Rng::with_seed(world.seed ^ u64::from_be_bytes(*b"   calls"));
    let times = arrivals(world.end, |now| world.demand(now), &mut rng);
    let mut calls: Vec<_> = times.iter().map(|at| user(world, *at, &mut rng)).collect();
    for trouble in &world.troubles {
        let (Fault::Abuse { rate, .. } | Fault::Batch { rate, .. }) = trouble.fault else {
            continue;
        };
        let start = world.start_of(trouble);
        let span = trouble.lasts.min(world.end - start);
        for at in arrivals(span, |_| rate, &mut rng) {
            let usual = user(world, start + at, &mut rng);
            calls.extend(other(world, &trouble.fault, usual, &mut rng));
        }
    }
    // The models of Envoy and HAProxy know one service.
    for nth in (0..world.neighbours).filter(|_| world.kind == AgentKind::Gateway) {
        for at in arrivals(world.end, |_| NEIGHBOUR_RATE, &mut rng) {
            calls.push(Call {
                caller: Caller::Neighbour(nth),
                ..user(world, at, &mut rng)
            });
        }
    }
    calls.sort_by(|a, b| a.at.total_cmp(&b.at));
    for (number, call) in calls.iter_mut().enumerate() {
        call.number = number;
    }
    calls
}

fn user(world: &World, at: f64, rng: &mut Rng) -> Call {
    let (kind, work) = world.profile.draw(rng);
    let (is_heavy, any) = (rng.f64() < world.heavy, rng.u32(..USERS));
    let user = if is_heavy { 0 } else { any };
    let is_impatient = f64::from(USERS - user) <= world.impatient * f64::from(USERS);
    Call {
        number: 0,
        at,
        caller: Caller::User,
        user,
        agent: rng.usize(..world.agents),
        kind,
        work: work * world.scale,
        coldness: rng.f64(),
        priority: match rng.u8(..10) {
            0 => "critical",
            1..=2 => "high",
            3..=6 => "normal",
            _ => "low",
        },
        deadline: world.deadline * if is_impatient { IMPATIENCE } else { 1.0 },
    }
}

/// The call of an abuser or a batch client.
fn other(world: &World, fault: &Fault, usual: Call, rng: &mut Rng) -> Option<Call> {
    match *fault {
        Fault::Abuse { callers, .. } => Some(Call {
            caller: Caller::Abuser,
            user: USERS + 1 + rng.u32(..callers),
            priority: "normal",
            deadline: world.deadline,
            ..usual
        }),
        Fault::Batch { takes, .. } => Some(Call {
            caller: Caller::Batch,
            user: USERS,
            kind: &world.profile.kinds().0[0],
            work: takes * (0.3 * normal(rng)).exp(),
            coldness: 1.0,
            priority: "low",
            deadline: BATCH_DEADLINE.max(5.0 * takes),
            ..usual
        }),
        _ => None,
    }
}

/// A Poisson process whose rate may change every tenth of a second.
fn arrivals(end: f64, rate: impl Fn(f64) -> f64, rng: &mut Rng) -> Vec<f64> {
    let mut times = Vec::new();
    for tenth in 0..(end * 10.0).ceil() as u32 {
        let mut now = f64::from(tenth) / 10.0;
        let (until, rate) = ((now + 0.1).min(end), rate(now + 0.05));
        loop {
            now -= (1.0 - rng.f64()).ln() / rate;
            if rate <= 0.0 || now >= until {
                break;
            }
            times.push(now);
        }
    }
    times
}

/// Standard normal, by Box and Muller.
fn normal(rng: &mut Rng) -> f64 {
    (-2.0 * (1.0 - rng.f64()).ln()).sqrt() * (TAU * rng.f64()).cos()
}
