//! The timeouts of a service and of a route.

use std::time::Duration;

use super::{ms, secs};
use crate::{
    diff::leaf,
    keys::kind::{Kind, duration},
    model::Route,
    units::show_duration,
};

/// The default for the total and response header timeouts: one minute, which covers most long
/// polls, plus a margin for the network.
///
/// A longer default would delay a breaker's recovery. An agent's permission to send a trial request
/// to a recovering backend lasts as long as the total timeout. If that agent dies, the permission
/// cannot be given to another agent until it expires.
const TOTAL: Duration = Duration::from_secs(65);

/// A timeout of 30 days, which stands in for "no limit" when a route sets its total timeout to
/// `0s`.
const UNLIMITED: Duration = secs(30 * 24 * 3600);

section! {
    /// The timeouts for requests to a backend. No timeout exceeds `total`, except the default of `call_headers`.
    #[derive(Debug, Clone, Copy, PartialEq, Eq)]
    pub struct Timeouts(s, k) {
        total: Duration = TOTAL => duration(ms(1)..=secs(3600)), Confined,
            "The timeout for all attempts of a request together, until the response headers arrive. If you set this \
             key, it also cuts off a response whose body is still arriving. Default: 65s.";
        connect: Duration = secs(1) => within(s.total, duration(ms(1)..=secs(300))).fixed(s.fixed_connect), Confined,
            "The timeout for connecting to an endpoint. If unset, the request is sent elsewhere after 1s. If there \
             is nowhere else to send it, the agent keeps trying to connect until `total` expires.";
        response_headers: Duration = TOTAL => within(s.total, duration(ms(1)..=secs(3600))), Confined,
            "The timeout for receiving the backend's response headers. Default: 65s, or 5m for gRPC calls.";
        per_try: Option<Duration> = None => within(s.total, duration(ms(1)..=secs(3600))).optional(), Confined,
            "The timeout for one attempt, from connecting until the response headers arrive. Default: the time that \
             remains of `total`.";
        wait_for_endpoint: Option<Duration> = None =>
            within(s.total, duration(ms(0)..=secs(3600))).optional(), Confined,
            "How long a request may wait while no endpoint accepts connections, for example during a restart. The \
             wait never exceeds `total`. Default: 0s.";
        drain: Option<Duration> = None => duration(ms(0)..=secs(24 * 3600)).optional(), Confined,
            "When a region is drained, its WebSockets and streams are closed within this time. `0s` leaves them \
             open. Default: 30s.";
    }
    derived {
        /// The timeout for the response headers of a gRPC call. Its default is longer than that of `response_headers`,
        /// because a server may delay the headers until its first message, which can take minutes on a subscription.
        pub call_headers: Duration = secs(300),
        /// Whether `total` also cuts off a response body that is still arriving, because the file sets it.
        pub total_ends_bodies: bool = false,
        /// Whether the file sets `connect`.
        pub fixed_connect: bool = false,
    }
    after(fields) {
        if fields.is_set("total") {
            s.total_ends_bodies = true;
            s.call_headers = s.call_headers.min(s.total);
        }
        if fields.is_set("response_headers") {
            s.call_headers = s.response_headers;
        }
        s.fixed_connect |= fields.is_set("connect");
        // Inherited values are capped, so that `timeouts: {total: 500ms}` works without changing the other timeouts.
        s.connect = s.connect.min(s.total);
        s.response_headers = s.response_headers.min(s.total);
        s.per_try = s.per_try.filter(|part| *part <= s.total);
        s.wait_for_endpoint = s.wait_for_endpoint.map(|wait| wait.min(s.total)).filter(|wait| !wait.is_zero());
    }
}

impl Timeouts {
    /// Returns the timeouts for the rest of a request that has already taken the time `spent`.
    #[must_use]
    pub fn within(&self, spent: Duration) -> Self {
        let total = self.total.saturating_sub(spent);
        Self {
            connect: self.connect.min(total),
            response_headers: self.response_headers.min(total),
            call_headers: self.call_headers.saturating_sub(spent),
            total,
            ..*self
        }
    }

    /// Returns these timeouts adjusted for a gRPC call: `call_headers` replaces `response_headers`,
    /// and `total` is raised to at least `call_headers`.
    #[must_use]
    pub fn of_call(self) -> Self {
        Self {
            response_headers: self.call_headers,
            total: self.total.max(self.call_headers),
            ..self
        }
    }
}

table! {
    /// A route's `timeouts`, which override those of its `service`. `0s` means no limit, as in the Kubernetes Gateway API.
    pub(crate) fn of_route(s: Route, k, service: Timeouts) {
        total, in own.total => limit().then(|_, total| Some(if total.is_zero() { UNLIMITED } else { total })), Confined,
            "The timeout for all attempts of a request together on this route.";
        response_headers, in own.response_headers => within(own.total, limit()), Confined,
            "The timeout for receiving the backend's response headers on this route.";
        per_try, in own.per_try => within(own.total, limit()).optional(), Confined,
            "The timeout for one attempt of a request on this route.";
        first_byte, in s.first_byte => within(own.total, limit()).optional(), Confined,
            "The timeout from the headers of a streamed response until its first body byte. The agent holds the \
             headers back meanwhile, so that it can still retry a repeatable request. `0s` declares that the route's \
             streams are silent by design. Default: no timeout.";
    }
    before {
        // The keys that a route cannot set are read from its service.
        let inherited = Timeouts { wait_for_endpoint: None, drain: None, fixed_connect: false, ..service };
        let mut own = s.timeouts.unwrap_or(inherited);
    }
    after(fields) {
        // With its own total, a route inherits no shorter timeout that would end a request early.
        if fields.is_set("total") {
            own.total_ends_bodies = own.total != UNLIMITED;
            (own.call_headers, own.connect) = (own.total, own.connect.min(own.total));
            own.per_try = own.per_try.filter(|_| fields.is_set("per_try"));
        }
        if fields.is_set("response_headers") && !own.response_headers.is_zero() {
            own.call_headers = own.response_headers;
        } else if fields.is_set("response_headers") || fields.is_set("total") {
            (own.response_headers, own.call_headers) = (own.total, own.total);
        }
        own.per_try = own.per_try.filter(|part| !part.is_zero());
        s.timeouts = Some(own);
    }
}

fn limit<'k>() -> Kind<'k, Duration> {
    let show = |time: &Duration| {
        Some(if *time == UNLIMITED {
            leaf("none")
        } else {
            leaf(show_duration(*time))
        })
    };
    duration(ms(0)..=secs(24 * 3600)).shown(show)
}

fn within(total: Duration, kind: Kind<'_, Duration>) -> Kind<'_, Duration> {
    kind.then(move |at, part| {
        if part > total {
            at.error(format_args!(
                "{} is longer than timeouts.total ({}), so it would never expire",
                show_duration(part),
                show_duration(total)
            ));
        }
        (part <= total).then_some(part)
    })
}
