//! Fuzzes the parser of the PROXY protocol header, which a load balancer sends at the start of a
//! connection.

#![no_main]

use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| gateway_agent::fuzzing::proxy_protocol(bytes));
