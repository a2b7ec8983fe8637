//! The released items of `control_plane::access`.

use tonic::Status;

use crate::{auth, plane::Plane, store::AccessRecord};

pub use crate::{
    api::guard::{Guard, Guarded},
    auth::{
        Access, AccessOptions, Known, Oidc, Peer, Pki, Proof, RejectedClient as RefusedCaller,
        Rejections as Refusals, RoleRule, Subject, Who,
    },
};

pub async fn change<T>(
    plane: &Plane,
    edit: impl FnMut(&mut AccessRecord) -> Result<T, Status>,
) -> Result<T, Status> {
    auth::change(plane, edit).await
}

pub async fn run(plane: &Plane) {
    auth::run(plane).await;
}
