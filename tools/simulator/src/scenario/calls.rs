//! Generates all of a scenario's requests in advance, so that every gateway receives the same ones.

mod paths;
mod waiting;

use std::{f64::consts::TAU, net::Ipv4Addr};

use fastrand::Rng;
use http::Method;

pub(crate) use self::paths::Path;
use super::{AgentKind, Scenario, trouble::Fault};

/// The number of users in a scenario. Each user has a different IP address.
const USERS: u32 = 40;

/// The timeout of an impatient user, as a fraction of the normal client timeout.
const IMPATIENCE: f64 = 0.1;

/// The requests per second to each additional service on the same endpoints.
const NEIGHBOUR_RATE: f64 = 3.0;

/// The minimum timeout of a batch client, in seconds.
const BATCH_DEADLINE: f64 = 15.0;

/// The share of requests that hit the backend's cache when there are no faults.
pub(crate) const CACHE_HITS: f64 = 0.97;

/// The request priorities, highest first.
pub(crate) const PRIORITIES: [&str; 4] = ["critical", "high", "normal", "low"];

/// A kind of request.
#[derive(Debug, PartialEq)]
pub(crate) struct Kind {
    share: f64,
    pub(crate) method: Method,
    /// The parts of the path before and after a numeric identifier.
    path: (&'static str, &'static str),
    /// The median work per request, in seconds.
    median: f64,
}

impl Kind {
    /// Returns whether this is the search URL, which the `BadUrl` fault makes fail.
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
static SITE: [Kind; 2] = [
    kind(0.7, Method::GET, ("/items/", ""), 0.04),
    kind(0.3, Method::POST, ("/items/", ""), 0.04),
];
static REPORTS: [Kind; 2] = [
    kind(0.85, Method::GET, ("/items/", ""), 0.05),
    kind(0.15, Method::GET, ("/reports/", ""), 3.0),
];
static CHAT: [Kind; 1] = [kind(1.0, Method::POST, ("/chat?n=", ""), 5.5)];
static COMPLETIONS: [Kind; 1] = [kind(1.0, Method::POST, ("/complete?n=", ""), 0.7)];

static EXPORT: Kind = kind(0.0, Method::GET, ("/export?id=", ""), 0.0);

/// A long poll, whose `work` is the time until its task arrives. It needs no worker.
pub(super) static POLL: Kind = kind(0.0, Method::POST, ("/tasks/poll?n=", ""), 0.0);

/// A stream of messages, whose `work` is the time for which its client watches. It needs no worker.
static WATCH: Kind = kind(0.0, Method::GET, ("/watch?n=", ""), 0.0);

/// The mix of requests that a service receives. The work per request is log-normally distributed
/// around the median of its kind.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Profile {
    /// Four kinds of request, taking 20 to 150 ms.
    Web,
    /// Like `Web` with more variance, and 3 % of requests have a Pareto tail of up to 20 s.
    Tail,
    /// Four kinds of request, each taking 100 ms.
    Even,
    /// Requests take 5 ms on a cache hit, and 200 ms otherwise.
    Cached,
    /// Every request takes 20 ms.
    Fixed,
    /// Requests take about 40 ms, and 30 % are writes.
    Site,
    /// Most requests take 50 ms, but 15 % go to another URL and take 3 s.
    Reports,
    /// Requests take 2 to 20 s.
    Chat,
    /// Requests take about 0.7 s.
    Completions,
}

impl Profile {
    /// Returns the profile's kinds of request, and the standard deviation of the logarithm of their
    /// work.
    fn kinds(self) -> (&'static [Kind], f64) {
        match self {
            Self::Web => (&WEB, 0.5),
            Self::Tail => (&WEB, 1.1),
            Self::Even => (&EVEN, 0.25),
            Self::Cached => (&CACHED, 0.25),
            Self::Fixed => (&FIXED, 0.0),
            Self::Site => (&SITE, 0.25),
            Self::Reports => (&REPORTS, 0.3),
            Self::Chat => (&CHAT, 0.7),
            Self::Completions => (&COMPLETIONS, 0.8),
        }
    }

    /// Returns the mean work per request in seconds, ignoring cache hits and the Pareto tail. The
    /// number of workers is derived from this value.
    pub(crate) fn mean(self) -> f64 {
        let (kinds, sigma) = self.kinds();
        let median: f64 = kinds.iter().map(|kind| kind.share * kind.median).sum();
        median * (sigma * sigma / 2.0).exp()
    }

    /// Returns the mean work in seconds for one kind of request, ignoring cache hits and the Pareto
    /// tail.
    pub(crate) fn usual(self, kind: &Kind) -> f64 {
        kind.median * (self.kinds().1.powi(2) / 2.0).exp()
    }

    /// Returns whether the profile includes the search URL, which the `BadUrl` fault makes fail.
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

/// The kind of client that sends a request. Only requests from `User` count towards the score.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Caller {
    User,
    Abuser,
    Mistaken,
    Scanner,
    Batch,
    /// A client whose requests crash the endpoint that runs them.
    Poison,
    /// A user of the additional service with this number.
    Neighbour(u32),
}

/// One client request, including any retries.
#[derive(Debug, Clone)]
pub(crate) struct Call {
    /// The request's index among all requests of the scenario.
    pub(crate) number: usize,
    pub(crate) at: f64,
    pub(crate) caller: Caller,
    pub(crate) user: u32,
    pub(crate) agent: usize,
    pub(crate) kind: &'static Kind,
    pub(super) path: Path,
    /// The seconds that a healthy worker needs for this request on a cache miss.
    pub(crate) work: f64,
    /// A uniform random number from 0 to 1. The request is a cache hit if this number is below the
    /// cache's hit ratio.
    pub(crate) coldness: f64,
    pub(crate) priority: &'static str,
    /// The client's timeout for each attempt, in seconds.
    pub(crate) deadline: f64,
    /// The seconds that the client takes to send the request's body, or 0 if there is none.
    pub(crate) upload: f64,
    /// The factor by which this request needs more work than others of its kind.
    pub(crate) expense: f64,
    /// Whether the request reads what its user wrote last.
    pub(crate) reads_back: bool,
    /// Which of its user's addresses the request comes from.
    pub(super) source: u32,
}

impl Call {
    pub(crate) fn path(&self) -> String {
        let (before, after) = self.kind.path;
        let of_kind = || format!("{before}{}{after}", 1000 + self.number);
        let path = self.path.text(self.number).unwrap_or_else(of_kind);
        match self.caller {
            Caller::Neighbour(nth) => format!("/neighbour{nth}{path}"),
            _ => path,
        }
    }

    /// Returns the seconds for which the request waits by design, if it is a long poll.
    pub(crate) fn polls_for(&self) -> Option<f64> {
        std::ptr::eq(self.kind, &raw const POLL).then_some(self.work)
    }

    /// Returns the time until which the client wants messages, if the request is a watch.
    pub(crate) fn watches_until(&self) -> Option<f64> {
        std::ptr::eq(self.kind, &raw const WATCH).then_some(self.at + self.work)
    }

    /// Returns the seconds for which the request waits by design, if it is a long poll or a watch.
    fn waits_for(&self) -> Option<f64> {
        self.polls_for().or(self.watches_until().map(|_| self.work))
    }

    /// Returns the seconds that the request takes by design, which are not latency.
    pub(crate) fn intended_wait(&self) -> f64 {
        self.waits_for().unwrap_or(0.0) + self.upload
    }

    /// Returns the client's IP address, which is on the loopback network.
    pub(crate) fn address(&self) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(127, 0, 1, 1).to_bits() + self.user + (self.source << 16))
    }
}

/// Generates all of the scenario's requests, ordered by time.
pub(crate) fn of(scenario: &Scenario) -> Vec<Call> {
    let mut rng = Rng::with_seed(scenario.seed ^ u64::from_be_bytes(*b"   calls"));
    let times = arrivals(scenario.end, |now| scenario.demand(now), &mut rng);
    let mut calls: Vec<_> = times
        .iter()
        .map(|at| user(scenario, *at, &mut rng))
        .collect();
    calls.extend(waiting::polls(scenario, &calls));
    calls.extend(waiting::watches(scenario, &mut rng));
    for trouble in &scenario.troubles {
        let (Fault::Abuse { rate, .. }
        | Fault::Mistakes { rate, .. }
        | Fault::Scan { rate, .. }
        | Fault::Reports { rate, .. }
        | Fault::Batch { rate, .. }) = trouble.fault
        else {
            continue;
        };
        let start = scenario.start_of(trouble);
        let span = trouble.lasts.min(scenario.end - start);
        for at in arrivals(span, |_| rate, &mut rng) {
            let usual = user(scenario, start + at, &mut rng);
            calls.extend(other(scenario, &trouble.fault, usual, &mut rng));
        }
    }
    // Generate traffic for additional services only with gateway agents, because the Envoy and
    // HAProxy models support a single service.
    for nth in (0..scenario.neighbours).filter(|_| scenario.kind == AgentKind::Gateway) {
        for at in arrivals(scenario.end, |_| NEIGHBOUR_RATE, &mut rng) {
            calls.push(Call {
                caller: Caller::Neighbour(nth),
                ..user(scenario, at, &mut rng)
            });
        }
    }
    calls.extend(poison(scenario, &mut rng));
    calls.sort_by(|a, b| a.at.total_cmp(&b.at));
    for (number, call) in calls.iter_mut().enumerate() {
        call.number = number;
    }
    paths::assign(scenario, &mut calls);
    vary(scenario, &mut calls);
    calls
}

/// Returns the requests that crash endpoints.
fn poison(scenario: &Scenario, rng: &mut Rng) -> Vec<Call> {
    let mut calls = Vec::new();
    for trouble in &scenario.troubles {
        if let Fault::Poison { every } = trouble.fault {
            let start = scenario.start_of(trouble);
            let times = (0..).map(|nth| start + f64::from(nth) * every);
            for at in times.take_while(|at| *at < scenario.end.min(start + trouble.lasts)) {
                calls.push(Call {
                    caller: Caller::Poison,
                    user: USERS,
                    kind: &EXPORT,
                    ..user(scenario, at, rng)
                });
            }
        }
    }
    calls
}

/// Chooses the slow uploads, the expensive requests, the reads of earlier writes and the addresses.
fn vary(scenario: &Scenario, calls: &mut [Call]) {
    // A separate generator leaves the other properties of the requests as they are without these.
    let mut rng = Rng::with_seed(scenario.seed ^ u64::from_be_bytes(*b"  varied"));
    for call in calls.iter_mut().filter(|call| call.waits_for().is_none()) {
        let [special, expensive, length, source] = [(); 4].map(|()| rng.f64());
        call.source = (source * f64::from(scenario.addresses)) as u32;
        if call.caller != Caller::User {
            continue;
        }
        if call.kind.method.is_safe() {
            call.reads_back = special < scenario.own_state;
        } else if special < scenario.uploads {
            call.upload = scenario.upload * (0.5 + length);
            call.deadline += call.upload;
        }
        if expensive < scenario.expensive && call.kind != &EXPORT {
            call.expense = scenario.expense;
            call.work *= scenario.expense;
        }
    }
}

fn user(scenario: &Scenario, at: f64, rng: &mut Rng) -> Call {
    let (kind, work) = scenario.profile.draw(rng);
    let is_heavy = rng.f64() < scenario.heavy;
    let any = rng.u32(..USERS);
    let user = if is_heavy { 0 } else { any };
    let is_impatient = f64::from(USERS - user) <= scenario.impatient * f64::from(USERS);
    Call {
        number: 0,
        at,
        caller: Caller::User,
        user,
        agent: rng.usize(..scenario.agents),
        kind,
        path: Path::OfKind,
        work: work * scenario.scale,
        coldness: rng.f64(),
        priority: match rng.u8(..10) {
            0 => "critical",
            1..=2 => "high",
            3..=6 => "normal",
            _ => "low",
        },
        deadline: scenario.deadline * if is_impatient { IMPATIENCE } else { 1.0 },
        upload: 0.0,
        expense: 1.0,
        reads_back: false,
        source: 0,
    }
}

/// Turns the ordinary request `usual` into a request from the other client that `fault`
/// describes.
fn other(scenario: &Scenario, fault: &Fault, usual: Call, rng: &mut Rng) -> Option<Call> {
    match *fault {
        Fault::Abuse { callers, .. } => Some(Call {
            caller: Caller::Abuser,
            user: USERS + 1 + rng.u32(..callers),
            priority: "normal",
            deadline: scenario.deadline,
            ..usual
        }),
        Fault::Mistakes { .. } => Some(Call {
            caller: Caller::Mistaken,
            user: USERS,
            ..usual
        }),
        Fault::Scan {
            addresses, guesses, ..
        } => Some(Call {
            caller: Caller::Scanner,
            user: USERS + 1 + rng.u32(..addresses),
            kind: if guesses { &EXPORT } else { usual.kind },
            path: if guesses { Path::Guessed } else { usual.path },
            priority: "normal",
            ..usual
        }),
        Fault::Reports { takes, .. } => Some(Call {
            kind: &EXPORT,
            path: Path::Named,
            work: takes * (0.3 * normal(rng)).exp(),
            coldness: 1.0,
            ..usual
        }),
        Fault::Batch { takes, .. } => Some(Call {
            caller: Caller::Batch,
            user: USERS,
            kind: &scenario.profile.kinds().0[0],
            work: takes * (0.3 * normal(rng)).exp(),
            coldness: 1.0,
            priority: "low",
            deadline: BATCH_DEADLINE.max(5.0 * takes),
            ..usual
        }),
        _ => None,
    }
}

/// Returns the arrival times of a Poisson process whose rate may change every tenth of a second.
fn arrivals(end: f64, rate: impl Fn(f64) -> f64, rng: &mut Rng) -> Vec<f64> {
    let mut times = Vec::new();
    for tenth in 0..(end * 10.0).ceil() as u32 {
        let mut now = f64::from(tenth) / 10.0;
        let until = (now + 0.1).min(end);
        let rate = rate(now + 0.05);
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

/// Draws from the standard normal distribution, using the Box-Muller transform.
fn normal(rng: &mut Rng) -> f64 {
    (-2.0 * (1.0 - rng.f64()).ln()).sqrt() * (TAU * rng.f64()).cos()
}
