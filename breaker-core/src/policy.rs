//! The settings of one backend's breaker. `fleet-config` validates them; nothing checks them
//! again.

use std::time::Duration;

/// How decisions are applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub enum Mode {
    /// Decide and act.
    #[default]
    Enforce,
    /// Decide, record and count, but let everything through.
    Shadow,
    /// An operator holds it open.
    ForcedOpen,
    /// An operator holds it closed.
    ForcedClosed,
    /// Neither decide nor act.
    Disabled,
}

impl Mode {
    /// As operators read and type it.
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

/// Settings of one backend's breaker. Ranges are those `fleet-config` enforces.
#[derive(Debug, Clone, PartialEq)]
pub struct BreakerPolicy {
    /// From configuration: `Enforce`, `Shadow` or `Disabled`.
    pub mode: Mode,
    /// Intolerable share of failures, (0, 1].
    pub failure_rate_threshold: f64,
    /// Intolerable share of failures and overloads together, (0, 1].
    pub overload_rate_threshold: f64,
    /// Meter overload below that threshold: the throttle lets through as much as the backend
    /// serves.
    pub overload_throttle: bool,
    /// Intolerable share of slow calls, (0, 1].
    pub slow_call_rate_threshold: f64,
    /// Calls that take longer are slow; `None`: [`Self::slow_call_factor`] decides.
    pub slow_call_duration: Option<Duration>,
    /// A call is slow if it takes this many times its usual latency, above 1; 0: off.
    pub slow_call_factor: f64,
    /// Requests since the onset needed to convict, 1 and up.
    pub min_request_volume: u32,
    /// How far back evidence counts, 1 s to 60 s.
    pub window: Duration,
    /// Length of the first open period, 100 ms and up.
    pub open_duration: Duration,
    /// Longest open period, after doublings.
    pub max_open_duration: Duration,
    /// Outstanding trial leases in the whole fleet, 1 and up.
    pub half_open_max_trials: u32,
    /// Successful trials that close, 1 and up.
    pub half_open_successes: u32,
    /// Time from closing to full admission; zero for at once.
    pub ramp_duration: Duration,
    /// Share of the POPs with traffic that must vote failing, (0, 1].
    pub quorum: f64,
    /// Share of the known agents that must be reporting, [0, 1].
    pub min_coverage: f64,
    /// Lifetime of a trial lease: the route's total timeout + 1 s.
    pub trial_timeout: Duration,
    /// Settings that replace these while no other region can serve: see [`Self::alone`].
    pub when_alone: Alone,
    /// No other region can serve.
    pub is_alone: bool,
}

/// Settings of a breaker beside its [`BreakerPolicy`], and which of the policy's values the file
/// sets: those are obeyed as written, the others are ours to adapt.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Tuning {
    /// Requests that would wait longer for an answer are refused, 1 ms to 1 h; `None`: learned
    /// from callers.
    pub latency_target: Option<Duration>,
    /// The file sets `open_duration` or `max_open_duration`.
    pub fixed_open_duration: bool,
    /// The file sets `half_open_max_trials`.
    pub fixed_trials: bool,
    /// The file sets `half_open_successes`.
    pub fixed_successes: bool,
    /// The file sets `min_request_volume`.
    pub fixed_volume: bool,
}

/// Settings for a backend that no other region can replace. Refusing its callers then helps
/// nobody, unless it is overloaded. Only defaults differ: a setting in the file applies in both
/// cases.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Alone {
    /// As [`BreakerPolicy::failure_rate_threshold`], but high: only a backend that is down
    /// opens.
    pub failure_rate_threshold: f64,
    /// As [`BreakerPolicy::open_duration`], but short: callers wait for its recovery. A younger
    /// outage is tried [sooner still](BreakerPolicy::during_outage).
    pub open_duration: Duration,
    /// As [`BreakerPolicy::max_open_duration`].
    pub max_open_duration: Duration,
    /// As [`BreakerPolicy::ramp_duration`].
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
    /// As [`half_open_max_trials`](Self::half_open_max_trials): a trial that takes long holds up no
    /// other.
    pub const SIDE_BY_SIDE: u32 = u32::MAX;

    /// Whether a trial may start while others are out, whatever their number.
    pub const fn tries_side_by_side(&self) -> bool {
        self.half_open_max_trials == Self::SIDE_BY_SIDE
    }

    /// Whether the failure rate's threshold is the same without another region, as when a file sets it.
    pub fn has_fixed_failure_rate(&self) -> bool {
        self.failure_rate_threshold == self.when_alone.failure_rate_threshold
    }

    /// The policy while no other region can serve.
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
    /// The documented defaults; where they come from is in docs/decisions.md.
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
        }
    }
}
