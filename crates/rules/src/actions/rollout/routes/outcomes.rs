//! Counts requests by what their client got.

use std::time::Duration;

use super::case::Loss;
use crate::{
    diagnosis::comparison::Share,
    rollout::{CLIENT_GROUPS, Effect, evidence::MIN_REQUESTS},
};

/// This is added to the number of a group of clients where the agent itself responded to a client that
/// it used to serve.
pub(super) const ESTABLISHED_CLIENT: u8 = CLIENT_GROUPS as u8;

/// The number of values that can stand for the clients of a count.
const CLIENT_NUMBERS: usize = 2 * CLIENT_GROUPS;

/// What a client got.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The request was served.
    Served,
    /// The request was served, but began before the stage and says nothing about the new file.
    ServedEarlier,
    /// A backend sent a redirect.
    Redirected,
    /// The client got a 4xx response, or its WebSocket handshake was not accepted.
    ClientError,
    /// The client got a 5xx response, a broken one, or none.
    Failed,
    /// The agent rejected the request because of a breaker, a concurrency limit or a lack of capacity.
    Rejected,
    /// The agent responded itself because of a setting in the fleet file.
    Own(Effect),
}

impl Outcome {
    /// The outcomes other than [`Self::Own`]. Reports number them in this order, followed by
    /// [`Effect::ALL`].
    const PLAIN: [Self; 6] = [
        Self::Served,
        Self::ServedEarlier,
        Self::Redirected,
        Self::ClientError,
        Self::Failed,
        Self::Rejected,
    ];

    fn all() -> impl Iterator<Item = Self> {
        Self::PLAIN.into_iter().chain(Effect::ALL.map(Self::Own))
    }

    /// Returns whether the client got a redirect or a fixed response instead of the backend's content.
    pub(super) fn is_diversion(self) -> bool {
        matches!(
            self,
            Self::Redirected | Self::Own(Effect::Redirect | Effect::Respond)
        )
    }

    pub(in crate::actions::rollout) fn is_error(self) -> bool {
        !matches!(self, Self::Served | Self::ServedEarlier) && !self.is_diversion()
    }
}

/// The outcomes of some requests.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Outcomes {
    /// The number of requests with each outcome from each group of clients. Where the clients do not
    /// matter, all requests count for group 0, which keeps reports small.
    counts: Vec<(Outcome, u8, u32)>,
    /// One bit for each group of clients that has had a response other than an error.
    pub served_clients: u16,
    /// The longest time that a served request waited for its response headers, in milliseconds.
    pub slowest_ms: u32,
}

impl Outcomes {
    /// Adds `count` requests from one group of clients.
    pub(super) fn add(&mut self, outcome: Outcome, clients: u8, count: u32) {
        let mut known = self.counts.iter_mut();
        match known.find(|known| (known.0, known.1) == (outcome, clients)) {
            Some(known) => known.2 = known.2.saturating_add(count),
            None => self.counts.push((outcome, clients, count)),
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for &(outcome, clients, count) in &other.counts {
            self.add(outcome, clients, count);
        }
        self.served_clients |= other.served_clients;
        self.slowest_ms = self.slowest_ms.max(other.slowest_ms);
    }

    /// Returns each count with a number that stands for its outcome and its group of clients.
    pub fn numbered(&self) -> impl Iterator<Item = (u32, u32)> {
        self.counts.iter().filter_map(|&(outcome, clients, count)| {
            let at = Outcome::all().position(|one| one == outcome)?;
            Some(((at * CLIENT_NUMBERS) as u32 + u32::from(clients), count))
        })
    }

    /// Adds a count from [`Self::numbered`], unless its number is unknown.
    pub fn add_numbered(&mut self, number: u32, count: u32) {
        let number = number as usize;
        if let Some(outcome) = Outcome::all().nth(number / CLIENT_NUMBERS) {
            self.add(outcome, (number % CLIENT_NUMBERS) as u8, count);
        }
    }

    pub(super) fn slowest(&self) -> Duration {
        Duration::from_millis(self.slowest_ms.into())
    }

    pub(super) fn count(&self, is_meant: impl Fn(Outcome) -> bool) -> f64 {
        let meant = self
            .counts
            .iter()
            .filter(|(outcome, ..)| is_meant(*outcome));
        meant.fold(0.0, |sum, (.., count)| sum + f64::from(*count))
    }

    pub(super) fn requests(&self) -> f64 {
        self.count(|_| true)
    }

    pub(super) fn share(&self, is_bad: impl Fn(Outcome) -> bool) -> Share {
        Share {
            bad: self.count(is_bad),
            all: self.requests(),
        }
    }

    /// Counts the requests whose outcome `is_meant` as served.
    pub(super) fn excuse(&mut self, is_meant: impl Fn(Outcome) -> bool) {
        let count = self.count(&is_meant) as u32;
        if count > 0 {
            self.counts.retain(|(outcome, ..)| !is_meant(*outcome));
            self.add(Outcome::Served, 0, count);
        }
    }

    /// Returns the share of bad requests without the group of clients that has the most, so that one
    /// client cannot cause a rollback. The exceptions are a client that was the only one in `old`, and
    /// an established client that a setting locks out.
    pub(super) fn share_without_worst_client(&self, loss: Loss, old: &Self) -> Share {
        let is_bad = |outcome| loss.includes(outcome);
        let mut by_clients = [0.0; CLIENT_NUMBERS];
        for &(outcome, clients, count) in &self.counts {
            by_clients[usize::from(clients)] += f64::from(is_bad(outcome)) * f64::from(count);
        }
        let is_known = old.count(|outcome| !outcome.is_error()) >= MIN_REQUESTS;
        let left_out = |clients: usize| {
            let established = by_clients[clients + usize::from(ESTABLISHED_CLIENT)];
            let is_locked_out = matches!(loss, Loss::Own(_)) && established >= MIN_REQUESTS;
            by_clients[clients] + f64::from(!is_locked_out) * established
        };
        let worst = (0..CLIENT_GROUPS)
            .filter(|clients| !is_known || old.served_clients != 1 << clients)
            .fold(0.0, |worst, clients| left_out(clients).max(worst));
        let share = self.share(is_bad);
        Share {
            bad: share.bad - worst,
            all: share.all - worst,
        }
    }
}
