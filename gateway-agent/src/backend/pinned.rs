//! Connections reserved for one client. NTLM, and Negotiate at many servers, authenticate a
//! connection once and take all later requests on it for the same user (RFC 4559). So a
//! connection that carried such credentials is only reused for the client's connection that
//! sent them.

use std::{
    cell::OnceCell,
    rc::{Rc, Weak},
};

use http::{HeaderMap, header};

/// Identifies a client's connection that has backend connections of its own.
#[derive(Debug, Default)]
pub(crate) struct Ties(OnceCell<Rc<()>>);

/// The client's connection, for one of its requests.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tie<'a> {
    to: &'a Rc<()>,
    /// This request has such credentials.
    ties: bool,
}

/// The client that a backend connection is reserved for, if any.
pub(crate) type Owner = Option<Weak<()>>;

impl Ties {
    /// For a request with this header. `None`: no backend connection is reserved for its
    /// client.
    pub(crate) fn of(&self, headers: &HeaderMap) -> Option<Tie<'_>> {
        let ties = names_a_connection(headers);
        let to = match ties {
            true => self.0.get_or_init(Rc::default),
            false => self.0.get()?,
        };
        Some(Tie { to, ties })
    }

    /// Whether the client has sent such credentials, so that backends may take its later requests for that user's.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.0.get().is_some()
    }
}

impl Tie<'_> {
    /// Reserves the connection if the request has such credentials.
    pub(crate) fn own(self, owner: &mut Owner) {
        if self.ties {
            *owner = Some(Rc::downgrade(self.to));
        }
    }

    /// Whether a connection is reserved for this client.
    pub(crate) fn is(self, owner: &Owner) -> bool {
        let owner = owner.as_ref();
        owner.is_some_and(|owner| std::ptr::eq(owner.as_ptr(), Rc::as_ptr(self.to)))
    }
}

fn names_a_connection(headers: &HeaderMap) -> bool {
    let credentials = headers.get(header::AUTHORIZATION);
    let scheme = credentials.and_then(|value| value.as_bytes().split(|b| *b == b' ').next());
    scheme.is_some_and(|scheme| {
        scheme.eq_ignore_ascii_case(b"ntlm") || scheme.eq_ignore_ascii_case(b"negotiate")
    })
}
