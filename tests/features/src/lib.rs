//! Lets one package's tests reuse the build of the whole workspace.
//!
//! Cargo chooses the features of dependencies from the packages that a command selects, so
//! `cargo test -p PACKAGE` would compile many of them again. This package asks for the same features
//! as the whole workspace. It has no tests, so selecting it too compiles nothing more.
//! `.ci/dependencies` checks that the features still match.
//!
//! This crate is internal to Rampmeter and is not an API.
