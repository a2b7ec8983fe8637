//! Shows a service's options among its other settings, under the keys that the file has.

use std::collections::{BTreeMap, BTreeSet};

use super::{Shown, branch, leaf, list};
use crate::{
    options::{FleetOptions, ServiceOptions},
    units::show_duration,
};

pub(super) fn add(options: &ServiceOptions, service: &mut Shown) {
    // Every field by name, so that a new one cannot be forgotten here.
    let ServiceOptions {
        tuning,
        fixed_connect,
        wait_for_endpoint,
        requires,
        fleet_concurrency,
        load_report,
        drain,
    } = options;
    if let Some((limits, limit)) = section(service, "limits").zip(*fleet_concurrency) {
        limits.insert("fleet_concurrency".to_owned(), leaf(limit));
    }
    if let Some((parts, report)) = parts(service).zip(load_report.as_ref()) {
        let keys = [
            ("metric", leaf(&report.metric)),
            ("full_at", leaf(report.full_at)),
        ];
        parts.insert("load_report".to_owned(), branch(keys));
    }
    if let Some(parts) = parts(service).filter(|_| !requires.is_empty()) {
        parts.insert("requires".to_owned(), leaf(list(requires)));
    }
    let durations = [
        ("breaker", "latency_target", tuning.latency_target),
        ("timeouts", "wait_for_endpoint", *wait_for_endpoint),
        ("timeouts", "drain", *drain),
    ];
    for (name, key, value) in durations {
        if let Some((section, value)) = section(service, name).zip(value) {
            section.insert(key.to_owned(), leaf(show_duration(value)));
        }
    }
    let fixed = [
        ("breaker", "open_duration", tuning.fixed_open_duration),
        ("breaker", "half_open_max_trials", tuning.fixed_trials),
        ("breaker", "half_open_successes", tuning.fixed_successes),
        ("breaker", "min_request_volume", tuning.fixed_volume),
        ("timeouts", "connect", *fixed_connect),
    ];
    for (name, key, _) in fixed.into_iter().filter(|(.., fixed)| *fixed) {
        if let Some(shown) = section(service, name).and_then(|section| section.get_mut(key))
            && let Shown::Leaf(value) = shown
        {
            *shown = Shown::Fixed(std::mem::take(value));
        }
    }
}

/// The line for services that changed places, where that can decide a tie of their routes.
pub(super) fn changed_order(old: &FleetOptions, new: &FleetOptions) -> Option<String> {
    let [old, new] = [(old, new), (new, old)].map(|(own, other)| {
        let other = BTreeSet::from_iter(other.route_order());
        Vec::from_iter(own.route_order().iter().filter(|name| other.contains(name)))
    });
    let (was, is) = old.iter().zip(&new).find(|(was, is)| was != is)?;
    Some(format!(
        "~ services: {is} now comes before {was}, and wins where their routes tie"
    ))
}

fn section<'a>(service: &'a mut Shown, name: &str) -> Option<&'a mut BTreeMap<String, Shown>> {
    parts(parts(service)?.get_mut(name)?)
}

fn parts(shown: &mut Shown) -> Option<&mut BTreeMap<String, Shown>> {
    match shown {
        Shown::Branch(parts) => Some(parts),
        Shown::Leaf(_) | Shown::Fixed(_) => None,
    }
}
