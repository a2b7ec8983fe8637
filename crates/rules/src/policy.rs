//! The settings of one backend's breaker. `fleet-config` validates them, and this crate does not
//! check them again.

use std::time::Duration;

/// The mode that determines whether a breaker's decisions are enforced.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Decisions are made and enforced.
    #[default]
    Enforce,
    /// The breaker's decisions are made, recorded and counted, but not enforced: all requests are
    /// let through.
    Shadow,
    /// An operator has forced the breaker open.
    ForcedOpen,
    /// An operator has forced the breaker closed.
    ForcedClosed,
    /// The breaker makes no decisions and lets all requests through.
    Disabled,
}

impl Mode {
    /// Returns the mode's name as operators read and type it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Enforce => "ENFORCE",
            Self::Shadow => "SHADOW",
            Self::ForcedOpen => "FORCED_OPEN",
            Self::ForcedClosed => "FORCED_CLOSED",
            Self::Disabled => "DISABLED",
        }
    }
}

/// The settings of one backend's breaker. `fleet-config` enforces the documented ranges.
#[derive(Debug, Clone, PartialEq)]
pub struct BreakerPolicy {
    /// The configured mode: `Enforce`, `Shadow` or `Disabled`.
    pub mode: Mode,
    /// The failure rate at which the breaker opens, in (0, 1].
    pub failure_rate_threshold: f64,
    /// The combined rate of failures and overload responses at which the breaker opens, in (0, 1].
    pub overload_rate_threshold: f64,
    /// Whether to throttle traffic to the rate that an overloaded backend can serve, while the
    /// overload is still below `overload_rate_threshold`.
    pub overload_throttle: bool,
    /// The rate of slow calls at which the breaker opens, in (0, 1].
    pub slow_call_rate_threshold: f64,
    /// The latency above which a call is slow. If `None`, [`Self::slow_call_factor`] applies
    /// instead.
    pub slow_call_duration: Option<Duration>,
    /// A call counts as slow if it takes longer than the backend's baseline latency times this
    /// factor. Must be greater than 1, or 0 to disable the check.
    pub slow_call_factor: f64,
    /// The minimum number of requests needed to open the breaker, counted from the start of the
    /// fault. At least 1.
    pub min_request_volume: u32,
    /// How long a request's outcome counts towards the decision to open the breaker, from 1 s to 60
    /// s.
    pub window: Duration,
    /// How long the breaker stays open after its first trip, before trial requests are sent. At
    /// least 100 ms.
    pub open_duration: Duration,
    /// The longest time that the breaker stays open before trial requests are sent. The open period
    /// doubles with each consecutive trip, up to this bound.
    pub max_open_duration: Duration,
    /// The maximum number of concurrent trial requests in the whole fleet. At least 1.
    pub half_open_max_trials: u32,
    /// The number of successful trial requests needed to close the breaker. At least 1.
    pub half_open_successes: u32,
    /// The time over which traffic ramps up after the breaker closes. Zero restores all traffic
    /// immediately.
    pub ramp_duration: Duration,
    /// The share of the POPs with traffic that must see failures to open the breaker fleet-wide, in
    /// (0, 1].
    pub quorum: f64,
    /// The share of the known agents that must be reporting for a fleet-wide decision, from 0 to 1.
    pub min_coverage: f64,
    /// How long an agent's permission to send a trial request stays valid. The value is the route's
    /// total timeout plus 1 s.
    pub trial_timeout: Duration,
    /// The more lenient settings that apply while no other region can serve the backend's requests.
    /// [`Self::alone`] returns the policy with these settings applied.
    pub when_alone: Alone,
    /// Whether this is the variant of the policy that applies while no other region can serve.
    pub is_alone: bool,
    /// Whether another region could take over if an operator or a role check agreed. The breaker's
    /// opening is what asks for that.
    pub has_waiting_standby: bool,
    /// The latency that the backend should not exceed, from 1 ms to 1 h. Excess requests are
    /// rejected to meet this target. If `None`, the target is learned from how long clients wait
    /// before giving up.
    pub latency_target: Option<Duration>,
    /// The settings that the fleet file sets explicitly.
    pub explicit: Explicit,
}

/// Records which settings the fleet file sets explicitly. Those apply as written, while defaults may
/// be adapted to the situation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Explicit {
    /// Whether it sets `open_duration` or `max_open_duration`.
    pub open_duration: bool,
    /// Whether it sets `half_open_max_trials`.
    pub trials: bool,
    /// Whether it sets `half_open_successes`.
    pub successes: bool,
    /// Whether it sets `min_request_volume`.
    pub volume: bool,
}

/// The breaker settings that apply while no other region can serve. They are more lenient, because
/// rejecting requests then helps only if the backend is overloaded. They replace only default
/// values: a value set in the fleet file applies whether or not another region can serve.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Alone {
    /// Replaces [`BreakerPolicy::failure_rate_threshold`] while no other region can serve. The
    /// default is high, so that the breaker opens only if the backend is down.
    pub failure_rate_threshold: f64,
    /// Replaces [`BreakerPolicy::open_duration`] while no other region can serve. The default is
    /// short, because clients are waiting for the backend to recover. Early in an outage, trial
    /// requests are sent [even sooner](BreakerPolicy::during_outage).
    pub open_duration: Duration,
    /// The longest time that the breaker stays open while no other region can serve. Replaces
    /// [`BreakerPolicy::max_open_duration`].
    pub max_open_duration: Duration,
    /// The time over which traffic ramps up after the breaker closes, while no other region can
    /// serve. Replaces [`BreakerPolicy::ramp_duration`].
    pub ramp_duration: Duration,
}

impl Default for Alone {
    fn default() -> Self {
        Self {
            failure_rate_threshold: 0.9,
            open_duration: Duration::from_secs(5),
            max_open_duration: Duration::from_secs(10),
            ramp_duration: Duration::ZERO,
        }
    }
}

impl BreakerPolicy {
    /// The value of [`half_open_max_trials`](Self::half_open_max_trials) that allows any number of
    /// concurrent trials, so that a slow trial does not block the next one.
    pub const SIDE_BY_SIDE: u32 = u32::MAX;

    /// Returns whether any number of trial requests may be in flight at once.
    pub const fn tries_side_by_side(&self) -> bool {
        self.half_open_max_trials == Self::SIDE_BY_SIDE
    }

    /// Returns whether the failure rate threshold stays the same when no other region can serve.
    /// This is the case if the fleet file sets the threshold explicitly.
    pub fn has_fixed_failure_rate(&self) -> bool {
        self.failure_rate_threshold == self.when_alone.failure_rate_threshold
    }

    /// Returns whether the fleet file sets the ramp's duration explicitly.
    pub(crate) fn has_fixed_ramp(&self) -> bool {
        self.ramp_duration == self.when_alone.ramp_duration
    }

    /// Returns whether another region can take over, at once or when an operator agrees.
    pub(crate) const fn has_successor(&self) -> bool {
        !self.is_alone || self.has_waiting_standby
    }

    /// Returns whether the backend is tested sooner than usual, because no other region can serve
    /// or because its outage may be short. Only such an outage caps the open period below
    /// [`open_duration`](Self::open_duration), since a fleet file cannot.
    pub(crate) fn tests_early(&self) -> bool {
        self.is_alone || self.max_open_duration < self.open_duration
    }

    /// Returns the variant of this policy that applies while no other region can serve.
    #[must_use]
    pub fn alone(&self) -> Self {
        let Alone {
            failure_rate_threshold,
            open_duration,
            max_open_duration,
            ramp_duration,
        } = self.when_alone;
        Self {
            failure_rate_threshold,
            open_duration,
            max_open_duration,
            ramp_duration,
            is_alone: true,
            ..self.clone()
        }
    }
}

impl Default for BreakerPolicy {
    /// Returns the default settings, which docs/concepts/circuit-breaking.md explains.
    fn default() -> Self {
        Self {
            mode: Mode::Enforce,
            failure_rate_threshold: 0.5,
            overload_rate_threshold: 0.9,
            overload_throttle: true,
            slow_call_rate_threshold: 0.8,
            slow_call_duration: None,
            slow_call_factor: 3.0,
            min_request_volume: 5,
            window: Duration::from_secs(10),
            open_duration: Duration::from_secs(30),
            max_open_duration: Duration::from_secs(300),
            half_open_max_trials: 1,
            half_open_successes: 3,
            ramp_duration: Duration::from_secs(30),
            quorum: 0.5,
            min_coverage: 0.5,
            trial_timeout: Duration::from_secs(31),
            when_alone: Alone::default(),
            is_alone: false,
            has_waiting_standby: false,
            latency_target: None,
            explicit: Explicit::default(),
        }
    }
}

/// Whether a breaker is closed, open or half-open, without the timestamps and counters that belong
/// to the state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StateName {
    /// Requests are forwarded.
    Closed,
    /// No requests are forwarded.
    Open,
    /// The backend is being tested for recovery. Only trial requests are forwarded, by agents that
    /// hold a permission (lease) to send one.
    HalfOpen,
}

impl StateName {
    /// Returns the state's name as operators read and type it.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Closed => "CLOSED",
            Self::Open => "OPEN",
            Self::HalfOpen => "HALF_OPEN",
        }
    }
}
