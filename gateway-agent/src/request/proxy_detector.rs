//! Detects a proxy in front of the agent that is missing from `trusted_proxies`. The agent ignores
//! such a proxy's `X-Forwarded-For`, so all clients silently count as one.
//!
//! The detector examines a small sample of requests every few seconds. All other requests only read
//! one flag.

use std::{
    cmp::Reverse,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering::Relaxed},
    },
    time::Duration,
};

use agent_core::fleet::drive::{Shared, stopped};
use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    time::sleep,
};

use super::{client_request::Client, headers::FORWARDED_FOR};

/// The number of requests in a sample.
const SAMPLE: usize = 40;

/// The pause between two samples.
const PAUSE: Duration = Duration::from_secs(10);

/// The largest number of addresses that still looks like a group of proxies.
const FEW: usize = 10;

/// The warning appears if a few untrusted proxies sent `WARN_FROM` requests of a sample, and
/// disappears if they sent fewer than `CLEAR_BELOW`. The gap keeps the warning from flapping.
const WARN_FROM: usize = SAMPLE * 9 / 10;
const CLEAR_BELOW: usize = SAMPLE / 2;

/// For each sampled request, the sender's address if the agent ignored its `X-Forwarded-For`.
type Sample = Vec<Option<HeaderValue>>;

#[derive(Debug, Default)]
pub(crate) struct ProxyDetector {
    is_paused: AtomicBool,
    sample: Mutex<Sample>,
    complete: Notify,
}

impl ProxyDetector {
    /// Adds a request to the sample, unless the sample is complete or another core is adding one.
    #[inline]
    pub(super) fn sample(&self, client: &Client, headers: &HeaderMap) {
        if !self.is_paused.load(Relaxed)
            && let Some(mut sample) = self.sample.try_lock()
            && sample.len() < SAMPLE
        {
            let is_ignored = !client.trusted && headers.contains_key(FORWARDED_FOR);
            sample.push(is_ignored.then(|| client.address.clone()));
            if sample.len() == SAMPLE {
                self.is_paused.store(true, Relaxed);
                self.complete.notify_one();
            }
        }
    }

    /// Evaluates each sample, and updates the warning that the agent reports, until `stop` is set.
    pub(crate) async fn run(self: Arc<Self>, control: Shared, mut stop: watch::Receiver<bool>) {
        tokio::select! {
            () = self.evaluate_samples(&control) => {}
            () = stopped(&mut stop) => {}
        }
    }

    async fn evaluate_samples(&self, control: &Shared) {
        let mut current = None;
        loop {
            self.complete.notified().await;
            let next = warning(&self.sample.lock(), current.clone());
            if next != current {
                if let Some(text) = &next {
                    tracing::warn!("{text}");
                }
                control.lock().set_host_warning(next.clone());
                current = next;
            }
            sleep(PAUSE).await;
            self.sample.lock().clear();
            self.is_paused.store(false, Relaxed);
        }
    }
}

/// Returns the warning that applies after a complete sample, given the `current` warning.
fn warning(sample: &Sample, current: Option<String>) -> Option<String> {
    let mut addresses = Vec::from_iter(sample.iter().flatten());
    addresses.sort_unstable();
    let mut senders = Vec::from_iter(addresses.chunk_by(|a, b| a == b));
    senders.sort_by_key(|requests| Reverse(requests.len()));
    let forwarded: usize = senders.iter().take(FEW).map(|all| all.len()).sum();
    if current.is_some() || forwarded < WARN_FROM {
        return current.filter(|_| forwarded >= CLEAR_BELOW);
    }
    let busiest = senders.first()?.first()?.to_str().ok()?;
    Some(format!(
        "nearly all requests come from a few addresses that send X-Forwarded-For, such as \
         {busiest}, so the clients' own addresses and schemes are lost; if these addresses are \
         your proxies, add them to behind_gateway or trusted_proxies in the host file"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a sample in which `senders` untrusted addresses forward `forwarded` requests.
    fn sample(forwarded: usize, senders: usize) -> Sample {
        let address = |n| format!("10.0.0.{}", n % senders).parse().unwrap();
        (0..SAMPLE)
            .map(|n| (n < forwarded).then(|| address(n)))
            .collect()
    }

    #[test]
    fn only_a_few_addresses_that_forward_nearly_all_requests_cause_a_warning() {
        assert!(warning(&sample(37, 3), None).unwrap().contains("10.0.0.0"));
        assert_eq!(warning(&sample(30, 1), None), None);
        assert_eq!(warning(&sample(40, 40), None), None);
    }

    #[test]
    fn the_warning_stays_until_most_requests_are_direct_or_trusted() {
        let current = warning(&sample(40, 1), None);
        assert_eq!(warning(&sample(30, 2), current.clone()), current);
        assert_eq!(warning(&sample(5, 1), current), None);
    }
}
