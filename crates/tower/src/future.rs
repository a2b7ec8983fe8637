//! Defines the future that waits for a call's response headers. A call that takes too long is
//! counted as slow even before it completes, so that a hanging backend is detected.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use agent_core::{admit::latency::overdue::NOTICED, chain::Hop, clock};
use http::Response;
use pin_project_lite::pin_project;
use tokio::time::{Sleep, sleep_until};
use tower::BoxError;

use crate::{Refusal, ResponseBody, call::Call};

pub(crate) type Outcome<B> = Result<Response<ResponseBody<B>>, BoxError>;

pin_project! {
    /// The response future of a [`FleetService`](crate::FleetService).
    ///
    /// Dropping the future does not count as a backend failure. However, a dropped call counts as
    /// slow if it had waited for at least a second and for much longer than similar calls normally
    /// take.
    pub struct ResponseFuture<F, B> {
        #[pin]
        state: State<F, B>,
        // The call's place in a chain of services, and whether it is a gRPC call.
        hop: Option<(Arc<Hop>, bool)>,
    }
}

pin_project! {
    #[project = Projected]
    enum State<F, B> {
        Sent {
            #[pin]
            inner: F,
            // The handle for recording the call's outcome, or `None` if the request was passed
            // through unchanged and is not tracked.
            call: Option<Call>,
            // A timer that fires when it is time to check whether the unanswered call should count
            // as slow.
            #[pin]
            overdue: Option<Sleep>,
        },
        // The call has not been sent yet, because it is queued or a drill delays it. This state is
        // rare, so boxing its future costs little.
        Waiting { rest: Pin<Box<dyn Future<Output = Outcome<B>> + Send>> },
        Refused { refusal: Option<BoxError> },
    }
}

impl<F, B> ResponseFuture<F, B> {
    pub(crate) fn sent(inner: F, call: Option<Call>) -> Self {
        let overdue = call
            .as_ref()
            .map(|call| sleep_until((call.sent + NOTICED).into()));
        Self {
            state: State::Sent {
                inner,
                call,
                overdue,
            },
            hop: None,
        }
    }

    pub(crate) fn waiting(rest: impl Future<Output = Outcome<B>> + Send + 'static) -> Self {
        Self {
            state: State::Waiting {
                rest: Box::pin(rest),
            },
            hop: None,
        }
    }

    pub(crate) fn refused(refusal: Refusal) -> Self {
        Self {
            state: State::Refused {
                refusal: Some(refusal.into()),
            },
            hop: None,
        }
    }

    /// Makes this future end `hop` when it completes.
    pub(crate) fn ending(mut self, hop: Option<Arc<Hop>>, grpc: bool) -> Self {
        self.hop = hop.map(|hop| (hop, grpc));
        self
    }
}

impl<F, B, E> Future for ResponseFuture<F, B>
where
    F: Future<Output = Result<Response<B>, E>>,
    E: Into<BoxError>,
{
    type Output = Outcome<B>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome<B>> {
        let this = self.project();
        let outcome = ready!(this.state.poll(cx));
        match (this.hop.take(), &outcome) {
            (Some((hop, grpc)), Ok(response)) => hop.responded(grpc, response),
            (Some((hop, _)), Err(_)) => hop.failed(),
            (None, _) => {}
        }
        Poll::Ready(outcome)
    }
}

impl<F, B, E> Future for State<F, B>
where
    F: Future<Output = Result<Response<B>, E>>,
    E: Into<BoxError>,
{
    type Output = Outcome<B>;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Outcome<B>> {
        let (inner, call, mut overdue) = match self.project() {
            Projected::Sent {
                inner,
                call,
                overdue,
            } => (inner, call, overdue),
            Projected::Waiting { rest } => return rest.as_mut().poll(cx),
            Projected::Refused { refusal } => {
                return Poll::Ready(Err(refusal.take().expect("polled after its end")));
            }
        };
        match inner.poll(cx).map_err(Into::into) {
            Poll::Ready(Ok(response)) => {
                return Poll::Ready(Ok(ResponseBody::around(response, call.take())));
            }
            Poll::Ready(Err(error)) => {
                if let Some(call) = call.take() {
                    call.failed(&*error);
                }
                return Poll::Ready(Err(error));
            }
            Poll::Pending => {}
        }
        while let Some((timer, call)) = overdue.as_mut().as_pin_mut().zip(call.as_ref())
            && timer.poll(cx).is_ready()
        {
            let again = call.permit.owed_for(clock::elapsed(call.sent));
            overdue.set(again.map(|after| sleep_until((call.sent + after).into())));
        }
        Poll::Pending
    }
}
