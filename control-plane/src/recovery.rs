//! x

pub(crate) mod adoption;
pub(crate) mod backup;
pub(crate) mod empty_store;
pub(crate) mod overrides;
pub(crate) mod startup;
