use std::io;

use fleet_config::Ejection;
use tokio::time::sleep;

use super::*;

const SECOND: Duration = Duration::from_secs(1);

fn address(last: u8) -> SocketAddr {
    ([127, 0, 0, last], 80).into()
}

fn missing() -> Resolved {
    Err(LookupError::NoSuchName(io::Error::other("NXDOMAIN")))
}

fn failed() -> Resolved {
    Err(LookupError::Failed(io::Error::other("SERVFAIL")))
}

/// An agent that has just started, and has saved the address 127.0.0.2 for each of its names. The
/// table of saved addresses belongs to the process, so each test uses names of its own.
struct Agent {
    names: RefCell<Names>,
    backends: Vec<(Endpoint, Addresses)>,
}

impl Agent {
    fn new(scheme: Scheme, name: &str, count: usize) -> Self {
        let backend = |nth| {
            let host = format!("{nth:03}.{name}.test");
            last_good::remember(&host, [address(2).ip()]);
            let endpoint = Endpoint {
                scheme,
                host,
                port: 80,
            };
            let addresses = Addresses::default();
            addresses.configure(std::slice::from_ref(&endpoint), Ejection::default(), false);
            (endpoint, addresses)
        };
        Self {
            names: RefCell::default(),
            backends: (0..count).map(backend).collect(),
        }
    }

    /// Resolves all names at a DNS server that gives `answer` after `delay`.
    async fn resolve(&self, delay: Duration, answer: impl Fn() -> Resolved) {
        let users = self.backends.iter();
        let users = Users::from_iter(users.map(|(name, one)| (name.clone(), vec![one])));
        let lookup = async |_: &Endpoint| {
            sleep(delay).await;
            answer()
        };
        let mut names = self.names.take();
        names.resolve_with(&users, lookup).await;
        self.names.replace(names);
    }

    /// Resolves all names, and returns the last name's address as it was `at` some time meanwhile.
    async fn during(
        &self,
        at: Duration,
        delay: Duration,
        answer: impl Fn() -> Resolved,
    ) -> Option<SocketAddr> {
        let meanwhile = async {
            sleep(at).await;
            self.address()
        };
        tokio::join!(meanwhile, self.resolve(delay, answer)).0
    }

    fn last(&self) -> &(Endpoint, Addresses) {
        self.backends.last().expect("a backend")
    }

    fn address(&self) -> Option<SocketAddr> {
        self.last().1.targets()[0].address
    }

    fn is_urgent(&self) -> bool {
        self.names.borrow().failing[&self.last().0].is_urgent
    }
}

#[tokio::test(start_paused = true)]
async fn slow_dns_is_awaited_unless_tls_proves_the_saved_address() {
    let slow = 5 * SECOND + SECOND / 2;
    for (scheme, name, meanwhile) in [
        (Scheme::Http, "plain", None),
        (Scheme::Https, "tls", Some(address(2))),
    ] {
        let agent = Agent::new(scheme, name, 3 * AT_A_TIME);
        let moved = || Ok(vec![address(3)]);
        assert_eq!(
            agent.during(3 * slow - SECOND, slow, moved).await,
            meanwhile
        );
        assert_eq!(agent.address(), Some(address(3)));
    }
    let agent = Agent::new(Scheme::Http, "deleted", 1);
    assert_eq!(agent.during(slow - SECOND, slow, missing).await, None);
    agent.resolve(SECOND, failed).await;
    assert_eq!(agent.address(), None, "the name is still deleted");
}

#[tokio::test(start_paused = true)]
async fn silent_dns_gives_all_names_their_saved_addresses_after_one_timeout() {
    let agent = Agent::new(Scheme::Http, "silent", 5 * AT_A_TIME);
    let meanwhile = agent.during(SILENT_AFTER + SECOND, 100 * SECOND, missing);
    assert_eq!(meanwhile.await, Some(address(2)));
}

#[tokio::test(start_paused = true)]
async fn a_saved_address_serves_while_dns_fails_and_goes_at_the_first_denial() {
    let agent = Agent::new(Scheme::Http, "failing", 1);
    agent.resolve(SECOND, failed).await;
    assert_eq!(agent.address(), Some(address(2)));
    assert!(agent.is_urgent());
    let _connection = agent.last().1.targets()[0].established(clock::instant());
    sleep(3600 * SECOND).await;
    agent.resolve(SECOND, failed).await;
    assert_eq!(agent.address(), Some(address(2)));
    assert!(!agent.is_urgent());
    agent.resolve(SECOND, missing).await;
    assert_eq!(agent.address(), None);
    assert!(agent.is_urgent());
}

#[tokio::test(start_paused = true)]
async fn a_response_that_arrives_after_the_timeout_still_counts() {
    let agent = Agent::new(Scheme::Http, "late", 1);
    let host = &agent.last().0.host;
    agent.resolve(100 * SECOND, failed).await;
    last_good::remember(host, [address(3).ip()]);
    let soon = || agent.during(SECOND, 100 * SECOND, failed);
    assert_eq!(soon().await, Some(address(3)));
    last_good::mark_deleted(host);
    assert_eq!(soon().await, None);
}

#[test]
fn a_name_is_deleted_when_dns_keeps_saying_so_and_never_because_dns_fails() {
    let start = Instant::now();
    let mut failing = Failing::new(start);
    let later = start + 100 * GONE_AFTER;
    assert_eq!(failing.doubt(false, false, later), None);
    assert_eq!(failing.doubt(false, true, later), Some(Doubt::Expired));
    assert_eq!(failing.doubt(true, false, later), Some(Doubt::Missing));
    let gone = failing.doubt(true, false, later + GONE_AFTER);
    assert_eq!(gone, Some(Doubt::Deleted));
}
