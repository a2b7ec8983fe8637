//! Defines the flags for Envoy and HAProxy, and opens the HAProxy ports.

use std::{net::SocketAddr, time::Duration};

use tokio::net::{TcpListener, UdpSocket};

use super::StartError;
use crate::agent_streams::adapters::{AdapterOptions, Sender};

#[derive(clap::Args)]
#[command(next_help_heading = "Envoy and HAProxy")]
pub(super) struct AdapterFlags {
    /// Minimum interval between an Envoy's load reports, which are 61 KB each: 20ms to 2s. Defaults
    /// to 100ms
    #[arg(long, value_name = "DURATION", env = "RAMPMETER_ENVOY_REPORT_INTERVAL", value_parser = interval)]
    envoy_report_interval: Option<Duration>,

    /// TCP listen address for HAProxy's agent checks, for example 0.0.0.0:7702
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "RAMPMETER_HAPROXY_CHECKS",
        requires = "haproxy_from"
    )]
    haproxy_checks: Option<SocketAddr>,

    /// UDP listen address for HAProxy's log lines, for example 0.0.0.0:7702
    #[arg(
        long,
        value_name = "ADDRESS",
        env = "RAMPMETER_HAPROXY_LOG",
        requires = "haproxy_from"
    )]
    haproxy_log: Option<SocketAddr>,

    /// Address range that may send HAProxy agent checks and log lines, and its POP, for example
    /// fra1=10.1.0.0/16. May be repeated
    #[arg(
        long,
        value_name = "POP=RANGE",
        env = "RAMPMETER_HAPROXY_FROM",
        value_delimiter = ','
    )]
    haproxy_from: Vec<Sender>,
}

impl AdapterFlags {
    pub(super) async fn open(&self) -> Result<AdapterOptions, StartError> {
        if !self.haproxy_from.is_empty() && self.haproxy_checks.or(self.haproxy_log).is_none() {
            return Err(StartError::Usage(
                "--haproxy-from needs --haproxy-checks or --haproxy-log".to_owned(),
            ));
        }
        let failed = |flag: &str, at: SocketAddr, error: std::io::Error| {
            StartError::Temporary(format!("{flag} {at}: {error}"))
        };
        let mut options = AdapterOptions {
            envoy_report_interval: self.envoy_report_interval,
            ..AdapterOptions::default()
        };
        options.haproxy.senders.clone_from(&self.haproxy_from);
        if let Some(at) = self.haproxy_checks {
            let bound = TcpListener::bind(at).await;
            options.haproxy.checks =
                Some(bound.map_err(|error| failed("--haproxy-checks", at, error))?);
        }
        if let Some(at) = self.haproxy_log {
            let bound = UdpSocket::bind(at).await;
            options.haproxy.log = Some(bound.map_err(|error| failed("--haproxy-log", at, error))?);
        }
        Ok(options)
    }
}

fn interval(text: &str) -> Result<Duration, String> {
    let allowed = Duration::from_millis(20)..=Duration::from_secs(2);
    let parsed = fleet_config::parse_duration(text).filter(|time| allowed.contains(time));
    parsed.ok_or_else(|| "use a duration from 20ms to 2s".to_owned())
}
