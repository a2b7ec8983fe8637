//! Closes a streaming response when the client's token expires or is revoked. Without this, a
//! long-lived stream would be authorised only once, at its start.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
    time::{Duration, SystemTime},
};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};
use tonic::{Status, body::Body};

use super::{Access, AuthContext, Known};

/// A response body that is cut off when the client's credential becomes invalid.
struct Ending {
    body: Body,
    /// Resolves to the error status once the client's credential expires or is revoked.
    end: Option<BoxFuture<'static, Status>>,
}

/// Wraps `body` so that it ends with an error status when the credential in `who` expires or is
/// revoked.
pub(crate) fn until_revoked(body: Body, ctx: Arc<AuthContext>, who: Vec<Known>) -> Body {
    if body.is_end_stream() {
        return body;
    }
    let end = Box::pin(async move { until_ended(&ctx.access, &who).await });
    Body::new(Ending {
        body,
        end: Some(end),
    })
}

/// Waits until a client's token or certificate expires or is revoked, and returns an
/// `UNAUTHENTICATED` status with the reason. `aliases` holds the credential once for each name that
/// the client has.
pub(crate) async fn until_ended(access: &Access, aliases: &[Known]) -> Status {
    let mut record = access.record.subscribe();
    loop {
        let now = SystemTime::now();
        if let Err(why) = aliases
            .iter()
            .try_for_each(|who| access.still_counts(who, now))
        {
            return Status::unauthenticated(why);
        }
        let left = aliases.first().map_or(Duration::MAX, |who| {
            who.until.duration_since(now).unwrap_or_default()
        });
        tokio::select! {
            // Wake up when the revocations change or the credential expires. The result of
            // `changed` is ignored because it fails only if the sender is dropped, and `access` owns
            // the sender.
            _ = record.changed() => {}
            () = tokio::time::sleep(left) => {}
        }
    }
}

impl http_body::Body for Ending {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(end) = &mut self.end else {
            return Poll::Ready(None);
        };
        if let Poll::Ready(status) = end.as_mut().poll(cx) {
            self.end = None;
            let mut trailers = HeaderMap::new();
            status.add_header(&mut trailers)?;
            return Poll::Ready(Some(Ok(Frame::trailers(trailers))));
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(cx));
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.end.is_none() || self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;
    use http_body_util::{BodyExt, StreamBody};
    use identity::{Holder, Role};

    use super::*;
    use crate::{
        auth::Subject,
        plane::Plane,
        store::{AccessRecord, ReplicaId, Revocation, memory::MemoryStore},
    };

    #[tokio::test]
    async fn a_stream_ends_with_the_reason_when_its_token_is_revoked() {
        let name = ReplicaId::new("one");
        let store = Arc::new(MemoryStore::new(name.clone()));
        let plane = Arc::new(Plane::new(name, store, "memory".to_owned()));
        let now = SystemTime::now();
        let who = Known {
            holder: Holder::Person {
                role: Role::Viewer,
                name: "ana".to_owned(),
            },
            token: Some("3f2a".to_owned()),
            made: now,
            until: now + Duration::from_hours(1),
        };
        let endless = StreamBody::new(stream::pending::<Result<Frame<Bytes>, Status>>());
        let mut answer = until_revoked(Body::new(endless), plane.auth.clone(), vec![who]);
        let quiet = tokio::time::timeout(Duration::from_millis(10), answer.frame()).await;
        assert!(quiet.is_err(), "it goes on");
        let mut record = AccessRecord::default();
        let revocation = Revocation {
            at: now,
            until: now + Duration::from_hours(1),
            actor: "eve".to_owned(),
            reason: "lost".to_owned(),
        };
        let subject = Subject::Person("ana").to_string();
        record.revocations.insert(subject, revocation);
        plane.auth.access.record.send_replace(Arc::new(record));
        let last = answer.frame().await.expect("an end").expect("no error");
        let trailers = last.into_trailers().expect("trailers");
        assert_eq!(trailers["grpc-status"], "16");
        assert!(answer.frame().await.is_none());
    }
}
