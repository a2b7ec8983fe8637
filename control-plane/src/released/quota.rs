//! The released items of `control_plane::quota`.

pub use crate::{
    decisions::quotas::{QuotaEvent as News, Quotas, Views, run, status, write},
    state::sessions::quota_leases::{Lease, QuotaOutbox as Slot},
};
