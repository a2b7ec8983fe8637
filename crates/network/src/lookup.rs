//! Resolves host names with the system's resolver, and tells a deleted name from a DNS outage.
//!
//! The system's resolver cannot tell them apart. It returns the result of the last source in
//! `nsswitch.conf`, so with `hosts: files dns myhostname` an outage is reported as a missing name.
//! A name therefore counts as deleted only once a DNS server has denied it.

use std::{io, net::SocketAddr};

use dns_lookup::{AddrInfoHints, LookupErrorKind, SockType, getaddrinfo};
use tokio::task::spawn_blocking;

use crate::last_good;

/// The maximum size of the resolver's configuration files, which have a few lines.
#[cfg(feature = "dns")]
const MAX_FILE_BYTES: u64 = 1 << 20;

/// Why a DNS lookup returned no addresses.
#[derive(Debug, thiserror::Error)]
pub enum LookupError {
    /// The resolver reports that the name has no addresses.
    #[error("{0}")]
    NoSuchName(io::Error),
    /// The DNS resolver failed, so it is unknown whether the name has addresses.
    #[error("{0}")]
    Failed(io::Error),
}

impl LookupError {
    pub(crate) fn into_io(self) -> io::Error {
        let (Self::NoSuchName(error) | Self::Failed(error)) = self;
        error
    }
}

/// Resolves a host with the system's resolver, and records its addresses or its deletion in
/// [`last_good`].
///
/// # Errors
/// Fails if the host has no addresses or the resolver fails.
pub async fn lookup(host: &str, port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    let host = host.to_owned();
    // The task records a late response even if the calling code has stopped waiting.
    let task = tokio::spawn(async move {
        match ask_system(&host, port).await {
            Err(LookupError::NoSuchName(error)) => {
                Err(classify(&host, error, confirm_denial(&host)).await)
            }
            other => other,
        }
    });
    task.await
        .map_err(|error| LookupError::Failed(error.into()))?
}

/// Resolves a host like [`lookup`], but does not find out whether a missing name was deleted. Use
/// this where a request waits, because finding that out takes seconds during a DNS outage.
///
/// # Errors
/// Fails if the host has no addresses or the resolver fails.
pub async fn resolve(host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
    ask_system(host, port).await.map_err(LookupError::into_io)
}

/// Calls the system's resolver, whose [`LookupError::NoSuchName`] proves nothing.
async fn ask_system(host: &str, port: u16) -> Result<Vec<SocketAddr>, LookupError> {
    if let Ok(address) = host.parse() {
        return Ok(vec![SocketAddr::new(address, port)]);
    }
    last_good::mark_asked(host);
    let host = host.to_owned();
    let found = spawn_blocking(move || {
        let hints = AddrInfoHints {
            socktype: SockType::Stream.into(),
            ..AddrInfoHints::default()
        };
        match getaddrinfo(Some(&host), Some(&port.to_string()), Some(hints)) {
            Ok(found) => {
                let found = Vec::from_iter(found.flatten().map(|info| info.sockaddr));
                if !last_good::is_reserved(&host) {
                    last_good::remember(&host, found.iter().map(SocketAddr::ip));
                }
                Ok(found)
            }
            Err(error) => Err(match error.kind() {
                LookupErrorKind::NoName | LookupErrorKind::NoData => {
                    LookupError::NoSuchName(error.into())
                }
                _ => LookupError::Failed(error.into()),
            }),
        }
    });
    found
        .await
        .map_err(|error| LookupError::Failed(error.into()))?
}

/// Decides what it means that the system's resolver has `reported` a missing name. A deleted name
/// stays deleted until it resolves, so it needs no further `confirmation`.
async fn classify(
    host: &str,
    reported: io::Error,
    confirmation: impl Future<Output = Result<(), String>>,
) -> LookupError {
    let was_deleted = last_good::recall(host).is_some_and(|entry| entry.is_deleted);
    if !was_deleted && let Err(why) = confirmation.await {
        let text = format!("{reported}, but DNS did not confirm that the name is missing: {why}");
        return LookupError::Failed(io::Error::other(text));
    }
    if !last_good::is_reserved(host) {
        last_good::mark_deleted(host);
    }
    LookupError::NoSuchName(reported)
}

/// Succeeds if the sources that this machine uses for names deny that `host` has an address.
#[cfg(feature = "dns")]
async fn confirm_denial(host: &str) -> Result<(), String> {
    // The files are read each time, because the system's resolver also notices their changes.
    let from_files = spawn_blocking(|| {
        let read = |path: &str| {
            let bytes = bounded_files::read_without_timeout(path.as_ref(), MAX_FILE_BYTES);
            String::from_utf8_lossy(&bytes.unwrap_or_default()).into_owned()
        };
        (!has_only_local_sources(&read("/etc/nsswitch.conf")))
            .then(|| crate::dns::Resolver::of_resolv_conf(&read("/etc/resolv.conf")))
    });
    match from_files.await.map_err(|error| error.to_string())? {
        Some(resolver) => resolver?.confirm_no_address(host).await,
        None => Ok(()),
    }
}

/// Believes the system's resolver, because the tower layer is built without a DNS client. Only the
/// name of a control plane without TLS is affected, and the layer keeps serving without that.
#[cfg(not(feature = "dns"))]
async fn confirm_denial(_: &str) -> Result<(), String> {
    Ok(())
}

/// Returns whether the text of `nsswitch.conf` takes host names only from sources that cannot have
/// an outage.
#[cfg(feature = "dns")]
fn has_only_local_sources(nsswitch: &str) -> bool {
    let mut lines = nsswitch.lines().filter_map(|line| line.split('#').next());
    let sources = lines.rfind(|line| line.trim_start().starts_with("hosts:"));
    sources.is_some_and(|line| {
        let mut words = line.split([':', ' ', '\t']).filter(|word| !word.is_empty());
        words.all(|word| matches!(word, "hosts" | "files" | "myhostname"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_name_that_the_system_reports_missing_is_deleted_only_once_dns_confirms_that() {
        let host = "reported.test";
        last_good::remember(host, [[127, 0, 0, 2].into()]);
        for (is_confirmed, is_deleted) in [(false, false), (true, true), (false, true)] {
            let confirmation = async { is_confirmed.then_some(()).ok_or("SERVFAIL".to_owned()) };
            let error = classify(host, io::Error::other("EAI_NONAME"), confirmation).await;
            assert_eq!(matches!(error, LookupError::NoSuchName(_)), is_deleted);
            assert_eq!(last_good::recall(host).unwrap().is_valid(), !is_deleted);
        }
    }

    #[cfg(feature = "dns")]
    #[test]
    fn only_a_machine_without_remote_sources_needs_no_confirmation() {
        for (nsswitch, is_local) in [
            ("passwd: files sss\nhosts:\tfiles myhostname # dns\n", true),
            ("hosts: files dns myhostname\n", false),
            ("hosts: files resolve [!UNAVAIL=return]\n", false),
            ("# hosts: files\n", false),
            ("", false),
        ] {
            assert_eq!(has_only_local_sources(nsswitch), is_local, "{nsswitch}");
        }
    }
}
