//! Checks that a service's write region fits its backends and the
//! POPs.

use std::collections::BTreeMap;

use fleet_rules::{ids::RegionName, moves::Interchangeable};

use crate::{
    access::is_none,
    located::{Pops, ServiceRead, Services},
    read::At,
    tree::Value,
};

/// The keys of `failover` that apply only to a service with a write region.
pub(crate) const KEYS: [&str; 2] = ["primary", "role_check"];

/// Checks each service's write region. Removes the primary and the role check from a service that
/// has no write region, so that `defaults` can set them for all others.
pub(crate) fn settle(services: &mut Services<'_>, pops: &Pops<'_>, defaults: Option<&Value>) {
    for service in services.values_mut() {
        let is_interchangeable = service.settings.interchangeable == Interchangeable::Always;
        if is_interchangeable {
            reject_own_keys(service);
            service.settings.primary = None;
            service.settings.role_check = None;
        }
        // A team's file has no POPs, and may inherit its role check from another file.
        if !pops.is_empty() {
            reject_unused_endpoints(service);
        }
        check_backend(service);
        if service.backends.len() < 2 {
            service.settings.primary = None;
            service.settings.role_check = None;
        } else if let Some(primary) = &service.settings.primary {
            check_pops(service, primary, pops);
        } else if !is_interchangeable && service.settings.role_check.is_none() {
            let inherited = defaults.and_then(|all| all.get("failover")?.get("primary"));
            let written = own(service, "primary").map(|at| at.value).or(inherited);
            if !written.is_some_and(is_none) {
                warn_of_several(service, pops);
            }
        }
    }
}

/// Returns the value that the service itself gives to `key` in its `failover` section.
fn own<'a>(service: &ServiceRead<'a>, key: &str) -> Option<At<'a>> {
    let at = service.at.find("failover")?.find(key)?;
    (!at.value.is_null()).then_some(at)
}

fn reject_own_keys(service: &ServiceRead<'_>) {
    let keys = KEYS.iter().filter_map(|key| own(service, key));
    for at in keys.filter(|at| !is_none(at.value)) {
        at.error(
            "the service has interchangeable: true, so every region gets its writes: remove this \
             key, or set interchangeable to false or for_repeatable",
        );
    }
}

fn reject_unused_endpoints(service: &ServiceRead<'_>) {
    if service.settings.role_check.is_some() {
        return;
    }
    let backends = service.backends.values();
    let lists = backends.filter_map(|(at, _)| at.find("role_check_endpoints"));
    for at in lists.filter(|at| !at.value.is_null()) {
        at.error("the service has no role check: add failover.role_check, or remove this key");
    }
}

/// Checks that the service has a backend in its primary.
fn check_backend(service: &ServiceRead<'_>) {
    let backends = &service.backends;
    let primary = service.settings.primary.as_ref();
    let Some(primary) = primary.filter(|name| !backends.contains_key(*name)) else {
        return;
    };
    let regions = Vec::from_iter(backends.keys().map(RegionName::as_str)).join(", ");
    match own(service, "primary") {
        Some(at) if !backends.is_empty() => at.error(format_args!(
            "the service has no backend in {primary}: name one of {regions}"
        )),
        None if backends.len() > 1 => service.at.error(format_args!(
            "inherits failover.primary: {primary} from defaults, but has no backend there: set \
             failover.primary to one of {regions}"
        )),
        _ => {}
    }
}

/// Checks that every POP that serves the service can reach its primary.
fn check_pops(service: &ServiceRead<'_>, primary: &RegionName, pops: &Pops<'_>) {
    let has_backend = |region: &RegionName| service.backends.contains_key(region);
    let mut without = pops.iter().filter(|(_, (_, pop))| {
        pop.region_order.iter().any(has_backend) && !pop.region_order.contains(primary)
    });
    let Some((first, _)) = without.next().filter(|_| has_backend(primary)) else {
        return;
    };
    let more = match without.count() {
        0 => String::new(),
        count => format!(" and {count} more"),
    };
    let at = own(service, "primary").unwrap_or_else(|| service.at.clone());
    at.error(format_args!(
        "the primary {primary} is missing from the region_order of POP {first}{more}, so writes \
         from there could not reach it: add {primary} to that region_order"
    ));
}

/// Warns if one POP writes to a region that is another POP's standby. POPs that do not use each
/// other's first regions get no warning, because their regions may well have separate data.
fn warn_of_several(service: &ServiceRead<'_>, pops: &Pops<'_>) {
    let (mut writers, mut standbys) = (BTreeMap::new(), BTreeMap::new());
    for (name, (_, pop)) in pops {
        let order = pop.region_order.iter();
        let mut order = order.filter(|region| service.backends.contains_key(*region));
        let Some(first) = order.next() else {
            continue;
        };
        writers.entry(first).or_insert(name);
        for region in order {
            standbys.entry(region).or_insert((name, first));
        }
    }
    let mut both = writers.iter();
    let both = both.find_map(|(region, pop)| Some((region, pop, standbys.get(region)?)));
    if let Some((region, pop, (other_pop, other_region))) = both {
        service.at.warn(format_args!(
            "POP {pop} writes to {region}, but POP {other_pop} writes to {other_region}: name the \
             region that accepts writes in failover.primary, or set failover.interchangeable: true \
             if the regions share their data, or failover.primary: none if each POP must write to \
             its own first region"
        ));
    }
}
