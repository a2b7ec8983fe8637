//! Parses the `breaker` section into a `fleet_rules::BreakerPolicy`.

use std::time::Duration;

use fleet_rules::policy::{Alone, BreakerPolicy, Mode};

use crate::{
    read::{At, Fields},
    sections::{Settings, ms, secs},
    units::{show_duration, show_share},
    values::{boolean, count, duration, is_word, number, positive_share, share, word},
};

/// The extra time that an agent has, beyond the service's total timeout, to report the result of a
/// breaker's trial request. The agent's permission to send that request (its lease) expires after
/// the total timeout plus this time.
const TRIAL_GRACE: Duration = Duration::from_secs(1);

/// The share of requests that get overload responses even while throttling works as intended,
/// rounded up. The throttle deliberately admits slightly more than the backend accepts, to detect
/// spare capacity.
const PROBED: f64 = 0.1;

/// The breaker settings as parsed, before the values that depend on other service settings are
/// derived.
#[derive(Debug, Clone, Default)]
pub(crate) struct Thresholds {
    policy: BreakerPolicy,
    /// The breaker settings that the file sets explicitly. A breaker has separate defaults for
    /// times when no other region can take its backend's traffic, and explicit values must override
    /// those defaults too.
    alone: Written,
    /// The `overload_rate_threshold`, or `None` if the file does not set it. The default depends on
    /// `overload_throttle`. If the throttle is on, the default is high, because the throttle rather
    /// than the breaker deals with overload. If the throttle is off, the default equals
    /// `failure_rate_threshold`.
    overload: Option<f64>,
}

/// The breaker settings that the fleet file sets explicitly, with `None` for each one that it
/// omits. Only settings that have a separate default for times when no other region can take the
/// backend's traffic are included.
#[derive(Debug, Clone, Copy, Default)]
struct Written {
    failure_rate_threshold: Option<f64>,
    open_duration: Option<Duration>,
    max_open_duration: Option<Duration>,
    ramp_duration: Option<Duration>,
}

impl Written {
    fn when_alone(self) -> Alone {
        let ours = Alone::default();
        let open_duration = self.open_duration.unwrap_or(ours.open_duration);
        let open_duration = self
            .max_open_duration
            .map_or(open_duration, |max| open_duration.min(max));
        let longest = ours.max_open_duration.max(open_duration);
        Alone {
            failure_rate_threshold: self
                .failure_rate_threshold
                .unwrap_or(ours.failure_rate_threshold),
            open_duration,
            max_open_duration: self.max_open_duration.unwrap_or(longest),
            ramp_duration: self.ramp_duration.unwrap_or(ours.ramp_duration),
        }
    }
}

impl Thresholds {
    /// Builds the breaker policy for a service whose total timeout is `total`.
    pub(crate) fn policy(&self, total: Duration) -> BreakerPolicy {
        let unmetered = if self.policy.overload_throttle {
            self.policy.overload_rate_threshold
        } else {
            self.policy.failure_rate_threshold
        };
        BreakerPolicy {
            overload_rate_threshold: self.overload.unwrap_or(unmetered),
            trial_timeout: total + TRIAL_GRACE,
            when_alone: self.alone.when_alone(),
            ..self.policy.clone()
        }
    }
}

pub(crate) fn read(fields: &mut Fields<'_>, out: &mut Thresholds) {
    let policy = &mut out.policy;
    // The intended mode of an empty key is unknown, and SHADOW is the mode that harms nobody.
    if !fields.read("mode", &mut policy.mode, mode) && fields.has("mode") {
        policy.mode = Mode::Shadow;
    }
    let threshold = &mut policy.failure_rate_threshold;
    if fields.read("failure_rate_threshold", threshold, positive_share) {
        out.alone.failure_rate_threshold = Some(*threshold);
    }
    fields.read("overload_rate_threshold", &mut out.overload, |at| {
        positive_share(at).map(Some)
    });
    let metered = fields.read("overload_throttle", &mut policy.overload_throttle, boolean);
    check_overload(fields, metered && policy.overload_throttle, out);
    let policy = &mut out.policy;
    policy.explicit.volume |= fields.read(
        "min_request_volume",
        &mut policy.min_request_volume,
        count(1..=1_000_000),
    );
    fields.read("window", &mut policy.window, duration(secs(1)..=secs(60)));
    policy.explicit.trials |= fields.read(
        "half_open_max_trials",
        &mut policy.half_open_max_trials,
        count(1..=100),
    );
    policy.explicit.successes |= fields.read(
        "half_open_successes",
        &mut policy.half_open_successes,
        count(1..=1000),
    );
    let ramp = &mut policy.ramp_duration;
    if fields.read("ramp_duration", ramp, duration(ms(0)..=secs(3600))) {
        out.alone.ramp_duration = Some(*ramp);
    }
    fields.read("quorum", &mut policy.quorum, positive_share);
    fields.read("min_coverage", &mut policy.min_coverage, share);
    open_durations(fields, policy, &mut out.alone);
    policy.explicit.open_duration = out
        .alone
        .open_duration
        .or(out.alone.max_open_duration)
        .is_some();
    slow_calls(fields, policy);
    fields.read("latency_target", &mut policy.latency_target, |at| {
        duration(ms(1)..=secs(3600))(at).map(Some)
    });
}

fn mode(at: &At<'_>) -> Option<Mode> {
    let modes = [
        ("ENFORCE", Mode::Enforce),
        ("SHADOW", Mode::Shadow),
        ("DISABLED", Mode::Disabled),
    ];
    let text = at.text()?;
    if ["FORCED_OPEN", "FORCED_CLOSED"]
        .iter()
        .any(|word| is_word(text, word))
    {
        return at.refuse(
            "a mode that the fleet file can set",
            "use `rampctl override`, which asks for a reason \
             and an expiry; here use ENFORCE, SHADOW, DISABLED",
        );
    }
    match word(at, text, &modes) {
        Some(mode) => Some(mode),
        None => at.refuse("a mode", "use ENFORCE, SHADOW, DISABLED"),
    }
}

fn open_durations(fields: &mut Fields<'_>, policy: &mut BreakerPolicy, alone: &mut Written) {
    let hour = secs(3600);
    let first = fields.read(
        "open_duration",
        &mut policy.open_duration,
        duration(ms(100)..=hour),
    );
    let cap = &mut policy.max_open_duration;
    let max = fields.read("max_open_duration", cap, duration(ms(100)..=24 * hour));
    if first {
        alone.open_duration = Some(policy.open_duration);
    }
    if max {
        alone.max_open_duration = Some(policy.max_open_duration);
    }
    if (first || max) && policy.open_duration > policy.max_open_duration {
        fields.at.error(format_args!(
            "open_duration ({}) is longer than max_open_duration ({}): raise max_open_duration \
             or lower open_duration",
            show_duration(policy.open_duration),
            show_duration(policy.max_open_duration)
        ));
    }
}

fn slow_calls(fields: &mut Fields<'_>, policy: &mut BreakerPolicy) {
    fields.read("slow_call_duration", &mut policy.slow_call_duration, |at| {
        duration(ms(1)..=secs(3600))(at).map(Some)
    });
    fields.read(
        "slow_call_factor",
        &mut policy.slow_call_factor,
        slow_factor,
    );
    let rate = &mut policy.slow_call_rate_threshold;
    let written = fields.read("slow_call_rate_threshold", rate, positive_share);
    if written && policy.slow_call_duration.is_none() && policy.slow_call_factor <= 0.0 {
        fields.at.report.warn(format!(
            "{}.slow_call_rate_threshold has no effect without slow_call_duration or \
             slow_call_factor",
            fields.at.path
        ));
    }
}

/// Parses `slow_call_factor`, the multiple of the usual latency above which a call counts as slow.
/// 0 turns this check off. Other values below 1.5 are rejected because they would count normal
/// variation in latency as slow.
fn slow_factor(at: &At<'_>) -> Option<f64> {
    let allowed = "use 1.5 to 1000, or 0 to turn it off";
    let Some(factor) = number(at) else {
        return at.refuse("a factor", allowed);
    };
    if factor == 0.0 || (1.5..=1000.0).contains(&factor) {
        return Some(factor);
    }
    at.error(format_args!("{factor} is out of range: {allowed}"));
    None
}

/// Checks that `overload_rate_threshold` is above 10 %. To detect spare capacity, the throttle
/// deliberately admits a tenth more requests than the backend accepts. With a lower threshold, the
/// resulting overload responses would open the breaker.
///
/// A low threshold is an error if the file enables the throttle explicitly. Otherwise it is a
/// warning, because the file may have been written before the throttle existed.
fn check_overload(fields: &Fields<'_>, asked_for: bool, read: &Thresholds) {
    let low = read.overload.filter(|threshold| *threshold <= PROBED);
    let Some(threshold) = low.filter(|_| read.policy.overload_throttle) else {
        return;
    };
    let message = format!(
        "overload_rate_threshold ({}) is not above the {} of overload responses that the \
         throttle causes to test the backend's capacity, so the breaker would open on them: \
         raise the threshold, or set overload_throttle: false",
        show_share(threshold),
        show_share(PROBED)
    );
    if asked_for {
        fields.at.error(message);
    } else {
        fields
            .at
            .report
            .warn(format!("{}: {message}", fields.at.path));
    }
}

/// Checks that `slow_call_duration` is below the total timeout. Otherwise calls would time out
/// before they could count as slow.
pub(crate) fn check_slow_call(service: &Fields<'_>, settings: &Settings) {
    let total = settings.service.timeouts.total;
    match settings.thresholds.policy.slow_call_duration {
        Some(slow) if slow >= total => service.at.error(format_args!(
            "breaker.slow_call_duration ({}) is not below timeouts.total ({}), so no call could be slow",
            show_duration(slow),
            show_duration(total)
        )),
        _ => {}
    }
}
