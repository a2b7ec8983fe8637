//! Takes a change through the queue within the time that its client allows. A change that cannot be
//! stored in that time is not stored at all, and its client is told to call again.

use std::{sync::Arc, time::Duration};

use tokio::time::Instant;

use super::{
    ApplyError, Change, ChangeError,
    change::{Changed, digest_of_parts},
};
use crate::decisions::{
    DecisionContext,
    rollouts::queue::{Applicant, Wait},
};

/// The longest time for which a call waits for its turn, if its client can show a status meanwhile.
const STATUS_WITHIN: Duration = Duration::from_secs(3);

/// How long a call is held if the queue is full, because older clients call again at once.
const FULL_FOR: Duration = Duration::from_secs(1);

/// How the client of a change waits.
#[derive(Debug, Clone, Default)]
pub(crate) struct Patience {
    /// The time within which the client needs a response.
    pub(crate) timeout: Option<Duration>,
    /// The number that identifies the change if the client repeats its call every second, or 0.
    pub(crate) queue_key: u64,
    /// Whether the client gives up if the change has to wait for a rollout.
    pub(crate) no_wait: bool,
}

impl Change {
    /// Applies the configuration change when its turn comes.
    pub(crate) async fn make(self, ctx: &DecisionContext) -> Result<Changed, ChangeError> {
        let polls = self.patience.queue_key != 0;
        // Leave most of the client's time for processing the change.
        let turn_by = self.patience.timeout.map(|timeout| {
            let longest = if polls { STATUS_WITHIN } else { timeout };
            Instant::now() + longest.min(timeout / 3)
        });
        let queue = &ctx.rollouts.queues[usize::from(self.is_dry_run)];
        let ticket = match queue.enter(ctx, self.applicant()) {
            Ok(ticket) => ticket,
            Err(wait) => {
                tokio::time::sleep(FULL_FOR).await;
                return Err(wait.into());
            }
        };
        let change = Arc::new(self);
        let wait = loop {
            if let Err(wait) = ticket.turn(turn_by).await {
                break wait;
            }
            match ticket.in_time(change.process(ctx, &ticket)).await {
                Some(Err(ChangeError::Queued(Wait::Turn, _)))
                    if turn_by.is_none_or(|time| Instant::now() < time) => {}
                Some(Err(ChangeError::Queued(wait, _))) => break wait,
                Some(Err(error @ ChangeError::Apply(ApplyError::Store(_))))
                    if ticket.has_waited =>
                {
                    ticket.keep();
                    return Err(error);
                }
                Some(done) => return done,
                None if ticket.note_overrun() => break Wait::Turn,
                None => return Err(ChangeError::TooSlow),
            }
        };
        let position = ticket.position();
        let gives_up = change.patience.no_wait && wait.rollout().is_some();
        if !gives_up {
            ticket.keep();
        }
        Err(match wait.rollout() {
            Some(id) if gives_up || !polls => ChangeError::Busy(id.to_owned()),
            _ => ChangeError::Queued(wait, position),
        })
    }

    fn applicant(&self) -> Applicant {
        // The key names the client, so that nobody else can take or end its position.
        let key = (
            (&self.caller.actor, &self.only, self.patience.queue_key),
            (self.staged, self.expected, digest_of_parts(&self.files)),
        );
        let timeout = self.patience.timeout;
        Applicant {
            key: format!("{key:?}"),
            teams: self.only.clone(),
            is_urgent: self.staged == Some(false),
            polls: self.patience.queue_key != 0,
            store_by: timeout.map(|timeout| Instant::now() + timeout * 4 / 5),
        }
    }
}
