//! The time-out for a response's header. Time spent waiting for the client does not count.

use std::{
    ops::ControlFlow,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use fleet_client::admit::latency::overdue::NOTICED;
use fleet_config::Timeouts;
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::backend::{exchange::SendingPermit, lookout::Lookout, upload::Progress};

/// A timer that fires this late means that the process was suspended or its core busy.
const LATE: Duration = Duration::from_millis(250);

/// Extra time then, to read answers that have arrived meanwhile.
const GRACE: Duration = Duration::from_secs(1);

/// The time that is left for a header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limit {
    pub(crate) time: Duration,
    /// It is the time-out of one attempt.
    pub(crate) per_try: bool,
}

/// The time left for a header after `spent` on the connection. `total` bounds all attempts
/// together, since a trial's lease relies on it.
pub(crate) fn header_limit(timeouts: &Timeouts, spent: Duration) -> Limit {
    let left = timeouts.total.saturating_sub(spent);
    let limit = timeouts.response_headers.min(left);
    match timeouts.per_try.map(|limit| limit.saturating_sub(spent)) {
        Some(of_try) if of_try < limit => Limit {
            time: of_try,
            per_try: true,
        },
        Some(_) | None => Limit {
            time: limit,
            per_try: false,
        },
    }
}

/// A timer that a connection keeps between requests. Letting it run on is cheaper than setting
/// and cancelling one for each request, as the next request mostly needs a later time.
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    /// When the current wait is due to be checked.
    due: Option<Instant>,
    /// It fired late during this wait.
    late: bool,
}

impl Alarm {
    /// Whether the process was suspended during the wait, so that the latency is not known.
    pub(crate) fn overslept(&self, now: Instant) -> bool {
        self.late || self.due.is_some_and(|due| now >= due + LATE)
    }

    /// Ready at `at`, or soon after.
    fn poll(&mut self, cx: &mut Context<'_>, at: Instant) -> Poll<()> {
        let sleep = self.sleep.get_or_insert_with(|| Box::pin(sleep_until(at)));
        if at < sleep.deadline() {
            sleep.as_mut().reset(at);
        }
        loop {
            ready!(sleep.as_mut().poll(cx));
            if at <= sleep.deadline() {
                return Poll::Ready(());
            }
            sleep.as_mut().reset(at);
        }
    }
}

/// The wait for a response's header.
#[derive(Debug)]
pub(crate) struct Wait<'a> {
    /// While the backend owes it.
    pub(crate) limit: Duration,
    /// When the request was sent.
    pub(crate) since: Instant,
    /// Progress of the upload.
    pub(crate) progress: Rc<Progress>,
    pub(crate) alarm: Alarm,
    /// Notified when the header is overdue.
    pub(crate) sending: Option<&'a SendingPermit>,
    /// Called now and then; it may end the wait.
    pub(crate) lookout: Option<Lookout<'a>>,
}

pin_project! {
    /// Resolves to the response, or to `None` after the time-out or if the lookout ends it.
    pub(crate) struct HeaderWithin<'a, F> {
        #[pin]
        sent: F,
        wait: Wait<'a>,
        until: Instant,
        // The wait after which `sending` is to be notified.
        overdue: Option<Duration>,
        // The extra time after a late timer was used.
        forgiven: bool,
    }
}

impl<'a> Wait<'a> {
    /// Waits for the header. Returns the timer for reuse.
    pub(crate) fn header<F: Future>(self, sent: F) -> HeaderWithin<'a, F> {
        let first = self.lookout.as_ref().map_or(NOTICED, Lookout::first);
        let until = self.since + self.limit.min(first);
        HeaderWithin {
            sent,
            wait: self,
            until,
            overdue: Some(NOTICED),
            forgiven: false,
        }
    }

    /// `Ok`: the wait is over; `Err`: when to check again.
    fn is_over(&mut self, now: Instant, overdue: &mut Option<Duration>) -> Result<(), Instant> {
        let owed_since = self.progress.owed_since(self.since).unwrap_or(now);
        let owed = now.saturating_duration_since(owed_since);
        if owed >= self.limit {
            return Ok(());
        }
        if let Some(sending) = self.sending.filter(|_| !self.progress.ended()) {
            sending.give_back_place();
        }
        if overdue.is_some_and(|overdue| owed >= overdue) {
            *overdue = self.sending.and_then(|sending| sending.owed_for(owed));
        }
        let look = match self.lookout.as_mut().map(|lookout| lookout.look(owed)) {
            Some(ControlFlow::Break(())) => return Ok(()),
            Some(ControlFlow::Continue(look)) => look,
            None => None,
        };
        let next = look.into_iter().chain(*overdue).min();
        Err(owed_since + next.map_or(self.limit, |next| next.min(self.limit)))
    }
}

impl<'a, F> HeaderWithin<'a, F> {
    pub(crate) fn into_parts(self) -> (F, Wait<'a>) {
        (self.sent, self.wait)
    }
}

impl<F: Future> Future for HeaderWithin<'_, F> {
    type Output = (Option<F::Output>, Alarm);

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        let this = self.project();
        let answered = match this.sent.poll(cx) {
            Poll::Ready(answered) => Some(answered),
            Poll::Pending => loop {
                ready!(this.wait.alarm.poll(cx, *this.until));
                let now = Instant::now();
                // Data may have arrived that was not read yet.
                if now >= *this.until + LATE && !*this.forgiven {
                    *this.forgiven = true;
                    *this.until = now + GRACE;
                    continue;
                }
                match this.wait.is_over(now, this.overdue) {
                    Ok(()) => break None,
                    Err(until) => *this.until = until,
                }
            },
        };
        this.wait.alarm.due = Some(*this.until);
        this.wait.alarm.late = *this.forgiven;
        Poll::Ready((answered, std::mem::take(&mut this.wait.alarm)))
    }
}

#[cfg(test)]
mod tests {
    use std::{future::pending, pin::pin};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(10);

    fn waiting(ended: bool) -> Wait<'static> {
        Wait {
            limit: LIMIT,
            since: Instant::now(),
            progress: Rc::new(Progress::new(ended)),
            alarm: Alarm::default(),
            sending: None,
            lookout: None,
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_alarm_that_is_used_again_rings_for_the_last_who_set_it() {
        let started = Instant::now();
        let (_, alarm) = waiting(true).header(std::future::ready(())).await;
        let (_, mut alarm) = Wait {
            alarm,
            ..waiting(true)
        }
        .header(pending::<()>())
        .await;
        assert_eq!(started.elapsed(), LIMIT);
        // Sooner than it is set for, later, and once it has rung.
        for limit in [LIMIT / 2, 2 * LIMIT, LIMIT] {
            let started = Instant::now();
            let wait = Wait {
                alarm,
                limit,
                ..waiting(true)
            };
            let answered;
            (answered, alarm) = wait.header(pending::<()>()).await;
            assert_eq!((answered, started.elapsed()), (None, limit));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_backend_that_owes_a_header_has_the_limit() {
        let started = Instant::now();
        assert_eq!(waiting(true).header(pending::<()>()).await.0, None);
        assert_eq!(started.elapsed().as_secs(), LIMIT.as_secs());
    }

    #[tokio::test(start_paused = true)]
    async fn the_limit_runs_from_the_client_s_last_byte() {
        let started = Instant::now();
        let wait = waiting(false);
        let progress = wait.progress.clone();
        let client = async {
            progress.wait_for_client();
            tokio::time::sleep(3 * LIMIT).await;
            progress.moved();
            pending::<()>().await;
        };
        assert_eq!(wait.header(pin!(client)).await.0, None);
        assert_eq!(started.elapsed().as_secs(), 4 * LIMIT.as_secs());
    }

    #[test]
    fn connecting_and_the_header_together_take_no_longer_than_the_total() {
        let timeouts = Timeouts {
            connect: Duration::from_secs(8),
            response_headers: Duration::from_secs(9),
            per_try: None,
            total: Duration::from_secs(10),
            ..Timeouts::default()
        };
        for (spent, left) in [(0, 9), (1, 9), (7, 3), (10, 0), (11, 0)] {
            let limit = header_limit(&timeouts, Duration::from_secs(spent));
            assert_eq!(
                (limit.time.as_secs(), limit.per_try),
                (left, false),
                "after {spent} s"
            );
        }
    }

    #[test]
    fn one_attempt_takes_no_longer_than_its_limit() {
        let timeouts = Timeouts {
            per_try: Some(Duration::from_secs(3)),
            ..Timeouts::default()
        };
        for (spent, expected) in [
            (0, (3, true)),
            (1, (2, true)),
            (4, (0, true)),
            (65, (0, false)),
        ] {
            let limit = header_limit(&timeouts, Duration::from_secs(spent));
            assert_eq!(
                (limit.time.as_secs(), limit.per_try),
                expected,
                "after {spent} s"
            );
        }
    }
}
