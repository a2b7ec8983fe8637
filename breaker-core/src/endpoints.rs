//! Which of a backend's endpoints gets a request, and which are left out for failing.
//!
//! A time is a [`Duration`](std::time::Duration) since an origin that the caller chooses, the
//! same for all endpoints of a backend: requests are often less than a millisecond apart, which
//! a [`Timestamp`](crate::Timestamp) cannot say. A `roll` is 64 random bits.

pub mod choice;
pub mod ejection;
pub mod peak_ewma;
