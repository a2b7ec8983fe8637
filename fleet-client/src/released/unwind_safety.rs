//! Keeps released types `UnwindSafe` and `RefUnwindSafe`.
//!
//! A `parking_lot` mutex prevents the compiler from deriving these traits. They are implemented for
//! the innermost types that hold a mutex, so that the types that contain them have the traits too.

use std::panic::{RefUnwindSafe, UnwindSafe};

#[cfg(feature = "tls")]
use crate::fleet::credentials::{Credentials, admin::AdminGuard};
use crate::{
    addresses::{Addresses, TargetAddress},
    admit::{
        backpressure::{learned_slots, queue::Queue},
        counts::{clients::BusiestClients, finished::FinishedBuffer, responses},
        departure::Departure,
        quota::Quota,
        samples::Samples,
    },
    extension::ExtensionSlot,
};

macro_rules! unwind_safe {
    ($($holder:ty),+ $(,)?) => {$(
        impl UnwindSafe for $holder {}
        impl RefUnwindSafe for $holder {}
    )+};
}

unwind_safe!(
    Addresses,
    BusiestClients,
    Departure,
    ExtensionSlot,
    FinishedBuffer,
    Queue,
    Quota,
    Samples,
    TargetAddress,
    learned_slots::Counts,
    responses::Counts,
);

#[cfg(feature = "tls")]
unwind_safe!(AdminGuard, Credentials);
