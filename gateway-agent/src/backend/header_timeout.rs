//! Implements the timeout for response headers. Time spent waiting for the client's request body
//! does not count, so a slow client cannot make the backend look slow.

use std::{
    ops::ControlFlow,
    pin::Pin,
    rc::Rc,
    task::{Context, Poll, ready},
    time::Duration,
};

use agent_core::admit::latency::overdue::NOTICED;
use fleet_config::Timeouts;
use pin_project_lite::pin_project;
use tokio::time::{Instant, Sleep, sleep_until};

use crate::backend::{
    exchange::SendingPermit,
    forward::{CHECK_INTERVAL, Lookout},
    upload::Progress,
};

/// The threshold for treating a timer as late. A timer that fires at least this long after its due
/// time indicates that the process was suspended or the core was busy.
pub(super) const LATE: Duration = Duration::from_millis(250);

/// How long the timeout is extended if its timer fired late, so that the agent can read a response
/// that arrived while it was not running.
pub(super) const GRACE: Duration = Duration::from_secs(1);

/// The time remaining for the response headers to arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Limit {
    pub(crate) time: Duration,
    /// Whether the limit comes from the per-attempt timeout (`per_try`).
    pub(crate) per_try: bool,
}

/// Returns the time remaining for the response headers, after the duration `spent` was used for
/// connecting.
///
/// The result never exceeds what is left of the `total` timeout, which covers all attempts
/// together. A half-open breaker's trial request relies on this, because the control plane's
/// permission to send the trial expires on the assumption that the request ends within `total`.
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

/// A timer for the response header timeout, which a connection keeps between requests. Leaving the
/// timer running is cheaper than setting and cancelling one per request, because the next request
/// usually needs a later deadline.
#[derive(Debug, Default)]
pub(crate) struct Alarm {
    sleep: Option<Pin<Box<Sleep>>>,
    /// The time at which the timer should next fire while waiting for response headers. It is
    /// compared with the actual time to detect that the process was suspended.
    due: Option<Instant>,
    /// Whether the timer fired late while waiting for the current response's headers, which
    /// indicates that the process was suspended or the core was busy.
    late: bool,
}

impl Alarm {
    /// Returns whether the process seems to have been suspended while waiting for the response
    /// headers, judging by how late the timer is. The measured latency is meaningless in that case.
    pub(crate) fn overslept(&self, now: Instant) -> bool {
        self.late || self.due.is_some_and(|due| now >= due + LATE)
    }

    /// Polls the timer, which becomes ready at `at` or shortly after.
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

/// The parameters of a wait for response headers.
#[derive(Debug)]
pub(crate) struct Wait<'a> {
    /// The timeout for the response headers. It counts only time spent waiting for the backend, not
    /// time spent waiting for the client's request body.
    pub(crate) limit: Duration,
    /// The time at which the request was sent.
    pub(crate) since: Instant,
    /// The progress of the request body's upload.
    pub(crate) progress: Rc<Progress>,
    pub(crate) alarm: Alarm,
    /// The permit that admitted the request to the backend. The permit is told how long the request
    /// has waited whenever the response headers are overdue.
    pub(crate) sending: Option<&'a SendingPermit>,
    /// A periodic check that can end the wait early to move the request to another region.
    pub(crate) lookout: Option<Lookout<'a>>,
}

pin_project! {
    /// A future that resolves to the response. It resolves to `None` if the timeout expires, or if
    /// the periodic check (`Lookout`) moves the request to another region.
    pub(crate) struct HeaderWithin<'a, F> {
        #[pin]
        sent: F,
        wait: Wait<'a>,
        until: Instant,
        // The total wait time at which the request's admission permit (`wait.sending`) must next be
        // told that the response headers are overdue, or `None` if no further notice is needed.
        overdue: Option<Duration>,
        // Whether the timeout has already been extended because its timer fired late. It is
        // extended at most once.
        forgiven: bool,
    }
}

impl<'a> Wait<'a> {
    /// Returns a future that waits for `sent` to yield the response headers, subject to the
    /// timeout. The future's output includes the timer, so that the connection can reuse the timer
    /// for its next request.
    pub(crate) fn header<F: Future>(self, sent: F) -> HeaderWithin<'a, F> {
        let first = if self.progress.ended() {
            self.lookout.as_ref().map_or(NOTICED, Lookout::first)
        } else {
            CHECK_INTERVAL
        };
        let until = self.since + self.limit.min(first);
        HeaderWithin {
            sent,
            wait: self,
            until,
            overdue: Some(NOTICED),
            forgiven: false,
        }
    }

    /// Continues a wait after the response headers, until `first` yields the first body frame.
    pub(crate) fn first_byte<F: Future>(self, first: F) -> HeaderWithin<'a, F> {
        let mut within = self.header(first);
        // The first check may be in the past, which must not be mistaken for a late timer.
        within.until = within.until.max(Instant::now());
        within
    }

    /// Checks whether to stop waiting for the response headers. Returns `Ok` if the timeout has
    /// expired or the request has been moved to another region. Returns `Err` with the time of the
    /// next check if the wait continues.
    fn is_over(&mut self, now: Instant, overdue: &mut Option<Duration>) -> Result<(), Instant> {
        let owed_since = self.progress.owed_since(self.since).unwrap_or(now);
        let owed = now.saturating_duration_since(owed_since);
        if owed >= self.limit {
            return Ok(());
        }
        if let Some(sending) = self.sending.filter(|_| !self.progress.ended()) {
            sending.still_uploads(now.saturating_duration_since(self.since));
        }
        if overdue.is_some_and(|overdue| owed >= overdue) {
            *overdue = self.sending.and_then(|sending| sending.owed_for(owed));
        }
        let check_at = match self.lookout.as_mut().map(|lookout| lookout.check(owed)) {
            Some(ControlFlow::Break(())) => return Ok(()),
            Some(ControlFlow::Continue(check_at)) => check_at,
            None => None,
        };
        let next = check_at.into_iter().chain(*overdue).min();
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
                // If the timer fired late, the agent was suspended or busy, and a response may have
                // arrived without being read. Extend the timeout once, so that the response can
                // still be read.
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
        // Reuse the timer with an earlier deadline, with a later one, and after it has fired.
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
