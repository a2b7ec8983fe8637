//! Fuzzes the agent's handling of a request's target and headers, after the HTTP library has parsed
//! them.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|header: &[u8]| gateway_agent::fuzzing::request(header));
