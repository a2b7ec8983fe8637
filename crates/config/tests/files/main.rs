//! Tests the parsing of fleet files and host files through the crate's public API.

mod accepted;
mod changes;
mod chart;
mod cors;
mod edge;
mod grants;
mod host;
mod joined;
mod keys;
mod listing;
mod mangled;
mod naming;
mod options;
mod pages;
mod preflights;
mod refused;
mod safety;
mod schema;
mod service_header;
mod slips;
mod spelling;
mod teams;
mod write_region;

/// Parses a fleet file as a control plane does, and also returns the text that it would store.
fn respelled(
    text: &str,
) -> Result<(fleet_config::model::Fleet, String), fleet_config::ConfigErrors> {
    use fleet_config::files::{File, Files};
    Files::parse(&[File::new("f", text)])?.assemble(None)
}
