//! Tests outages that take the control plane, Redis or DNS with them.

mod isolation;
mod rescue;
mod revocation;
mod start;
