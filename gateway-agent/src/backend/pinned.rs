//! Pins backend connections to a single client connection.
//!
//! NTLM, and Negotiate on many servers, authenticate a connection once and attribute all later
//! requests on it to the same user (RFC 4559). A backend connection that has carried such
//! credentials is therefore reused only for the client connection that sent them.

use std::{
    cell::OnceCell,
    rc::{Rc, Weak},
};

use http::{HeaderMap, header};

/// Identifies a client connection, so that backend connections can be reserved for it. The identity
/// is created when the client first sends NTLM or Negotiate credentials.
#[derive(Debug, Default)]
pub(crate) struct Ties(OnceCell<Rc<()>>);

/// A handle to the client connection that a request arrived on. It is used to reserve a backend
/// connection for that client, or to find one that is already reserved.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tie<'a> {
    to: &'a Rc<()>,
    /// Whether this request carries NTLM or Negotiate credentials.
    ties: bool,
}

/// The client connection that a backend connection is reserved for because of NTLM or Negotiate
/// authentication, or `None` if any client may use the backend connection.
pub(crate) type Owner = Option<Weak<()>>;

impl Ties {
    /// Returns the handle with which a request with these headers reserves or finds a backend
    /// connection for its client. Returns `None` if the client connection has never sent NTLM or
    /// Negotiate credentials, and so needs no reserved connection.
    pub(crate) fn of(&self, headers: &HeaderMap) -> Option<Tie<'_>> {
        let ties = names_a_connection(headers);
        let to = if ties {
            self.0.get_or_init(Rc::default)
        } else {
            self.0.get()?
        };
        Some(Tie { to, ties })
    }

    /// Returns whether the client has sent NTLM or Negotiate credentials, so that backends may
    /// attribute later requests on the connection to that user.
    pub(crate) fn is_authenticated(&self) -> bool {
        self.0.get().is_some()
    }
}

impl Tie<'_> {
    /// Reserves the backend connection for this client if the request carries NTLM or Negotiate
    /// credentials.
    pub(crate) fn own(self, owner: &mut Owner) {
        if self.ties {
            *owner = Some(Rc::downgrade(self.to));
        }
    }

    /// Returns whether the backend connection with this `owner` is reserved for this client.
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
