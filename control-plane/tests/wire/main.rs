//! Integration tests that run a replica over real gRPC with scripted agents, and check what agents,
//! operators and read-only clients receive.

mod agents;
mod candidates;
mod clients;
mod configs;
mod dashboard;
mod diversions;
mod drains;
mod drills;
mod fleets;
mod harness;
mod loops;
mod many;
mod older;
mod operators;
mod owners;
mod ports;
mod probes;
mod quotas;
mod readers;
mod replicas;
mod steering;
mod throttle;
