//! A DNS client for what the system's resolver does not provide: SRV records, TTLs, and queries to
//! explicitly configured servers.

use std::{net::SocketAddr, time::Duration};

use futures_util::{StreamExt, future::BoxFuture, stream};
use hickory_resolver::{
    TokioResolver,
    config::{ConnectionConfig, LookupIpStrategy, NameServerConfig, ResolverConfig, ResolverOpts},
    lookup::Lookup,
    net::{NetError, runtime::TokioRuntimeProvider},
    proto::rr::{Name, RData, RecordType},
    system_conf::{parse_resolv_conf, read_system_conf},
};

use crate::LookupError;

mod denial;

/// The maximum number of SRV targets that are resolved concurrently.
const AT_A_TIME: usize = 16;

/// A DNS client. Its methods return boxed futures, so that the resolver's code is compiled once in
/// this crate instead of in each crate that calls it.
#[derive(Debug, Clone)]
pub struct Resolver {
    names: TokioResolver,
    /// The resolver settings for SRV queries. SRV queries use only TCP, because Consul truncates
    /// UDP responses without marking the responses as truncated.
    records: Box<(ResolverConfig, ResolverOpts)>,
}

/// The addresses from a DNS lookup, and how long they are valid.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The addresses, in no particular order.
    pub addresses: Vec<SocketAddr>,
    /// The shortest TTL of the records that the addresses came from.
    pub ttl: Duration,
}

impl Resolver {
    /// Creates a resolver that queries `servers` or, if that is empty, the servers in
    /// `/etc/resolv.conf`.
    ///
    /// # Errors
    /// Fails if `/etc/resolv.conf` is needed and cannot be read.
    pub fn new(servers: &[SocketAddr]) -> Result<Self, String> {
        let (config, options) = match servers {
            [] => read_system_conf().map_err(|error| format!("/etc/resolv.conf: {error}"))?,
            _ => (
                ResolverConfig::from_name_servers(Vec::new()),
                ResolverOpts::default(),
            ),
        };
        Self::with(config, options, servers)
    }

    /// Creates a resolver from the text of `/etc/resolv.conf`. Like the system's resolver, it
    /// queries this machine if the text names no server.
    pub(crate) fn of_resolv_conf(text: &str) -> Result<Self, String> {
        let (config, options) = parse_resolv_conf(text)
            .or_else(|_| parse_resolv_conf(format!("{text}\nnameserver 127.0.0.1\n")))
            .map_err(|error| format!("/etc/resolv.conf: {error}"))?;
        Self::with(config, options, &[])
    }

    fn with(
        config: ResolverConfig,
        mut options: ResolverOpts,
        servers: &[SocketAddr],
    ) -> Result<Self, String> {
        // Disable the resolver's cache, because the calling code caches results itself.
        options.cache_size = 0;
        options.negative_max_ttl = Some(Duration::ZERO);
        options.ip_strategy = LookupIpStrategy::Ipv4AndIpv6;
        options.preserve_intermediates = true;
        let of_system = config
            .name_servers()
            .iter()
            .map(|server| SocketAddr::new(server.ip, 53));
        let servers = Vec::from_iter(of_system.chain(servers.iter().copied()));
        let over = |protocols: &[ConnectionConfig]| {
            let mut config = config.clone();
            config.name_servers = servers.iter().map(|at| server(*at, protocols)).collect();
            (config, options.clone())
        };
        let names = build(over(&[ConnectionConfig::udp(), ConnectionConfig::tcp()]));
        Ok(Self {
            names: names.map_err(|error| error.to_string())?,
            records: Box::new(over(&[ConnectionConfig::tcp()])),
        })
    }

    /// Resolves a host name.
    ///
    /// # Errors
    /// Fails if the host has no addresses or no server responds.
    pub fn addresses<'a>(
        &'a self,
        host: &'a str,
        port: u16,
    ) -> BoxFuture<'a, Result<Answer, LookupError>> {
        Box::pin(async move {
            let found = match self.names.lookup_ip(parse(host)?).await {
                Ok(found) => found,
                Err(error) => return Err(classify(error, self.confirm_no_address(host)).await),
            };
            Ok(Answer {
                addresses: found.iter().map(|ip| SocketAddr::new(ip, port)).collect(),
                ttl: ttl(found.as_lookup()),
            })
        })
    }

    /// Succeeds if DNS denies that `host` has an address. Otherwise, returns why it may have one.
    pub(crate) async fn confirm_no_address(&self, host: &str) -> Result<(), String> {
        let types = [RecordType::A, RecordType::AAAA];
        denial::confirm(&self.names, &self.records.0, host, &types).await
    }

    /// Resolves a name's SRV records to addresses. Records are tried in groups of equal priority,
    /// lowest value first, and the first group that yields any addresses is used. If a target has
    /// both IPv4 and IPv6 addresses, only the IPv4 addresses are used. An empty result means that
    /// the records declare the service unavailable (RFC 2782).
    ///
    /// # Errors
    /// Fails if the name has no records or a DNS server fails.
    pub fn service<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<Answer, LookupError>> {
        Box::pin(self.srv_addresses(name))
    }

    async fn srv_addresses(&self, name: &str) -> Result<Answer, LookupError> {
        // Use a new TCP connection for each SRV query, because a long-lived connection works badly
        // with dnsmasq. dnsmasq serves only a few connections at a time, and on each one keeps
        // returning the records that it had when the connection was opened.
        let asked = build((*self.records).clone()).map_err(failed)?;
        let found = match asked.srv_lookup(parse(name)?).await {
            Ok(found) => found,
            Err(error) => {
                let denied = denial::confirm(&asked, &self.records.0, name, &[RecordType::SRV]);
                return Err(classify(error, denied).await);
            }
        };
        drop(asked);
        let records = found
            .answers()
            .iter()
            .filter_map(|record| match &record.data {
                RData::SRV(srv) if !srv.target.is_root() => Some(srv.clone()),
                _ => None,
            });
        let mut records = Vec::from_iter(records);
        records.sort_by_key(|srv| srv.priority);
        let mut answer = Answer {
            addresses: Vec::new(),
            ttl: ttl(&found),
        };
        let mut missing = None;
        for group in records.chunk_by(|a, b| a.priority == b.priority) {
            let targets = Vec::from_iter(group.iter().map(|srv| (srv.target.to_ascii(), srv.port)));
            let lookups = Vec::from_iter(
                targets
                    .iter()
                    .map(|(host, port)| self.addresses(host, *port)),
            );
            let mut failures = Vec::new();
            for looked_up in stream::iter(lookups)
                .buffered(AT_A_TIME)
                .collect::<Vec<_>>()
                .await
            {
                match looked_up {
                    Ok(target) => answer.add(target),
                    Err(why @ LookupError::NoSuchName(_)) => missing = Some(why),
                    Err(why) => failures.push(why),
                }
            }
            // Fail if DNS errors left no addresses, or affected more than half of the SRV targets.
            // Returning only the resolved targets would let a failing DNS server concentrate all
            // requests on a few of them.
            if (answer.addresses.is_empty() || 2 * failures.len() > group.len())
                && let Some(why) = failures.pop()
            {
                return Err(why);
            }
            if !answer.addresses.is_empty() {
                return Ok(answer);
            }
        }
        missing.map_or(Ok(answer), Err)
    }
}

/// Parses a name. The resolver's own conversion rejects underscores, which containers' names have.
fn parse(name: &str) -> Result<Name, LookupError> {
    Name::from_ascii(name).map_err(failed)
}

impl Answer {
    /// Adds the addresses of one SRV target. If it has both IPv4 and IPv6 addresses, only the IPv4
    /// ones are added, so that the same instance is not listed twice.
    fn add(&mut self, target: Self) {
        let has_ipv4 = target.addresses.iter().any(SocketAddr::is_ipv4);
        let addresses = target.addresses.into_iter();
        self.addresses
            .extend(addresses.filter(|address| address.is_ipv4() == has_ipv4));
        self.ttl = self.ttl.min(target.ttl);
    }
}

fn build((config, options): (ResolverConfig, ResolverOpts)) -> Result<TokioResolver, NetError> {
    let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
    builder.with_options(options).build()
}

fn server(at: SocketAddr, protocols: &[ConnectionConfig]) -> NameServerConfig {
    let mut connections = protocols.to_vec();
    connections
        .iter_mut()
        .for_each(|connection| connection.port = at.port());
    NameServerConfig::new(at.ip(), true, connections)
}

fn ttl(found: &Lookup) -> Duration {
    let least = found.answers().iter().map(|record| record.ttl).min();
    Duration::from_secs(least.unwrap_or_default().into())
}

/// Converts the `error` of a lookup. A denial counts only if its `confirmation` succeeds.
async fn classify(
    error: NetError,
    confirmation: impl Future<Output = Result<(), String>>,
) -> LookupError {
    if !error.is_no_records_found() {
        return failed(error);
    }
    match confirmation.await {
        Ok(()) => LookupError::NoSuchName(std::io::Error::other("DNS has no such record")),
        Err(why) => failed(why),
    }
}

fn failed(why: impl ToString) -> LookupError {
    LookupError::Failed(std::io::Error::other(why.to_string()))
}

#[cfg(test)]
mod tests;
