//! Keeps the traits that released types are promised to implement.
//!
//! These types contain a `parking_lot` mutex, so the compiler does not infer unwind safety for them.

use std::panic::{RefUnwindSafe, UnwindSafe};

use crate::{backend::Receipts, load::Running};

impl RefUnwindSafe for Receipts {}
impl RefUnwindSafe for Running {}
impl UnwindSafe for Running {}
