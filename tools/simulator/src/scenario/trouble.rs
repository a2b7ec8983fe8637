//! The faults that can occur in a scenario.

use std::fmt;

use super::{
    mishaps::{ProcessFault, StoreFault},
    partial::{Partial, Scope},
};

/// The seconds from the start of one traffic spike to the start of the next.
pub(crate) const SPIKES_EVERY: f64 = 10.0;

/// The seconds from the start of one endpoint pause to the start of the next.
pub(crate) const PAUSES_EVERY: f64 = 20.0;

/// A fault, together with when and where it occurs.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Trouble {
    pub(crate) fault: Fault,
    /// The seconds from the end of the warm-up to the start of the fault.
    pub(crate) after: f64,
    /// The duration of the fault in seconds, which may be infinite.
    pub(crate) lasts: f64,
    /// Whether the fault affects every region instead of only the first.
    pub(crate) everywhere: bool,
}

/// A kind of fault. In variants with a `status`, 0 means that the connection is reset.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Fault {
    /// A share of the requests fails immediately.
    Errors { share: f64, status: u16 },
    /// The first endpoint fails a share of its requests.
    BadEndpoint { share: f64, status: u16 },
    /// The first endpoint crashes, resetting its requests in flight and all new ones.
    Crash,
    /// Requests to the search URL fail.
    BadUrl { status: u16 },
    /// Some endpoints fail some of their requests, or delay them.
    Partial(Partial),
    /// All workers hang.
    Hang,
    /// Workers periodically pause for `pause` seconds.
    Pauses { pause: f64, who: Who },
    /// Each request takes `times` times as long.
    Slow { times: f64 },
    /// The backend's cache hit ratio falls to `hits`.
    CacheMisses { hits: f64 },
    /// The number of workers is multiplied by `times`.
    Resize { times: f64 },
    /// Every region has only its first `from` endpoints until this fault begins.
    ScaleOut { from: usize },
    /// A traffic spike: users send `peak` requests per second.
    Crowd { peak: f64 },
    /// Users send nothing, so long polls last longer.
    Lull,
    /// `more` additional workers wait for tasks with long polls.
    Pollers { more: u32 },
    /// Repeated traffic spikes: users periodically send `peak` requests per second for `each`
    /// seconds.
    Spikes { peak: f64, each: f64 },
    /// Users follow a recorded trace with one request rate for each second, multiplied by `times`.
    Trace { rates: Vec<f64>, times: f64 },
    /// A few abusive clients exceed the backend's own per-client rate limit and get 429 responses.
    Abuse {
        callers: u32,
        rate: f64,
        retry_after: u32,
    },
    /// One new client sends requests that the backend always fails with `status`.
    Mistakes { rate: f64, status: u16 },
    /// The backend fails the requests of a scanner with many addresses. It `guesses` paths, or uses the users'.
    Scan {
        rate: f64,
        addresses: u32,
        guesses: bool,
    },
    /// Users also ask for reports on many paths, which take `takes` seconds.
    Reports { rate: f64, takes: f64 },
    /// A batch client sends requests that take `takes` seconds to the most popular URL.
    Batch { rate: f64, takes: f64 },
    /// The round-trip time from the first POP to the region grows by `extra` seconds.
    Route { extra: f64 },
    /// All packets to and from the region are lost.
    BlackHole,
    /// All packets to and from the control plane are lost.
    PlaneUnreachable,
    /// The control plane restarts, with an empty store.
    PlaneRestart,
    /// All running agents are replaced by new ones.
    NewAgents,
    /// A replica or an agent is killed, frozen or restarted.
    Process(ProcessFault),
    /// The store that several replicas share has a fault.
    Store(StoreFault),
    /// Rolling deployments of the endpoints begin at intervals of `every` seconds.
    Deployments { every: f64 },
    /// A rolling deployment replaces `at_once` endpoints with new ones every `step` seconds.
    Replacement { at_once: usize, step: f64 },
    /// Every `step` seconds, the next endpoint cuts its streams and stops for a moment.
    Restarts { step: f64 },
    /// All but the first `to` endpoints stop, and leave the fleet file `lag` seconds later.
    ScaleDown { to: usize, lag: f64 },
    /// Endpoints crash. Each returns up to the share `spread` of the fault's duration before its end.
    Down { scope: Scope, spread: f64 },
    /// Another client sends a request every `every` seconds, which crashes the endpoint that runs it.
    Poison { every: f64 },
    /// The first endpoint lacks its data: it fails health checks, and responds to `share` of the requests with 404.
    Unready { share: f64 },
}

/// Which endpoints pause.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Who {
    /// Only the first endpoint pauses.
    One,
    /// All endpoints pause at the same time.
    All,
    /// The endpoints pause one after another.
    Turn,
}

impl Fault {
    /// Schedules this fault in the first region for `lasts` seconds, starting at the end of the
    /// warm-up.
    pub(crate) fn lasting(self, lasts: f64) -> Trouble {
        Trouble {
            fault: self,
            after: 0.0,
            lasts,
            everywhere: false,
        }
    }

    /// Returns whether the fault is in Rampmeter itself, and not in its backends or their traffic.
    pub(crate) const fn is_in_rampmeter(&self) -> bool {
        matches!(
            self,
            Self::PlaneUnreachable
                | Self::PlaneRestart
                | Self::NewAgents
                | Self::Process(_)
                | Self::Store(_)
        )
    }

    /// Returns the name by which reports group scenarios with this fault.
    pub(crate) fn name(&self) -> &'static str {
        match self {
            Self::Errors { share, .. } if *share >= 1.0 => "outage",
            Self::Errors { .. } => "errors",
            Self::BadEndpoint { .. } => "pod",
            Self::Crash => "crash",
            Self::BadUrl { .. } => "url",
            Self::Partial(_) => "partial",
            Self::Deployments { .. } | Self::Replacement { .. } => "deploy",
            Self::Restarts { .. } => "watchers",
            Self::ScaleDown { .. } => "scaledown",
            Self::Down { .. } => "down",
            Self::Poison { .. } => "poison",
            Self::Unready { .. } => "unready",
            Self::Hang => "hang",
            Self::Pauses { .. } => "gc",
            Self::Slow { .. } => "cold",
            Self::CacheMisses { .. } => "cache",
            Self::Resize { .. } | Self::ScaleOut { .. } => "autoscale",
            Self::Crowd { .. } => "crowd",
            Self::Lull => "lull",
            Self::Pollers { .. } => "pollers",
            Self::Spikes { .. } => "spikes",
            Self::Trace { .. } => "trace",
            Self::Abuse { .. } => "abuse",
            Self::Mistakes { .. } => "mistakes",
            Self::Scan { .. } => "scanner",
            Self::Reports { .. } => "reports",
            Self::Batch { .. } => "batch",
            Self::Route { .. } => "route",
            Self::BlackHole => "hole",
            Self::PlaneUnreachable => "away",
            Self::PlaneRestart | Self::NewAgents | Self::Process(_) => "restart",
            Self::Store(_) => "store",
        }
    }
}

impl Trouble {
    pub(crate) fn after(self, after: f64) -> Self {
        Self { after, ..self }
    }

    /// Returns whether the fault affects `region`.
    pub(crate) const fn reaches(&self, region: usize) -> bool {
        region == 0 || self.everywhere
    }

    pub(crate) fn everywhere(self) -> Self {
        Self {
            everywhere: true,
            ..self
        }
    }
}

impl fmt::Display for Trouble {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = if self.everywhere {
            "every region"
        } else {
            super::REGIONS[0]
        };
        let with = |status: &u16| match status {
            0 => "a reset".to_owned(),
            status => status.to_string(),
        };
        let text = match &self.fault {
            Fault::Errors { share, status } => {
                format!("{at} answers {:.0} % with {}", share * 100.0, with(status))
            }
            Fault::BadEndpoint { share, status } => {
                let percent = share * 100.0;
                format!(
                    "one endpoint of {at} answers {percent:.0} % with {}",
                    with(status)
                )
            }
            Fault::BadUrl { status } => format!("one URL of {at} answers with {}", with(status)),
            Fault::Crash => format!("one endpoint of {at} dies with its requests"),
            Fault::Partial(partial) => format!("in {at} {partial}"),
            Fault::Deployments { every } => format!("{at} is deployed every {every} s"),
            Fault::Replacement { at_once, step } => {
                return write!(
                    f,
                    "a deployment replaces {at_once} of the endpoints of {at} every {step:.0} s"
                );
            }
            Fault::Restarts { step } => {
                format!("the endpoints of {at} restart in turn, {step:.0} s apart")
            }
            Fault::ScaleDown { to, lag } => {
                format!("{at} shrinks to {to} endpoints, which discovery shows {lag:.0} s later")
            }
            Fault::Down { scope, .. } => format!("{} of {at} is down", scope.subject()),
            Fault::Poison { every } => format!("a request crashes its endpoint every {every:.0} s"),
            Fault::Unready { .. } => {
                format!("one endpoint of {at} lacks its data, and fails its health checks")
            }
            Fault::Hang => format!("{at} stands still"),
            Fault::Pauses { pause, who } => {
                let who = match who {
                    Who::One => "one endpoint",
                    Who::All => "every endpoint at once",
                    Who::Turn => "every endpoint in turn",
                };
                format!("in {at} {who} pauses for {pause:.1} s every {PAUSES_EVERY} s")
            }
            Fault::Slow { times } => format!("{at} is {times:.1} times as slow"),
            Fault::CacheMisses { hits } => {
                format!("cache hits in {at} fall to {:.0} %", hits * 100.0)
            }
            Fault::ScaleOut { from } => format!("every region grows from {from} endpoints to all"),
            Fault::Resize { times } => format!("{at} has {times} times the workers"),
            Fault::Crowd { peak } => format!("users ask {peak:.1}/s"),
            Fault::Lull => "users ask nothing".to_owned(),
            Fault::Pollers { more } => format!("{more} more workers wait for tasks"),
            Fault::Spikes { peak, each } => {
                format!("users ask {peak:.1}/s for {each:.1} s every {SPIKES_EVERY} s")
            }
            Fault::Trace { times, .. } => format!("users ask {times} times the recorded rates"),
            Fault::Abuse { callers, rate, .. } => {
                format!("{callers} other callers ask {rate:.1}/s and get 429")
            }
            Fault::Mistakes { rate, status } => {
                format!("another caller asks {rate:.1}/s and gets {}", with(status))
            }
            Fault::Scan {
                rate, addresses, ..
            } => {
                format!("a scanner with {addresses} addresses asks {rate:.1}/s and gets 500")
            }
            Fault::Reports { rate, takes } => {
                format!("users also ask for {rate:.1} reports/s, {takes:.1} s of work each")
            }
            Fault::Batch { rate, takes } => {
                format!("a batch client asks {rate:.1}/s, {takes:.1} s of work each")
            }
            Fault::Route { extra } => format!("pop0 is {:.0} ms further from {at}", extra * 1e3),
            Fault::BlackHole => format!("no packet reaches {at}"),
            Fault::PlaneUnreachable => "no packet reaches the control plane".to_owned(),
            Fault::Process(fault) => fault.to_string(),
            Fault::Store(fault) => fault.to_string(),
            Fault::PlaneRestart => return f.write_str("the control plane restarts"),
            Fault::NewAgents => return f.write_str("new agents take over"),
        };
        if self.lasts.is_finite() {
            write!(f, "for {:.1} s: {text}", self.lasts)
        } else {
            write!(f, "for good: {text}")
        }
    }
}
