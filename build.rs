//! Compiles the `.proto` files in `proto/` to Rust, and writes their descriptor set for gRPC
//! reflection. It uses `protox`, so that building needs no installed `protoc`.

#[path = "proto/service_generator.rs"]
mod service_generator;

use std::{env, error::Error, fs, path::Path};

use prost::Message;

const FILES: [&str; 8] = [
    "rampmeter/v1/types.proto",
    "rampmeter/v1/decision.proto",
    "rampmeter/v1/agent_service.proto",
    "rampmeter/v1/fleet_service.proto",
    "rampmeter/v1/operator_service.proto",
    "rampmeter/v1/identity_service.proto",
    "rampmeter/v1/write_region.proto",
    "rampmeter/store/v1/store.proto",
];

/// The `.proto` files added since the last release. All their types are marked `#[non_exhaustive]`.
const NEW_FILES: [&str; 20] = [
    "rampmeter/v1/standby.proto",
    "rampmeter/v1/latency.proto",
    "rampmeter/v1/replica_service.proto",
    "rampmeter/v1/config_service.proto",
    "rampmeter/v1/rollout_service.proto",
    "rampmeter/v1/rollout_records.proto",
    "rampmeter/v1/backpressure.proto",
    "rampmeter/v1/backup.proto",
    "rampmeter/v1/kinds.proto",
    "rampmeter/v1/ejection.proto",
    "rampmeter/v1/attempts.proto",
    "rampmeter/store/v1/journal.proto",
    "rampmeter/v1/history_service.proto",
    "rampmeter/v1/host_service.proto",
    "rampmeter/v1/endpoint_service.proto",
    "rampmeter/v1/token_service.proto",
    "rampmeter/v1/split_service.proto",
    "rampmeter/v1/region_service.proto",
    "rampmeter/v1/shadow_service.proto",
    "rampmeter/v1/traffic_service.proto",
];

/// The types in `FILES` that are marked `#[non_exhaustive]`, so that they can gain fields or
/// variants without breaking the code that uses them.
const NON_EXHAUSTIVE: [&str; 29] = [
    ".rampmeter.store.v1.OutageRecord",
    ".rampmeter.store.v1.FailedTrials",
    ".rampmeter.v1.LiftRevocationRequest",
    ".rampmeter.v1.LiftRevocationResponse",
    ".rampmeter.v1.WaitsReport",
    ".rampmeter.v1.DiversionReason",
    ".rampmeter.v1.DiversionsReport",
    ".rampmeter.store.v1.DiversionsRegister",
    ".rampmeter.v1.DiversionReport",
    ".rampmeter.store.v1.DiversionRegister",
    ".rampmeter.v1.UsageReport",
    ".rampmeter.v1.SlotsReport",
    ".rampmeter.v1.CallersReport",
    ".rampmeter.v1.Caller",
    ".rampmeter.v1.LoadReport",
    ".rampmeter.v1.DrainReport",
    ".rampmeter.v1.EndpointsReport",
    ".rampmeter.v1.Allowances",
    ".rampmeter.v1.SlotGrant",
    ".rampmeter.v1.HeavyCallers",
    ".rampmeter.store.v1.UsageRegister",
    ".rampmeter.store.v1.SlotsRegister",
    ".rampmeter.store.v1.CallersRegister",
    ".rampmeter.store.v1.CallerRegister",
    ".rampmeter.store.v1.LoadRegister",
    ".rampmeter.store.v1.DrainRegister",
    ".rampmeter.store.v1.QuotaCountsRegister",
    ".rampmeter.store.v1.SplitRegister",
    ".rampmeter.store.v1.EndpointsRegister",
];

/// The fields that were added to released messages, as (message, field). They exist on the wire and
/// in reflection, but are left out of the generated structs, where they would break struct
/// literals. `AgentMessage` and `PlaneMessage` have these fields instead.
const NOT_IN_RUST: [(&str, &str); 17] = [
    ("ConnectRequest", "received_backup"),
    ("ConnectRequest", "write_regions"),
    ("ConnectResponse", "write_regions"),
    ("ConnectResponse", "replica_status"),
    ("ConnectResponse", "stage"),
    ("ConnectResponse", "ejections"),
    ("ConnectRequest", "diversions"),
    ("ConnectRequest", "waits"),
    ("ConnectRequest", "usage"),
    ("ConnectRequest", "host"),
    ("ConnectRequest", "backup"),
    ("ConnectRequest", "attempts"),
    ("ConnectResponse", "backup"),
    ("ConnectResponse", "backup_request"),
    ("ConnectResponse", "allowances"),
    ("ConnectResponse", "drained_endpoints"),
    ("ConnectResponse", "rolled_back_splits"),
];

/// The methods that were added to released services, as (service, method). Each has a default body
/// that returns `UNIMPLEMENTED`, so that existing implementations of the server trait still compile.
const ADDED_METHODS: &[(&str, &str)] = &[
    ("HistoryService", "ListIncidents"),
    ("ConfigService", "GetServiceSettings"),
    ("EndpointService", "ListStandbys"),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let mut descriptors = protox::compile(FILES.iter().chain(&NEW_FILES), ["proto"])?;
    let out = env::var("OUT_DIR")?;
    fs::write(
        Path::new(&out).join("rampmeter.bin"),
        descriptors.encode_to_vec(),
    )?;
    let files = descriptors.file.iter_mut();
    for message in files.flat_map(|file| &mut file.message_type) {
        let name = message.name().to_owned();
        let fields = &mut message.field;
        fields.retain(|field| !NOT_IN_RUST.contains(&(name.as_str(), field.name())));
    }
    let mut config = prost_build::Config::new();
    config.service_generator(Box::new(service_generator::Generator {
        added_methods: ADDED_METHODS,
    }));
    for name in NON_EXHAUSTIVE {
        config.type_attribute(name, "#[non_exhaustive]");
    }
    let files = descriptors.file.iter();
    for file in files.filter(|file| NEW_FILES.contains(&file.name())) {
        let messages = file.message_type.iter().map(|message| message.name());
        for name in messages.chain(file.enum_type.iter().map(|values| values.name())) {
            let path = format!(".{}.{name}", file.package());
            config.type_attribute(path, "#[non_exhaustive]");
        }
    }
    config.compile_fds(descriptors)?;
    Ok(())
}
