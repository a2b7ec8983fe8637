//! The released items of `control_plane::access`.

pub use crate::{
    api::guard::{Guard, Guarded},
    auth::{
        Access, AccessOptions, Known, Oidc, Peer, Pki, PlainText, Proof,
        RejectedClient as RefusedCaller, Rejections as Refusals, RoleRule, Subject, Who, change,
        run,
    },
};
