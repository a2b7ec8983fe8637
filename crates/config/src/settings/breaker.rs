//! A service's `breaker` section, which sets a `fleet_rules::BreakerPolicy`.

use std::time::Duration;

use fleet_rules::policy::{Alone, BreakerPolicy, Mode};

use super::{ms, secs};
use crate::{
    diff::leaf,
    keys::kind::{Kind, boolean, count, duration, one_of, plain, share},
    model::Service,
    read::{At, Fields},
    units::{show_duration, show_share},
    values::{self, is_word, number, positive_share, word},
};

/// The extra time that an agent has, beyond the service's total timeout, to report the result of a
/// breaker's trial request. The agent's permission to send that request (its lease) expires after
/// the total timeout plus this time.
const TRIAL_GRACE: Duration = Duration::from_secs(1);

/// The share of requests that get overload responses even while throttling works as intended,
/// rounded up. The throttle deliberately admits slightly more than the backend accepts, to detect
/// spare capacity.
const PROBED: f64 = 0.1;

const MODES: [(&str, Mode); 3] = [
    ("ENFORCE", Mode::Enforce),
    ("SHADOW", Mode::Shadow),
    ("DISABLED", Mode::Disabled),
];

/// Says which of the keys with a conditional default the file sets. Their effects are in the policy, so this does not
/// count when services are compared.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Written {
    failure_rate_threshold: bool,
    overload_rate_threshold: bool,
    open_duration: bool,
    max_open_duration: bool,
    ramp_duration: bool,
}

impl PartialEq for Written {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

table! {
    pub(crate) fn keys(s: Service, k) {
        mode, in p.mode => one_of(&MODES).parsed(|at, _, _| mode(at)), Confined,
            "`ENFORCE` applies the breaker's decisions, `SHADOW` only records them, and `DISABLED` makes no \
             decisions. Default: `ENFORCE`.";
        failure_rate_threshold, in p.failure_rate_threshold =>
            either(share(positive_share), alone.failure_rate_threshold, show_share), Confined,
            "The failure rate at which the breaker opens. Default: 50%, or 90% while no other region can serve the \
             traffic.";
        overload_rate_threshold, in p.overload_rate_threshold => share(positive_share), Confined,
            "The combined rate of failures and overload responses (503 and 429) at which the breaker opens. Default: \
             90%, or `failure_rate_threshold` if `overload_throttle` is false.";
        overload_throttle, in p.overload_throttle => boolean(), Confined,
            "Whether to throttle an overloaded backend that is below `overload_rate_threshold`. The fleet then \
             forwards only as much traffic as the backend can serve, and learns a concurrency limit for it. Default: \
             true.";
        min_request_volume, in p.min_request_volume => count(1..=1_000_000).fixed(p.explicit.volume), Confined,
            "The minimum number of requests that must be observed before the breaker can open. Default: 5.";
        window, in p.window => duration(secs(1)..=secs(60)), Confined,
            "How far back request outcomes count towards opening the breaker, from 1s to 1m. Default: 10s.";
        half_open_max_trials, in p.half_open_max_trials => count(1..=100).fixed(p.explicit.trials), Confined,
            "The maximum number of trial requests that the whole fleet may have in flight to a half-open backend. \
             Default: 1.";
        half_open_successes, in p.half_open_successes => count(1..=1000).fixed(p.explicit.successes), Confined,
            "The number of successful trial requests needed to close the breaker. Default: 3.";
        ramp_duration, in p.ramp_duration =>
            either(duration(ms(0)..=secs(3600)), alone.ramp_duration, show_duration), Confined,
            "How long traffic takes to ramp up to 100% after the breaker closes, from 0s to 1h. Default: 30s.";
        quorum, in p.quorum => share(positive_share), Confined,
            "The share of the POPs with traffic to a backend that must see it fail before its breaker opens for the \
             whole fleet. Default: 50%.";
        min_coverage, in p.min_coverage => share(values::share), Confined,
            "The share of the known agents that must be reporting before a breaker can open for the whole fleet. \
             Default: 50%.";
        open_duration, in p.open_duration =>
            either(duration(ms(100)..=secs(3600)), alone.open_duration, show_duration).fixed(p.explicit.open_duration), Confined,
            "How long the breaker initially stays open before it allows a trial request, from 100ms to 1h. Default: \
             30s.";
        max_open_duration, in p.max_open_duration => duration(ms(100)..=secs(24 * 3600)), Confined,
            "The upper limit of the open period, which doubles after each failed trial request. The largest allowed \
             value is 24h. Default: 5m.";
        slow_call_duration, in p.slow_call_duration => duration(ms(1)..=secs(3600)).optional(), Confined,
            "Requests that take longer than this count as slow. If unset, `slow_call_factor` decides which requests \
             are slow.";
        slow_call_factor, in p.slow_call_factor =>
            plain(slow_factor, r#""type": "number", "minimum": 0, "maximum": 1000"#), Confined,
            "Requests that take this many times their baseline latency count as slow, unless `slow_call_duration` is \
             set. Use a value from 1.5 to 1000, or 0 to disable this test. Default: 3.";
        slow_call_rate_threshold, in p.slow_call_rate_threshold => share(positive_share), Confined,
            "The share of slow requests at which a backend counts as slow, so that its reads move or its breaker \
             opens. Default: 80%.";
        latency_target, in p.latency_target => duration(ms(1)..=secs(3600)).optional(), Confined,
            "Agents reject requests that would have to wait longer than this for a response, from 1ms to 1h. Set \
             this if you prefer a quick 503 to a late 200. If unset, Rampmeter learns how long clients are willing to \
             wait.";
        failure_statuses, in s.failure_statuses => count(400..=599).list().shown_if_set(), Confined,
            "Additional HTTP statuses, from 400 to 599, that count as failures of the backend and its endpoint. List \
             only statuses that clients cannot provoke. Default: none.";
    }
    before {
        let (alone, p) = (s.breaker.when_alone, &mut s.breaker);
    }
    after(fields) {
        // The intended mode of an empty key is unknown, and SHADOW is the mode that harms nobody.
        if fields.has("mode") && !fields.is_set("mode") {
            p.mode = Mode::Shadow;
        }
        let written = &mut s.breaker_keys;
        written.failure_rate_threshold |= fields.is_set("failure_rate_threshold");
        written.overload_rate_threshold |= fields.is_set("overload_rate_threshold");
        written.open_duration |= fields.is_set("open_duration");
        written.max_open_duration |= fields.is_set("max_open_duration");
        written.ramp_duration |= fields.is_set("ramp_duration");
        p.explicit.volume |= fields.is_set("min_request_volume");
        p.explicit.trials |= fields.is_set("half_open_max_trials");
        p.explicit.successes |= fields.is_set("half_open_successes");
        p.explicit.open_duration = written.open_duration || written.max_open_duration;
        check(fields, p, *written);
    }
}

/// Displays a setting with its second default, which applies while no other region can take the backend's traffic.
fn either<'k, T: Copy + 'k>(kind: Kind<'k, T>, alone: T, show: fn(T) -> String) -> Kind<'k, T> {
    kind.shown(move |always| match (show(*always), show(alone)) {
        (always, alone) if always == alone => Some(leaf(always)),
        (always, alone) => Some(leaf(format_args!(
            "{always} ({alone} while no other region can serve)"
        ))),
    })
}

/// Fills in the settings that depend on others, once all keys of the `service` at `at` are parsed.
pub(crate) fn settle(at: &At<'_>, service: &mut Service) {
    let (policy, written, total) = (
        &mut service.breaker,
        service.breaker_keys,
        service.timeouts.total,
    );
    if let Some(slow) = policy.slow_call_duration.filter(|slow| *slow >= total) {
        at.error(format_args!(
            "breaker.slow_call_duration ({}) is not below timeouts.total ({}), so no call could be slow",
            show_duration(slow),
            show_duration(total)
        ));
    }
    // The default is high while the throttle rather than the breaker deals with overload.
    policy.overload_rate_threshold =
        match (written.overload_rate_threshold, policy.overload_throttle) {
            (true, _) => policy.overload_rate_threshold,
            (false, true) => BreakerPolicy::default().overload_rate_threshold,
            (false, false) => policy.failure_rate_threshold,
        };
    policy.trial_timeout = total + TRIAL_GRACE;
    let mut alone = Alone::default();
    if written.failure_rate_threshold {
        alone.failure_rate_threshold = policy.failure_rate_threshold;
    }
    if written.ramp_duration {
        alone.ramp_duration = policy.ramp_duration;
    }
    if written.open_duration {
        alone.open_duration = policy.open_duration;
    }
    alone.max_open_duration = alone.max_open_duration.max(alone.open_duration);
    if written.max_open_duration {
        alone.max_open_duration = policy.max_open_duration;
        alone.open_duration = alone.open_duration.min(policy.max_open_duration);
    }
    policy.when_alone = alone;
}

fn mode(at: &At<'_>) -> Option<Mode> {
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
    match word(at, text, &MODES) {
        Some(mode) => Some(mode),
        None => at.refuse("a mode", "use ENFORCE, SHADOW, DISABLED"),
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

fn check(fields: &Fields<'_>, policy: &BreakerPolicy, written: Written) {
    let at = &fields.at;
    // The throttle admits a tenth more requests than the backend accepts, and the resulting overload responses would
    // open a breaker with a lower threshold. That is only a warning unless the file asks for the throttle, because the
    // file may have been written before the throttle existed.
    let threshold = policy.overload_rate_threshold;
    if written.overload_rate_threshold && policy.overload_throttle && threshold <= PROBED {
        let message = format!(
            "overload_rate_threshold ({}) is not above the {} of overload responses that the \
             throttle causes to test the backend's capacity, so the breaker would open on them: \
             raise the threshold, or set overload_throttle: false",
            show_share(threshold),
            show_share(PROBED)
        );
        if fields.is_set("overload_throttle") {
            at.error(message);
        } else {
            at.warn(message);
        }
    }
    let sets_period = fields.is_set("open_duration") || fields.is_set("max_open_duration");
    if sets_period && policy.open_duration > policy.max_open_duration {
        at.error(format_args!(
            "open_duration ({}) is longer than max_open_duration ({}): raise max_open_duration \
             or lower open_duration",
            show_duration(policy.open_duration),
            show_duration(policy.max_open_duration)
        ));
    }
    if fields.is_set("slow_call_rate_threshold")
        && policy.slow_call_duration.is_none()
        && policy.slow_call_factor <= 0.0
    {
        at.report.warn(format!(
            "{}.slow_call_rate_threshold has no effect without slow_call_duration or slow_call_factor",
            at.path
        ));
    }
}
