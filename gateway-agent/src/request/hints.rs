//! Forwards 103 Early Hints (RFC 8297), which list the resources that a page will need before the
//! page itself is ready. Hints are sent only to browsers that navigate to a page over HTTP/2,
//! because HTTP libraries may mistake a hint for the final response.

use http::{HeaderValue, Method, Request, StatusCode, request::Parts};
use hyper::ext::on_informational;
use tokio::sync::mpsc;

use crate::{
    backend::upload::Upload, request::field_lists::strip_hop_by_hop, serve::interim::Voice,
};

/// The maximum number of Early Hints responses queued for one request.
const MAX_WAITING: usize = 4;

/// Returns whether the request is a browser's navigation to a page. Only such requests are sent 103
/// Early Hints, because other clients may mistake a hint for the final response.
pub(crate) fn are_welcome(asked: &Parts) -> bool {
    let mode = || asked.headers.get("sec-fetch-mode");
    asked.method == Method::GET && mode() == Some(&HeaderValue::from_static("navigate"))
}

/// Forwards the backend's Early Hints to the client until the final response arrives. hyper does
/// not report hints from HTTP/2 backends.
pub(crate) fn pass_on(request: &mut Request<Upload>, client: Voice) {
    let (sender, mut hints) = mpsc::channel(MAX_WAITING);
    on_informational(request, move |response| {
        if response.status() == StatusCode::EARLY_HINTS {
            // Queue the hint for the client, or drop the hint if the queue is full.
            let _ = sender.try_send(response.headers().clone());
        }
    });
    tokio::task::spawn_local(async move {
        while let Some(mut fields) = hints.recv().await {
            strip_hop_by_hop(&mut fields);
            client.say(StatusCode::EARLY_HINTS, &fields);
        }
    });
}
