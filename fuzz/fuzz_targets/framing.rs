//! Fuzzes the agent's HTTP/1 framing checks, which read a connection's bytes before the HTTP
//! library does.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| gateway_agent::fuzzing::framing(bytes));
