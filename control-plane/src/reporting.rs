//! x

pub(crate) mod graphs;
pub(crate) mod outages;
pub(crate) mod unrouted;
pub(crate) mod what_if;
