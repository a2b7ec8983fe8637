//! Keeps the dashboard's updates small. Only changed values are sent, so statistics are rounded to
//! two digits to make them change less often.

use rampmeter_api::v1;

use crate::api::services::fleet::Overview;

/// Removes the fields that change constantly or that the dashboard's overview does not show.
pub(super) fn shorten(all: &mut Overview) {
    for replica in &mut all.fleet.replicas {
        replica.last_heard = None;
    }
    for service in &mut all.services {
        // Drop the service summary, because its countdowns would change every second. The page can
        // show the failover plan's summary instead.
        service.summary.clear();
        service.quotas.clear();
        if let Some(of) = &mut service.service {
            of.traffic = None;
        }
        if let Some(traffic) = &mut service.traffic {
            shorten_traffic(traffic);
        }
    }
    for backend in &mut all.backends {
        shorten_backend(backend);
    }
    for agent in &mut all.agents {
        agent.round_trip = None;
        // Send `last_heard` only for agents that have lost contact, and round it down to minutes so
        // that it rarely causes a dashboard update.
        let silence = agent.last_heard.take().filter(|_| agent.lost);
        agent.last_heard = silence.map(|silence| prost_types::Duration {
            seconds: silence.seconds / 60 * 60,
            nanos: 0,
        });
    }
}

fn shorten_traffic(traffic: &mut v1::ServiceTraffic) {
    let demand = traffic.demand.get_or_insert_default();
    for rate in [
        &mut demand.critical,
        &mut demand.high,
        &mut demand.normal,
        &mut demand.low,
        &mut traffic.succeeded_per_second,
        &mut traffic.failed_per_second,
        &mut traffic.refused_per_second,
        &mut traffic.shed_per_second,
        &mut traffic.shadowed_per_second,
        &mut traffic.over_quota_per_second,
    ] {
        *rate = two_digits(*rate);
    }
}

fn shorten_backend(backend: &mut v1::Backend) {
    backend.mix = None;
    // Remove the outage description at the start of `last_change`, because the dashboard shows
    // outages separately.
    if let Some((_, last)) = backend.last_change.rsplit_once(". Last change: ") {
        backend.last_change = last.to_owned();
    }
    backend.admission = backend.admission.map(share);
    backend.capacity_per_second = backend.capacity_per_second.map(two_digits);
    for pop in &mut backend.pops {
        pop.admission = pop.admission.map(share);
    }
    for lease in &mut backend.trial_leases {
        lease.expires_in = None;
    }
    // A backend can have thousands of endpoints, and its own page asks for them.
    backend.endpoints.clear();
    backend.endpoint_status.clear();
    for pop in &mut backend.pop_traffic {
        pop.requests_per_second = two_digits(pop.requests_per_second);
        pop.failure_rate = share(pop.failure_rate);
    }
    if let Some(traffic) = &mut backend.traffic {
        traffic.outcomes = None;
        traffic.in_flight = 0;
        traffic.failure_rate = traffic.failure_rate.map(share);
        for rate in [
            &mut traffic.requests_per_second,
            &mut traffic.demand_per_second,
            &mut traffic.rejected_per_second,
            &mut traffic.retries_per_second,
            &mut traffic.client_gone_per_second,
        ] {
            *rate = two_digits(*rate);
        }
    }
}

/// Rounds a share (0 to 1) to two digits. A share below 1 is never rounded up to 1, because that
/// would hide that some requests are being restricted.
fn share(share: f64) -> f64 {
    if share < 1.0 {
        two_digits(share).min(0.999)
    } else {
        share
    }
}

pub(super) fn two_digits(value: f64) -> f64 {
    if value == 0.0 {
        return value;
    }
    let digits = 1 - value.abs().log10().floor() as i32;
    // Scale by a whole power of ten, so that the result prints with the fewest digits.
    match digits {
        0.. => (value * 10f64.powi(digits)).round() / 10f64.powi(digits),
        _ => (value / 10f64.powi(-digits)).round() * 10f64.powi(-digits),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn figures_have_two_digits_and_only_all_is_all() {
        for (value, short) in [
            (0.0, 0.0),
            (0.012_34, 0.012),
            (1.0, 1.0),
            (9.96, 10.0),
            (1234.5, 1200.0),
        ] {
            assert_eq!(two_digits(value), short);
        }
        assert_eq!((share(0.9999), share(1.0), share(0.0)), (0.999, 1.0, 0.0));
    }
}
