//! Tests that cover several modules together.

mod apply;
pub(crate) mod control;
