//! Tells a busy endpoint from a dead one when its health checks time out.
//!
//! A health check waits in the same queue as the requests at an endpoint. Removing a busy endpoint
//! would add its load to the others, so a timeout counts as a pass while requests succeed there.

use std::sync::Arc;

use agent_core::{
    addresses::{Addresses, TargetAddress},
    clock,
};

use super::{addresses::Probed, ask::TIMED_OUT};

/// The addresses of one endpoint whose latest health check timed out.
#[derive(Default)]
pub(super) struct TimedOut(Vec<Arc<TargetAddress>>);

impl TimedOut {
    /// Starts a round of checks. Requests that were served before a series of timeouts began are
    /// disregarded, so that they do not delay the removal of an address that has just died.
    pub(super) fn begin_round(&self, targets: &[Arc<TargetAddress>]) {
        for target in targets {
            if !self.0.iter().any(|known| Arc::ptr_eq(known, target)) {
                target.take_served();
            }
        }
    }

    /// Turns the timeouts of addresses that are serving into passes. An address that is out of load
    /// balancing needs a real pass to return.
    pub(super) fn excuse_serving(&mut self, round: &mut [Probed], addresses: &Addresses) {
        self.0.clear();
        for (target, result) in round {
            if !result.as_ref().is_err_and(|why| why.starts_with(TIMED_OUT)) {
                continue;
            }
            self.0.push(target.clone());
            if target.take_served()
                && addresses.is_healthy(target)
                && addresses.ejected_for(target, clock::instant()).is_none()
            {
                *result = Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use fleet_config::{Ejection, Endpoint, Scheme};

    use super::*;

    #[test]
    fn only_a_timeout_of_an_address_that_still_serves_is_excused() {
        let addresses = Addresses::default();
        let endpoint = Endpoint {
            scheme: Scheme::Http,
            host: "127.0.0.1".to_owned(),
            port: 1,
        };
        addresses.configure(&[endpoint], Ejection::default(), false);
        let targets = addresses.targets();
        let target = &targets[0];
        let mut timed_out = TimedOut::default();
        let mut passes = |error: &str, serves_meanwhile: bool| {
            timed_out.begin_round(&targets);
            if serves_meanwhile {
                addresses.succeeded(target);
            }
            let mut round = [(target.clone(), Err(error.to_owned()))];
            timed_out.excuse_serving(&mut round, &addresses);
            round[0].1.is_ok()
        };
        addresses.succeeded(target);
        assert!(!passes(TIMED_OUT, false), "served before the first timeout");
        addresses.succeeded(target);
        assert!(passes(TIMED_OUT, false), "served between two timeouts");
        assert!(!passes(TIMED_OUT, false));
        assert!(!passes("status 503", true));
        assert!(passes(TIMED_OUT, true));
        addresses.set_failing(target, true);
        assert!(!passes(TIMED_OUT, true), "already unhealthy");
    }
}
