//! Fuzzes the parsing of `Cache-Control` headers in requests and responses.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| gateway_agent::fuzzing::directives(bytes));
