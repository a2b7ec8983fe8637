//! Fuzzes the parsers of the fleet file and the host file. Any input must produce either a
//! configuration or at least one error, and parsing the same input again must give the same
//! configuration.

#![no_main]

use fleet_config::{HostConfig, model::Fleet, secrets::Sight};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    match Fleet::parse(text, "f") {
        Ok(config) => {
            let again = Fleet::parse(text, "f").expect("it was right before");
            assert_eq!(config.diff(&again, &Sight::All), [""; 0]);
        }
        Err(errors) => assert!(!errors.errors().is_empty()),
    }
    match HostConfig::parse(text, "f") {
        Ok(config) => assert_eq!(HostConfig::parse(text, "f").as_ref(), Ok(&config)),
        Err(errors) => assert!(!errors.errors().is_empty()),
    }
});
