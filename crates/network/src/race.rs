//! Races connection attempts to the addresses of a host name, as in Happy Eyeballs (RFC 8305).

use std::time::Duration;

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::sleep;

/// How long to wait for a connection attempt before also trying the host's next address (Happy
/// Eyeballs, RFC 8305 §5).
pub const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// Runs connection attempts concurrently, and returns the first success. Each attempt starts
/// `delay` after the previous attempt, or sooner if a running attempt fails. Earlier attempts keep
/// running.
///
/// # Errors
/// Returns the last error if all attempts fail, or `None` if there are no attempts.
pub async fn race<T, E>(
    attempts: Vec<impl Future<Output = Result<T, E>>>,
    delay: Duration,
) -> Result<T, Option<E>> {
    let mut waiting = attempts.into_iter();
    let mut running = FuturesUnordered::new();
    let mut failure = None;
    loop {
        running.extend(waiting.next());
        tokio::select! {
            biased;
            ended = running.next() => match ended {
                Some(Ok(winner)) => return Ok(winner),
                Some(Err(error)) => failure = Some(error),
                None => return Err(failure),
            },
            () = sleep(delay), if waiting.len() > 0 => {}
        }
    }
}

/// Orders addresses so that IPv4 and IPv6 alternate (RFC 8305 §4). The first address stays first.
pub fn alternate_families<T>(addresses: Vec<T>, is_ipv6: impl Fn(&T) -> bool) -> Vec<T> {
    let first = addresses.first().is_some_and(&is_ipv6);
    let (same, other): (Vec<_>, Vec<_>) = addresses
        .into_iter()
        .partition(|address| is_ipv6(address) == first);
    let mut other = other.into_iter();
    let mut ordered = Vec::new();
    for address in same {
        ordered.push(address);
        ordered.extend(other.next());
    }
    ordered.extend(other);
    ordered
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    /// Races attempts given as (duration in milliseconds, whether it succeeds). Returns the result
    /// and the elapsed milliseconds.
    async fn run(attempts: &[(u64, bool)]) -> (Result<usize, Option<usize>>, u128) {
        let start = Instant::now();
        let attempts =
            attempts
                .iter()
                .copied()
                .enumerate()
                .map(async |(nth, (takes, succeeds))| {
                    sleep(Duration::from_millis(takes)).await;
                    if succeeds { Ok(nth) } else { Err(nth) }
                });
        (
            race(attempts.collect(), ATTEMPT_DELAY).await,
            start.elapsed().as_millis(),
        )
    }

    #[tokio::test(start_paused = true)]
    async fn a_far_address_goes_on_while_the_next_ones_start() {
        assert_eq!(run(&[(600, true); 8]).await, (Ok(0), 600));
    }

    #[tokio::test(start_paused = true)]
    async fn a_silent_address_costs_the_delay_and_a_refusing_one_does_not() {
        assert_eq!(run(&[(60_000, false), (10, true)]).await, (Ok(1), 260));
        assert_eq!(run(&[(1, false), (10, true)]).await, (Ok(1), 11));
    }

    #[tokio::test(start_paused = true)]
    async fn a_race_fails_when_its_last_attempt_has_failed() {
        assert_eq!(run(&[(900, false), (1, false)]).await, (Err(Some(0)), 900));
        assert_eq!(run(&[]).await, (Err(None), 0));
    }

    #[test]
    fn address_families_take_turns() {
        let ordered = alternate_families(vec![61, 62, 41, 42, 43], |address| *address > 60);
        assert_eq!(ordered, [61, 41, 62, 42, 43]);
    }
}
