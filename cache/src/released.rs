//! Keeps the traits that released types are promised to implement.
//!
//! `Store` contains a `parking_lot` mutex, so the compiler does not infer that it is unwind safe.

use std::panic::RefUnwindSafe;

use crate::store::Store;

impl RefUnwindSafe for Store {}
