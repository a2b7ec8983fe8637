//! Implements `rampctl envoy bootstrap`, which prints the configuration that connects an Envoy to
//! the fleet.

use std::{fmt, time::SystemTime};

use fleet_config::EnvoyBootstrap;
use identity::{Claims, JoinToken};

use crate::{Failure, Io, cli::Envoy};

/// rampctl warns if the join token for an Envoy expires in fewer than this many days, because an
/// Envoy keeps using its token after joining. A short-lived token was probably meant for
/// Rampmeter's own agents, which need a token only once.
const SHORT_LIVED_DAYS: u64 = 30;

/// A parsed `--join` value: the join token, and the control plane addresses after the `@`.
#[derive(Clone)]
pub(crate) struct Invitation {
    text: String,
    token: JoinToken,
    hosts: Option<String>,
}

/// Leaves the join token's text out of debug output, because the text is a secret.
impl fmt::Debug for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.token.fmt(f)
    }
}

impl Invitation {
    /// Parses `TOKEN@HOST:PORT`, or the whole command that `rampctl join create` prints.
    fn parse(given: &str) -> Result<Self, String> {
        let word = given
            .split_whitespace()
            .find(|word| word.starts_with(JoinToken::KIND))
            .unwrap_or_default();
        let (text, hosts) = word
            .split_once('@')
            .map_or((word, None), |(text, hosts)| (text, Some(hosts)));
        let (token, _) = JoinToken::unchecked(text).map_err(|error| error.to_string())?;
        if token.uses.is_some() {
            return Err(
                "a token with a limited number of uses does not work for Envoy: create one \
                 without --uses"
                    .to_owned(),
            );
        }
        Ok(Self {
            text: text.to_owned(),
            token,
            hosts: hosts.map(str::to_owned),
        })
    }
}

pub(crate) fn run(control_planes: &str, io: &mut Io<'_>, command: Envoy) -> Result<(), Failure> {
    let Envoy::Bootstrap {
        pop,
        join,
        trusted_ca,
    } = command;
    let refused = |why: String| Failure::Refused(format!("--join: {why}"));
    let invitation = join
        .as_deref()
        .map(Invitation::parse)
        .transpose()
        .map_err(refused)?;
    if invitation.is_none() && control_planes.starts_with("https://") {
        return Err(Failure::Refused(
            "an https:// control plane requires --join and --trusted-ca".to_owned(),
        ));
    }
    let all = invitation
        .as_ref()
        .and_then(|invitation| invitation.hosts.as_deref())
        .unwrap_or(control_planes);
    let first = all
        .split(',')
        .next()
        .unwrap_or_default()
        .trim_end_matches('/');
    let first = first.rsplit("://").next().unwrap_or_default();
    let address = first
        .rsplit_once(':')
        .and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = address
        .ok_or_else(|| Failure::Refused(format!("{first:?} is not of the form HOST:PORT")))?;
    if all.contains(',') {
        io.warn(&format!(
            "Envoy uses only the first address, {first}: to reach all control plane replicas, \
             use a DNS name or load balancer that covers them all"
        ))?;
    }
    let of_token = invitation
        .as_ref()
        .map(|invitation| invitation.token.pop.to_string());
    let mut bootstrap = EnvoyBootstrap::new(&of_token.or(pop).unwrap_or_default(), host, port);
    if let Some((invitation, authorities)) = invitation.zip(trusted_ca) {
        let left = invitation
            .token
            .until
            .duration_since(SystemTime::now())
            .unwrap_or_default();
        if left.as_secs() < SHORT_LIVED_DAYS * 24 * 3600 {
            io.warn(&format!(
                "this token expires in {} h, and Envoys that use it will then be rejected: \
                 create one with --ttl 365d",
                left.as_secs().div_ceil(3600)
            ))?;
        }
        bootstrap = bootstrap.with_tls(invitation.text, authorities);
    }
    io.print(&bootstrap.to_string())
}
