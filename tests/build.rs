//! Compiles the fixture service of the `added_methods` tests with the generator of the real API.

#[path = "../proto/service_generator.rs"]
mod service_generator;

use std::error::Error;

const ADDED_METHODS: &[(&str, &str)] = &[
    ("Counter", "Reset"),
    ("Counter", "Upload"),
    ("Counter", "Watch"),
    ("Counter", "Exchange"),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=tests/e2e/added_methods.proto");
    let descriptors = protox::compile(["added_methods.proto"], ["tests/e2e"])?;
    prost_build::Config::new()
        .service_generator(Box::new(service_generator::Generator {
            added_methods: ADDED_METHODS,
        }))
        .compile_fds(descriptors)?;
    Ok(())
}
