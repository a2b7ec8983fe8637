//! Tests of several parts at once.

mod apply;
pub(crate) mod control;
