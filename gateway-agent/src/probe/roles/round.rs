//! Runs one round of a role check in one region.

use std::{pin::pin, time::Duration};

use futures_util::{StreamExt, stream::FuturesUnordered};
use tokio::time::{Instant, timeout, timeout_at};

use super::claim::{Outcome, Round};
use crate::probe::ask::Role;

/// How long a round waits for the holder before it also asks the other servers.
const HEAD_START: Duration = Duration::from_millis(250);

/// How much longer than the holder the other servers may take to respond, once the holder has denied
/// the role. The wait keeps a region's claim if the role has only passed to another of its servers.
const GRACE: Duration = Duration::from_millis(100);

/// Asks the round's servers until one passes. `ask` fails if a server does not respond.
pub(super) async fn run<S: Clone>(
    round: &Round<S>,
    ask: impl AsyncFn(&S) -> Result<Role, String>,
) -> Outcome<S> {
    let outcome_of = async |server: &S| match ask(server).await {
        Ok(Role::Claimed) => Outcome::Passed(server.clone()),
        Ok(Role::Denied(why)) => Outcome::Denied(why),
        Err(why) => Outcome::NoResponse(why),
    };
    let others = async {
        let mut all = FuturesUnordered::from_iter(round.others.iter().map(&outcome_of));
        let mut best = Outcome::NoResponse("the region has no endpoints".to_owned());
        while let Some(outcome) = all.next().await {
            match (&outcome, &best) {
                (Outcome::Passed(_), _) => return outcome,
                (_, Outcome::NoResponse(_)) => best = outcome,
                _ => {}
            }
        }
        best
    };
    let Some(holder) = &round.holder else {
        return others.await;
    };
    let started = Instant::now();
    let (mut own, mut others) = (pin!(outcome_of(holder)), pin!(others));
    let own = match timeout(HEAD_START, &mut own).await {
        Ok(own) => own,
        Err(_) => tokio::select! {
            biased;
            own = &mut own => own,
            other = &mut others => match other {
                Outcome::Passed(_) => return other,
                _ => return own.await,
            },
        },
    };
    let other = match own {
        Outcome::Passed(_) => return own,
        Outcome::Denied(_) => {
            let end = Instant::now() + started.elapsed() + GRACE;
            timeout_at(end, others).await.ok()
        }
        Outcome::NoResponse(_) => Some(others.await),
    };
    other
        .filter(|other| matches!(other, Outcome::Passed(_)))
        .unwrap_or(own)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use tokio::time::sleep;

    use super::*;

    /// Runs a round among servers that pass (`p`), deny (`d`), refuse (`r`) or hang (`h`). Returns
    /// its outcome, the milliseconds that it took, and the number of servers that it asked.
    async fn of(holder: Option<char>, others: &str) -> (char, u128, u32) {
        let round = Round {
            number: 1,
            holder,
            others: others.chars().collect(),
        };
        let (started, asked) = (Instant::now(), Cell::new(0));
        let outcome = run(&round, async |server| {
            asked.set(asked.get() + 1);
            sleep(Duration::from_millis(if *server == 'h' {
                1000
            } else {
                10
            }))
            .await;
            match server {
                'p' => Ok(Role::Claimed),
                'd' => Ok(Role::Denied(String::new())),
                _ => Err(String::new()),
            }
        });
        let outcome = match outcome.await {
            Outcome::Passed(server) => server,
            Outcome::Denied(_) => 'd',
            Outcome::NoResponse(_) => '-',
        };
        (outcome, started.elapsed().as_millis(), asked.get())
    }

    #[tokio::test(start_paused = true)]
    async fn a_hung_server_delays_neither_a_pass_nor_the_holders_denial() {
        assert_eq!(of(Some('p'), "hd").await, ('p', 10, 1));
        assert_eq!(of(None, "hdp").await, ('p', 10, 3));
        assert_eq!(of(Some('h'), "hp").await, ('p', 260, 3));
        assert_eq!(of(Some('d'), "hp").await, ('p', 20, 3));
        assert_eq!(of(Some('r'), "hp").await, ('p', 20, 3));
        assert_eq!(of(Some('d'), "h").await, ('d', 120, 2));
    }

    #[tokio::test(start_paused = true)]
    async fn a_replica_does_not_speak_for_a_silent_holder() {
        assert_eq!(of(Some('h'), "d").await, ('-', 1000, 2));
        assert_eq!(of(Some('r'), "d").await, ('-', 20, 2));
        assert_eq!(of(None, "rdr").await, ('d', 10, 3));
        assert_eq!(of(None, "").await, ('-', 0, 0));
    }
}
