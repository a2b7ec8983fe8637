//! Shows a service's options among its other settings, under the keys that the file has.

use std::collections::BTreeMap;

use super::{Shown, leaf};
use crate::{options::ServiceOptions, units::show_duration};

pub(super) fn add(options: &ServiceOptions, service: &mut Shown) {
    // Every field by name, so that a new one cannot be forgotten here.
    let ServiceOptions {
        tuning,
        fixed_connect,
        wait_for_endpoint,
    } = options;
    let durations = [
        ("breaker", "latency_target", tuning.latency_target),
        ("timeouts", "wait_for_endpoint", *wait_for_endpoint),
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

fn section<'a>(service: &'a mut Shown, name: &str) -> Option<&'a mut BTreeMap<String, Shown>> {
    parts(parts(service)?.get_mut(name)?)
}

fn parts(shown: &mut Shown) -> Option<&mut BTreeMap<String, Shown>> {
    match shown {
        Shown::Branch(parts) => Some(parts),
        Shown::Leaf(_) | Shown::Fixed(_) => None,
    }
}
