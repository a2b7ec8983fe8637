//! Parses store URLs such as `redis://[USER:PASSWORD@]HOST[:PORT][/DB]` and their Sentinel, Cluster
//! and TLS variants. Errors explain what is wrong without revealing the password.

use redis::{
    Client, ClientTlsConfig, ConnectionAddr, ConnectionInfo, IntoConnectionInfo, ProtocolVersion,
    RedisConnectionInfo, RedisResult, TlsCertificates,
};

use super::{Settings, sentinel::Sentinels};
use crate::store::{OpenError, StoreTls};

/// A host name and port.
pub(super) type Address = (String, u16);

/// A parsed store URL: where Redis is and how to connect to it.
#[derive(Clone)]
pub(super) struct Target {
    /// The connection settings, with the address of the first host in the URL.
    pub(super) info: ConnectionInfo,
    pub(super) servers: Servers,
    /// The TLS certificates, if the scheme is `rediss://`.
    pub(super) tls: Option<TlsCertificates>,
    /// The URL with its password hidden, for logs and error messages.
    pub(super) shown: String,
    /// The Redis database number.
    pub(super) db: i64,
    /// Whether servers may be on other machines. The store holds the fleet file's secrets, so that
    /// takes TLS and a credential, or a network that the operator trusts.
    pub(super) may_be_remote: bool,
}

/// The role of the hosts listed in the URL.
#[derive(Clone)]
pub(super) enum Servers {
    /// The URL names a single host, which is the Redis server itself.
    One,
    /// The hosts are sentinels, which report the master's address.
    Watched(Sentinels),
    /// The hosts are nodes of a Redis Cluster, from which the other nodes are discovered.
    Cluster(Vec<ConnectionInfo>),
}

const ALLOWED: &str = "the allowed forms are memory, redis://[USER:PASSWORD@]HOST[:PORT][/DB], \
     redis+sentinel://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT]/MASTER[/DB], \
     redis+cluster://[USER:PASSWORD@]HOST[:PORT],HOST[:PORT], and over TLS rediss://, \
     rediss+sentinel:// and rediss+cluster://";

/// The line that starts a PEM-encoded certificate.
const PEM: &[u8] = b"-----BEGIN CERTIFICATE-----";

/// The default ports for Redis servers and sentinels.
const REDIS_PORT: u16 = 6_379;
const SENTINEL_PORT: u16 = 26_379;

impl Target {
    /// Returns a copy of this target that uses different TLS certificates.
    pub(super) fn with_tls(&self, tls: &StoreTls) -> Self {
        let mut next = Self {
            tls: Some(certificates(tls)),
            ..self.clone()
        };
        if let Servers::Watched(sentinels) = &mut next.servers {
            sentinels.tls.clone_from(&next.tls);
        }
        next
    }

    /// Checks that the fleet's secrets may be sent to the server `at`.
    pub(super) fn check_exposure(&self, at: &ConnectionAddr) -> Result<(), String> {
        match at {
            ConnectionAddr::Tcp(host, _) | ConnectionAddr::TcpTls { host, .. }
                if !self.may_be_remote && !network::is_loopback_host(host) =>
            {
                Err(format!(
                    "{at} is on another machine and would hold the fleet file's secrets, so it \
                     needs TLS and a password, as in rediss://USER:PASSWORD@HOST, or TLS and \
                     --store-cert. If only trusted machines can reach that network, add \
                     --trust-store-network"
                ))
            }
            _ => Ok(()),
        }
    }

    /// Checks the exposure of each node in the response to `CLUSTER NODES`. A node that has met no other
    /// reports no host.
    pub(super) fn check_nodes(&self, nodes: &str) -> Result<(), String> {
        let mut addresses = nodes.lines().filter_map(|line| {
            let (address, _) = line.split(' ').nth(1)?.split_once('@')?;
            let (host, port) = address
                .rsplit_once(':')
                .filter(|(host, _)| !host.is_empty())?;
            Some(ConnectionAddr::Tcp(host.to_owned(), port.parse().ok()?))
        });
        addresses.try_for_each(|at| self.check_exposure(&at))
    }

    /// Returns the connection settings for the server at the given host and port.
    pub(super) fn at(&self, (host, port): &Address) -> ConnectionInfo {
        self.info.clone().set_addr(address(
            host.clone(),
            *port,
            matches!(self.info.addr(), ConnectionAddr::TcpTls { .. }),
        ))
    }
}

/// Creates a Redis client for the server in `info`, using TLS if certificates are given.
pub(super) fn client(info: ConnectionInfo, tls: Option<&TlsCertificates>) -> RedisResult<Client> {
    match tls {
        Some(tls) => Client::build_with_tls(info, tls.clone()),
        None => Client::open(info),
    }
}

fn address(host: String, port: u16, tls: bool) -> ConnectionAddr {
    if tls {
        ConnectionAddr::TcpTls {
            host,
            port,
            insecure: false,
            tls_params: None,
        }
    } else {
        ConnectionAddr::Tcp(host, port)
    }
}

/// Parses and validates a Redis URL, and combines it with the TLS and sentinel `settings` into the
/// details needed to connect.
pub(super) fn parse(url: &str, settings: &Settings) -> Result<Target, OpenError> {
    let Settings {
        ref tls,
        ref sentinel,
        trusts_network,
        ..
    } = *settings;
    let shown = without_password(url);
    let refuse = |reason: String| OpenError::Url {
        url: shown.clone(),
        reason,
    };
    let scheme = url.split_once("://").map(|(scheme, _)| scheme);
    let scheme = scheme.unwrap_or_default();
    let (security, kind) = scheme.split_once('+').unwrap_or((scheme, ""));
    let secure = security == "rediss";
    if !matches!(security, "redis" | "rediss") || !matches!(kind, "" | "sentinel" | "cluster") {
        return Err(refuse(format!("unknown kind of store; {ALLOWED}")));
    }
    if tls.is_given() && !secure {
        let reason = "certificates were given, but this URL does not use TLS: use rediss://";
        return Err(refuse(reason.to_owned()));
    }
    if sentinel.is_some() && kind != "sentinel" {
        return Err(refuse(
            "--store-sentinel-password requires a redis+sentinel:// URL".to_owned(),
        ));
    }
    let after_host = url.splitn(4, '/').nth(3);
    if after_host.is_some_and(|path| path.contains('@')) {
        let reason = format!("a / in the user name or password must be written as %2F; {ALLOWED}");
        return Err(refuse(reason));
    }
    let Hosts { url, hosts, master } = hosts(url, security, kind == "sentinel");
    if kind.is_empty() && hosts.len() > 1 {
        let reason =
            format!("several hosts are only allowed with +sentinel or +cluster; {ALLOWED}");
        return Err(refuse(reason));
    }
    if kind == "sentinel" && master.is_empty() {
        return Err(refuse(format!("the master's name is missing; {ALLOWED}")));
    }
    let parsed = redis::parse_redis_url(&url).ok_or_else(|| refuse(ALLOWED.to_owned()))?;
    if parsed.host_str().is_none_or(str::is_empty) {
        return Err(refuse(format!("the host is missing; {ALLOWED}")));
    }
    if parsed.query().is_some() || parsed.fragment().is_some() {
        return Err(refuse(format!("parameters are not allowed; {ALLOWED}")));
    }
    let path = parsed.path().trim_start_matches('/');
    let db = match path {
        "" => 0,
        path => path.parse::<u32>().map(i64::from).map_err(|_| {
            refuse(format!(
                "the database {path:?} must be a number such as 0; {ALLOWED}"
            ))
        })?,
    };
    let info = parsed
        .into_connection_info()
        .map_err(|error| refuse(format!("{error}; {ALLOWED}")))?;
    // Use RESP3, because change notifications are pushed on the same connection as commands.
    let settings = info
        .redis_settings()
        .clone()
        .set_protocol(ProtocolVersion::RESP3)
        .set_lib_name("rampmeter", env!("CARGO_PKG_VERSION"));
    let tcp = info.tcp_settings().clone().set_nodelay(true);
    let info = info.set_redis_settings(settings).set_tcp_settings(tcp);
    let is_pem = |pem: &Vec<u8>| pem.windows(PEM.len()).any(|text| text == PEM);
    if tls.authority.as_ref().is_some_and(|pem| !is_pem(pem)) {
        return Err(refuse(
            "the --store-ca file contains no certificate".to_owned(),
        ));
    }
    let has_credential = info.redis_settings().password().is_some() || tls.client.is_some();
    let may_be_remote = trusts_network || secure && has_credential;
    let tls = secure.then(|| certificates(tls));
    if tls.is_some() {
        let checked = client(info.clone(), tls.as_ref());
        checked
            .map_err(|error| refuse(format!("the store's certificates cannot be used: {error}")))?;
    }
    if kind == "cluster" && db != 0 {
        return Err(refuse(
            "a Redis Cluster supports only database 0".to_owned(),
        ));
    }
    let default = match kind {
        "sentinel" => SENTINEL_PORT,
        _ => REDIS_PORT,
    };
    let hosts = hosts.iter().map(|host| host_at(host, default, secure));
    let hosts: Option<Vec<_>> = hosts.collect();
    let hosts = hosts.ok_or_else(|| refuse(format!("a host is missing; {ALLOWED}")))?;
    let servers = match kind {
        "sentinel" => {
            let logins = logins(&info, sentinel.as_ref());
            let each = |at: ConnectionAddr| {
                logins
                    .iter()
                    .map(|login| {
                        info.clone()
                            .set_addr(at.clone())
                            .set_redis_settings(login.clone())
                    })
                    .collect()
            };
            Servers::Watched(Sentinels::new(
                hosts.iter().cloned().map(each).collect(),
                master,
                tls.clone(),
            ))
        }
        "cluster" => {
            let nodes = hosts.iter().map(|at| info.clone().set_addr(at.clone()));
            Servers::Cluster(nodes.collect())
        }
        _ => Servers::One,
    };
    let target = Target {
        servers,
        info,
        tls,
        shown: shown.clone(),
        db,
        may_be_remote,
    };
    let checked = hosts.iter().try_for_each(|at| target.check_exposure(at));
    checked.map(|()| target).map_err(refuse)
}

/// A store URL split into its hosts and a plain Redis URL that names only the first host.
struct Hosts {
    url: String,
    hosts: Vec<String>,
    /// The name of the master that the sentinels monitor, or an empty string without sentinels.
    master: String,
}

/// Splits `redis+sentinel://USER@A,B/MASTER/DB` into `redis://USER@A/DB`, its hosts and the
/// master's name.
fn hosts(url: &str, security: &str, sentinel: bool) -> Hosts {
    let (_, rest) = url.split_once("://").unwrap_or_default();
    let (authority, path) = rest.split_once('/').unwrap_or((rest, ""));
    let (user, hosts) = match authority.rsplit_once('@') {
        Some((user, hosts)) => (format!("{user}@"), hosts),
        None => (String::new(), authority),
    };
    let (master, db) = if sentinel {
        path.split_once('/').unwrap_or((path, ""))
    } else {
        ("", path)
    };
    let hosts: Vec<_> = hosts.split(',').map(str::to_owned).collect();
    Hosts {
        url: format!("{security}://{user}{}/{db}", hosts[0]),
        hosts,
        master: master.to_owned(),
    }
}

/// Parses `HOST[:PORT]` into an address, using the port `default` if none is given.
fn host_at(host: &str, default: u16, secure: bool) -> Option<ConnectionAddr> {
    let parsed = redis::parse_redis_url(&format!("redis://{host}"))?;
    let name = parsed.host_str().filter(|name| !name.is_empty())?;
    let name = name.trim_start_matches('[').trim_end_matches(']');
    let port = parsed.port().unwrap_or(default);
    Some(address(name.to_owned(), port, secure))
}

/// Returns the credentials to try at a sentinel, in order. If separate sentinel credentials are
/// configured (`own`), only those are returned. Without them, the order is: no login, the URL's
/// user and password, then the URL's password alone.
fn logins(
    info: &ConnectionInfo,
    own: Option<&(Option<String>, String)>,
) -> Vec<RedisConnectionInfo> {
    let login = |user: Option<&str>, password: &str| {
        let login = RedisConnectionInfo::default().set_password(password);
        match user {
            Some(user) => login.set_username(user),
            None => login,
        }
    };
    if let Some((user, password)) = own {
        return vec![login(user.as_deref(), password)];
    }
    let mut logins = vec![RedisConnectionInfo::default()];
    if let Some(password) = info.redis_settings().password() {
        logins.extend(
            info.redis_settings()
                .username()
                .map(|user| login(Some(user), password)),
        );
        logins.push(login(None, password));
    }
    logins
}

fn certificates(tls: &StoreTls) -> TlsCertificates {
    // The client library uses the process-wide crypto provider. Installing it fails harmlessly if
    // one is already set.
    let _ = network::tls::provider().install_default();
    let client = tls.client.clone();
    TlsCertificates {
        client_tls: client.map(|(client_cert, client_key)| ClientTlsConfig {
            client_cert,
            client_key,
        }),
        root_cert: tls.authority.clone(),
    }
}

/// Hides the credentials in a URL. Everything before the last `@` is hidden, because a password may
/// contain any character.
fn without_password(url: &str) -> String {
    // Also hide a password that is given as a parameter, as other Redis clients allow:
    // `?password=…`, or `,password=…` in Azure's connection strings.
    let parameter = url.to_ascii_lowercase().find("password=");
    // If an `@` comes after `password=`, that text may itself be part of the credentials in
    // `user:password@`, so hide the whole URL.
    if parameter.is_some_and(|at| url[at..].contains('@')) {
        return "***".to_owned();
    }
    let url = &parameter.map_or_else(
        || url.to_owned(),
        |at| format!("{}password=***", &url[..at]),
    );
    let (scheme, rest) = url.split_once("://").unwrap_or(("", url));
    let separator = if scheme.is_empty() { "" } else { "://" };
    match rest.rsplit_once('@') {
        Some((_, host)) => format!("{scheme}{separator}***@{host}"),
        None => url.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    fn parse(url: &str) -> Result<Target, OpenError> {
        let settings = Settings {
            trusts_network: true,
            ..Settings::default()
        };
        super::parse(url, &settings)
    }

    #[test]
    fn a_store_on_another_machine_needs_tls_and_a_password() {
        for (url, is_allowed) in [
            ("redis://127.0.0.1", true),
            ("redis://localhost", true),
            ("redis+cluster://[::1]:7000,127.0.0.2", true),
            ("rediss://:secret@10.0.0.5", true),
            ("rediss+sentinel://ramp:secret@a,b/main", true),
            ("redis://10.0.0.5", false),
            ("redis://:secret@redis", false),
            ("rediss://redis", false),
            ("rediss://ramp:@redis", false),
            ("redis+sentinel://:secret@127.0.0.1,b/main", false),
            ("redis+cluster://:secret@127.0.0.1,b", false),
        ] {
            let error = super::parse(url, &Settings::default()).err();
            let error = error.map(|error| error.to_string());
            assert_eq!(error.is_none(), is_allowed, "{url}");
            assert!(error.is_none_or(|why| why.contains("--trust-store-network")));
            assert!(parse(url).is_ok(), "{url}");
        }
    }

    #[test]
    fn a_local_sentinel_or_node_cannot_send_the_secrets_to_another_machine() {
        let target = super::parse("redis+sentinel://127.0.0.1/main", &Settings::default()).unwrap();
        let check = |host: &str| target.check_exposure(target.at(&(host.to_owned(), 1)).addr());
        assert!(check("127.0.0.1").is_ok() && check("10.0.0.7").is_err());
        let local = "a :7000@17000 myself,master\nb 127.0.0.1:7001@17001,name master\n";
        assert!(target.check_nodes(local).is_ok());
        assert!(
            target
                .check_nodes(&format!("{local}c 10.0.0.7:7000@17000 master"))
                .is_err()
        );
    }

    fn refusal(url: &str) -> String {
        let Err(refused) = parse(url) else {
            panic!("{url} must be refused");
        };
        refused.to_string()
    }

    #[test]
    fn a_url_has_defaults() {
        let target = parse("redis://cache.internal").unwrap();
        assert_eq!(target.info.addr().to_string(), "cache.internal:6379");
        assert_eq!(target.db, 0);
    }

    #[test]
    fn a_url_names_user_password_port_and_database() {
        for url in [
            "redis://ramp:p%40ss@[::1]:7000/3",
            "rediss://ramp:p%40ss@[::1]:7000/3",
            "redis+sentinel://ramp:p%40ss@[::1]:7000,b/main/3",
        ] {
            let target = parse(url).unwrap();
            assert_eq!(target.info.redis_settings().username(), Some("ramp"));
            assert_eq!(target.info.redis_settings().password(), Some("p@ss"));
            assert_eq!(target.db, 3, "{url}");
            let shown = url.replace("ramp:p%40ss", "***");
            assert_eq!(target.shown, shown);
            assert_eq!(target.tls.is_some(), url.starts_with("rediss"));
            let watched = matches!(target.servers, Servers::Watched(_));
            assert_eq!(watched, url.contains("sentinel"));
        }
    }

    #[test]
    fn a_server_that_sentinels_name_is_reached_as_the_url_says() {
        let target = parse("rediss+sentinel://:secret@a,b:7001/main/2").unwrap();
        let info = target.at(&("10.0.0.7".to_owned(), 6390));
        assert_eq!(info.addr().to_string(), "10.0.0.7:6390");
        assert_matches!(info.addr(), ConnectionAddr::TcpTls { .. });
        assert_eq!(info.redis_settings().password(), Some("secret"));
        assert_eq!(info.redis_settings().db(), 2);
    }

    #[test]
    fn a_refusal_says_what_is_allowed_and_hides_the_password() {
        for url in [
            "",
            "redis",
            "redis://",
            "http://localhost:6379",
            "redis://ramp:secret@",
            "redis://:secret@host:port/0",
            "redis://ramp:7/secret@host/0",
            "redis://:secret@host/first",
            "redis://:secret@host/-1",
            "redis://:secret@host/0?protocol=resp2",
            "redis://:secret@a,b/0",
            "redis+sentinel://:secret@host",
            "redis+sentinel://:secret@host/",
            "redis+sentinel://:secret@host,/main",
            "redis+sentinel://:secret@host/main/first",
            "redis+cluster://:secret@host,",
            "redis,host://:secret@host",
            "memcached://:secret@host",
            "redis://host/0?password=secret",
            "memcached://:secretpassword=@host",
            "host:6380,Password=a@secret,ssl=True",
        ] {
            let said = refusal(url);
            assert!(
                said.contains("allowed forms are memory, redis://"),
                "{said}"
            );
            assert!(!said.contains("secret"), "{said}");
        }
    }

    #[test]
    fn a_cluster_has_many_hosts_and_one_database() {
        let target = parse("rediss+cluster://:pw@a,b:7001/").unwrap();
        let Servers::Cluster(nodes) = &target.servers else {
            panic!("a cluster");
        };
        let nodes = nodes.iter().map(|node| node.addr().to_string());
        assert_eq!(nodes.collect::<Vec<_>>(), ["a:6379", "b:7001"]);
        assert!(refusal("redis+cluster://a/3").contains("only database 0"));
    }

    #[test]
    fn certificates_that_are_none_or_not_needed_are_refused() {
        let pem = |text: &str| Some(text.as_bytes().to_vec());
        let key = (b"no certificate".to_vec(), b"no key".to_vec());
        for (url, authority, client, expected) in [
            ("redis://host", pem("any"), None, "use rediss://"),
            (
                "rediss://host",
                pem("none"),
                None,
                "--store-ca file contains no certificate",
            ),
            ("rediss://host", None, Some(key), "cannot be used"),
        ] {
            let Err(refused) = super::parse(
                url,
                &Settings {
                    tls: StoreTls { authority, client },
                    ..Settings::default()
                },
            ) else {
                panic!("{url} {expected}");
            };
            assert!(refused.to_string().contains(expected), "{refused}");
        }
    }

    proptest::proptest! {
        #![proptest_config(proptest::test_runner::Config {
            rng_seed: proptest::test_runner::RngSeed::Fixed(30),
            cases: 2000,
            ..Default::default()
        })]

        #[test]
        fn any_encoded_password_is_read_as_it_was_meant(
            password in "\\PC{1,20}",
            form in 0..3_usize,
            host in "[a-z]{1,9}|10\\.0\\.0\\.[1-9]|\\[::1\\]",
        ) {
            let encoded = Vec::from_iter(password.bytes().map(|b| format!("%{b:02X}"))).concat();
            let (kind, rest) = [("", "/3"), ("+sentinel", ",b/main/3"), ("+cluster", ",b")][form];
            let target = parse(&format!("redis{kind}://u:{encoded}@{host}:7{rest}")).unwrap();
            assert_eq!(target.info.redis_settings().password(), Some(&*password));
            assert_eq!(target.shown, format!("redis{kind}://***@{host}:7{rest}"));
        }

        #[test]
        fn no_url_gets_its_password_into_a_message(
            url in "redis(\\+sentinel|\\+cluster)?://u?:[/@,#?%:1]{0,3}hunter[/@,#?%:é]{0,3}@[h/,:1\\[\\]]{0,8}",
        ) {
            let said = parse(&url).map_or_else(|error| error.to_string(), |target| target.shown);
            assert!(!said.contains("hunter"), "{said}");
        }
    }
}
