//! Compiles the `.proto` files in `proto/` to Rust, and writes their descriptor set for gRPC
//! reflection. It uses `protox`, so that building needs no installed `protoc`.

use std::{env, error::Error, fs, path::Path};

use prost::Message;

/// The large and rare fields of the agents' stream, which would otherwise enlarge every queued message.
const BOXED: [&str; 6] = [
    ".rampmeter.v1.ConnectRequest.backup",
    ".rampmeter.v1.ConnectRequest.write_regions",
    ".rampmeter.v1.ConnectResponse.backup",
    ".rampmeter.v1.ConnectResponse.replica_status",
    ".rampmeter.v1.ConnectResponse.stage",
    ".rampmeter.v1.ConnectResponse.write_regions",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto/rampmeter");
    let mut files = Vec::new();
    for package in ["proto/rampmeter/v1", "proto/rampmeter/store/v1"] {
        for entry in fs::read_dir(package)? {
            files.push(entry?.path());
        }
    }
    files.retain(|path| path.extension().is_some_and(|kind| kind == "proto"));
    files.sort();
    let descriptors = protox::compile(files, ["proto"])?;
    let out = Path::new(&env::var("OUT_DIR")?).join("rampmeter.bin");
    fs::write(out, descriptors.encode_to_vec())?;
    let builder = tonic_prost_build::configure().build_transport(false);
    let builder = BOXED
        .into_iter()
        .fold(builder, |builder, field| builder.boxed(field));
    Ok(builder.compile_fds(descriptors)?)
}
