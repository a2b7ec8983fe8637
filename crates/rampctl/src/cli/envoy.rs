//! Defines the arguments of `rampctl envoy`.

use clap::Subcommand;

/// The subcommands of `rampctl envoy`.
#[derive(Debug, Subcommand)]
pub enum Envoy {
    /// Print the YAML to add to an Envoy's bootstrap file, without contacting a control plane
    #[command(after_help = "Examples:
  rampctl envoy bootstrap --pop fra1
  rampctl envoy bootstrap --join \"$(rampctl join create --pop fra1 --ttl 365d)\" --trusted-ca /etc/envoy/rampmeter-ca.pem

Use the first form if the Envoy runs on the same host as the control plane, or in a network that
the control plane trusts.")]
    Bootstrap {
        /// The POP that the Envoy belongs to, as named in the fleet file
        #[arg(long, env = "RAMPMETER_CTL_POP", required_unless_present = "join", value_parser = pop)]
        pop: Option<String>,
        /// Connect over TLS, using the output of `rampctl join create`. The join token determines
        /// the POP
        #[arg(
            long,
            env = "RAMPMETER_CTL_JOIN",
            hide_env_values = true,
            value_name = "TOKEN@HOST:PORT",
            requires = "trusted_ca"
        )]
        join: Option<String>,
        /// Path on the Envoy's host to a copy of ca.pem from the control plane's --pki directory
        #[arg(
            long,
            env = "RAMPMETER_CTL_TRUSTED_CA",
            value_name = "FILE",
            requires = "join"
        )]
        trusted_ca: Option<String>,
    },
}

fn pop(text: &str) -> Result<String, fleet_rules::ids::NameError> {
    fleet_rules::PopId::new(text).map(|pop| pop.to_string())
}
