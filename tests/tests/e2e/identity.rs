//! Tests how real agent processes join the fleet over TLS, renew their certificates, and are
//! rejected.

use std::{
    path::{Path, PathBuf},
    process::{Command, Output},
    time::{Duration, SystemTime},
};

use e2e::{ControlPlane, FleetFile, Process, binary, eventually, get, settled};
use identity::{Authority, Folder, Holder, SigningRequest, Validity, rotation};
use rampmeter_demo::{
    backend::ScriptedBackend,
    load::{Load, Target},
};
use tempfile::TempDir;

const SOON: Duration = Duration::from_secs(20);
const DAY: Duration = Duration::from_hours(24);

/// A control plane with its own CA, and a directory for the agents' state.
struct Site {
    control_plane: ControlPlane,
    backend: ScriptedBackend,
    dir: TempDir,
}

/// An agent that was started with a join command.
struct Edge {
    process: Process,
    id: String,
    address: std::net::SocketAddr,
    admin: std::net::SocketAddr,
}

impl Site {
    async fn start() -> Self {
        Self::start_with(|_| {}).await
    }

    /// Like [`start`](Self::start), but first calls `prepare` to put files into the control plane's
    /// PKI directory.
    async fn start_with(prepare: impl FnOnce(&Folder)) -> Self {
        let dir = tempfile::tempdir().expect("a folder");
        let backend = ScriptedBackend::start(([127, 0, 0, 1], 0).into(), "us")
            .await
            .expect("a backend");
        let file = FleetFile::new(2, &["us"]).service("pay", &[("us", backend.address())]);
        let path = dir.path().join("fleet.yaml");
        file.write(&path).expect("written");
        let pki = dir.path().join("control-plane");
        prepare(&Folder::open(&pki).expect("made"));
        // As while a fleet moves to TLS, the test's own clients may still use plain text.
        let flags = ["--pki".as_ref(), pki.as_os_str(), "--insecure".as_ref()];
        let control_plane = ControlPlane::start_with(&path, "memory", flags).await;
        Self {
            control_plane: control_plane.expect("it starts"),
            backend,
            dir,
        }
    }

    fn pki(&self) -> Folder {
        Folder::open(&self.dir.path().join("control-plane")).expect("there")
    }

    fn authority(&self) -> Authority {
        let read = |name| self.pki().read(name).expect("readable").expect("there");
        Authority::open(&read("ca.pem"), &read("ca.key")).expect("they belong together")
    }

    fn state(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn rampctl(&self, arguments: &[&str]) -> Output {
        let mut command = Command::new(binary("rampctl").expect("built"));
        command
            .args(["--control-plane", &self.control_plane.url()])
            .args(arguments);
        command.env("XDG_CONFIG_HOME", self.dir.path());
        command.output().expect("it runs")
    }

    /// Runs `rampctl join create`, and returns the arguments of the agent command that it prints.
    fn invitation(&self, arguments: &[&str]) -> Vec<String> {
        let output = self.rampctl(&[&["join", "create", "--pop", "pop0"], arguments].concat());
        let command = String::from_utf8(output.stdout).expect("text");
        let mut words = command.split_whitespace().map(str::to_owned);
        assert_eq!(words.next().as_deref(), Some("gateway-agent"), "{command}");
        words.take_while(|word| word != "--state-dir").collect()
    }

    /// Starts an agent with the arguments `join` and the state directory `state`.
    fn launch(&self, join: &[String], state: &Path) -> Process {
        let mut command = Command::new(binary("gateway-agent").expect("built"));
        command.args(join).arg("--state-dir").arg(state);
        command.args(["--listen", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
        Process::start("edge", &mut command).expect("it starts")
    }

    async fn connected(&self, mut process: Process) -> Edge {
        let line = process.line(" listening on ").await.expect("it listens");
        let words: Vec<_> = line.split([' ', ',']).collect();
        let id = words[1].to_owned();
        let edge = Edge {
            id: id.clone(),
            address: words[4].parse().expect("an address"),
            admin: words[8].parse().expect("an address"),
            process,
        };
        eventually("the agent is in sync", SOON, || async {
            let agents = self.control_plane.api().await.ok()?.agents().await.ok()?;
            settled(agents.iter().any(|agent| agent.name == id && agent.in_sync))
        })
        .await;
        edge
    }

    /// Waits until `rampctl agents` lists a rejected agent with a reason that contains `reason`.
    async fn refuses(&self, reason: &str) {
        eventually("the agent is refused", SOON, || async {
            let listed = self.rampctl(&["agents"]);
            let listed = String::from_utf8_lossy(&listed.stdout).into_owned();
            settled(listed.contains("REJECTED") && listed.contains(reason))
        })
        .await;
    }
}

/// Asserts that the metrics `page` reports a certificate that expires in a week, as a new one does.
fn expires_in_a_week(page: &str, program: &str) {
    let name = format!("{program}_certificate_expires_seconds ");
    let expires = page.lines().find_map(|line| line.strip_prefix(&name));
    let expires: u64 = expires.expect("listed").parse().expect("a number");
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let left = expires.saturating_sub(now.expect("after 1970").as_secs());
    assert!((6 * 86_400..=7 * 86_400).contains(&left), "{left} s");
}

fn revoked_agent(state: &Path) -> String {
    let id = std::fs::read_to_string(state.join("agent-id"));
    id.expect("it is kept").trim().to_owned()
}

fn certificate(by: &Authority, holder: &Holder, validity: Validity) -> String {
    let request = SigningRequest::new().expect("made");
    let certificate = by.certify(&request.pem, holder, &[], validity);
    certificate.expect("signed") + &request.key
}

/// An external CA such as a team might run, which is independent of Rampmeter.
struct OwnAuthority {
    issuer: rcgen::CertifiedIssuer<'static, rcgen::KeyPair>,
}

impl OwnAuthority {
    fn create() -> Self {
        let mut params = rcgen::CertificateParams::default();
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
        let name = "Example Ltd";
        params
            .distinguished_name
            .push(rcgen::DnType::CommonName, name);
        let key = rcgen::KeyPair::generate().expect("a key");
        let issuer = rcgen::CertifiedIssuer::self_signed(params, key);
        Self {
            issuer: issuer.expect("signed"),
        }
    }

    /// Writes a certificate for `uri`, its key and the CA certificate into `folder`.
    fn equip(&self, folder: &Folder, uri: &str) {
        let key = rcgen::KeyPair::generate().expect("a key");
        let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).expect("a name");
        let uri = uri.try_into().expect("ASCII");
        params.subject_alt_names.push(rcgen::SanType::URI(uri));
        let certificate = params.signed_by(&key, &self.issuer).expect("signed");
        let files = [
            ("ca.pem", self.issuer.pem()),
            ("cert.pem", certificate.pem()),
            ("key.pem", key.serialize_pem()),
        ];
        for (name, pem) in files {
            folder.write(name, pem).expect("written");
        }
    }
}

fn edge(pop: &str, id: &str) -> Holder {
    format!("/pop/{pop}/agent/{id}").parse().expect("an agent")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pop_joins_by_the_printed_command_and_restarts_by_it_when_the_token_is_spent() {
    let site = Site::start().await;
    let join = site.invitation(&["--uses", "1"]);
    let first = site.connected(site.launch(&join, &site.state("one"))).await;
    assert!(
        first.id.starts_with("pop0-"),
        "the token names the POP: {}",
        first.id
    );
    let page = get(first.admin, "/metrics").await.expect("a page");
    expires_in_a_week(&page.body, "rampmeter_agent");

    let mut second = site.launch(&join, &site.state("two"));
    second
        .line("used up")
        .await
        .expect("it says why it cannot join");
    site.refuses("used up (1 of 1)").await;

    let id = first.id.clone();
    drop(first);
    let again = site.connected(site.launch(&join, &site.state("one"))).await;
    assert_eq!(again.id, id);
    drop(again);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_agent_goes_and_returns_with_a_new_token() {
    let site = Site::start().await;
    let join = site.invitation(&[]);
    let state = site.state("one");
    let mut agent = site.connected(site.launch(&join, &state)).await;
    // Token times have a resolution of one second, and these three commands together take less than
    // that.
    let before = site.invitation(&[]);
    let revoked = site.rampctl(&["revoke", "agent", &agent.id, "--reason", "INC-42"]);
    let after = site.invitation(&[]);
    assert!(revoked.status.success());
    agent
        .process
        .line("INC-42; the agent needs a new join token")
        .await
        .expect("it says why");
    site.refuses("INC-42").await;
    drop(agent);
    // A token created before the revocation is rejected, even with an empty state directory.
    let id = revoked_agent(&state);
    let again = [&before[..], &["--id".to_owned(), id]].concat();
    let mut agent = site.launch(&again, &site.state("two"));
    agent
        .line("INC-42; create a new token")
        .await
        .expect("it says why");
    drop(agent);
    site.connected(site.launch(&after, &state)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_are_listed_without_their_secrets_and_say_when_they_are_revoked() {
    let site = Site::start().await;
    let printed = |args: &[&str]| String::from_utf8(site.rampctl(args).stdout).expect("text");
    let secret = printed(&["token", "create", "--name", "ana", "--role", "viewer"]);
    site.invitation(&[]);
    let listed = printed(&["token", "list"]);
    let rows: Vec<Vec<_>> = listed
        .lines()
        .map(|line| line.split_whitespace().collect())
        .collect();
    assert_eq!(
        [&rows[1][1..4], &rows[2][2..4]],
        [&["ana", "viewer", "in"][..], &["join", "in"]]
    );
    assert!(!listed.contains(secret.trim()));
    printed(&["revoke", "token", rows[1][0], "--reason", "it leaked"]);
    assert_eq!(printed(&["token", "list"]).matches("revoked").count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_was_off_for_80_days_comes_back_by_itself() {
    let site = Site::start().await;
    let now = SystemTime::now();
    let then = Validity {
        from: now - 87 * DAY,
        until: now - 80 * DAY,
    };
    let state = site.state("one");
    let folder = Folder::open(&state.join("pki")).expect("made");
    let authority = site.authority();
    let old = certificate(&authority, &edge("pop0", "edge-1"), then);
    folder.write("cert.pem", &old).expect("written");
    folder.write("ca.pem", authority.pem()).expect("written");
    let url = site.control_plane.url().replace("http:", "https:");
    let arguments = ["--control-plane", &url, "--id", "edge-1", "--pop", "pop0"];
    let arguments = arguments.map(str::to_owned);
    site.connected(site.launch(&arguments, &state)).await;
    assert_ne!(folder.read("cert.pem").expect("readable"), Some(old));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_certificate_and_another_agents_name_are_refused_at_both_ends() {
    let site = Site::start().await;
    let now = SystemTime::now();
    let ours = site.authority();
    let (stranger, _) = Authority::create(now).expect("made");
    let url = site.control_plane.url().replace("http:", "https:");
    let name = edge("pop0", "edge-1");
    let cases = [
        (
            "foreign",
            &stranger,
            "edge-1",
            "not signed by this fleet's CA",
        ),
        (
            "other",
            &ours,
            "edge-2",
            "but this agent runs as agent edge-2",
        ),
    ];
    for (state, signer, id, why) in cases {
        let state = site.state(state);
        let folder = Folder::open(&state.join("pki")).expect("made");
        let pem = certificate(signer, &name, Validity::of_machine(now));
        folder.write("cert.pem", pem).expect("written");
        folder.write("ca.pem", ours.pem()).expect("written");
        let arguments = ["--control-plane", &url, "--id", id, "--pop", "pop0"];
        let mut agent = site.launch(&arguments.map(str::to_owned), &state);
        agent.line(why).await.expect("it says why");
    }
    site.refuses("not signed by this fleet's CA").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_authority_is_replaced_under_load_and_no_request_fails() {
    let site = Site::start().await;
    let join = site.invitation(&[]);
    let state = site.state("one");
    let agent = site.connected(site.launch(&join, &state)).await;
    // A second agent joins and then stays offline while the CA is replaced.
    drop(site.connected(site.launch(&join, &site.state("off"))).await);
    let kept = Folder::open(&state.join("pki")).expect("there");
    let trusts = |roots: identity::Roots| {
        let kept = &kept;
        async move {
            eventually("the agent trusts the same authorities", SOON, || async {
                settled(kept.read("ca.pem").ok()?.as_deref() == Some(roots.pem()))
            })
            .await;
        }
    };
    let load = Load {
        rate: 100.0,
        path: "/pay/".to_owned(),
        ..Load::new(vec![Target::new("edge", agent.address)])
    };
    let traffic = load.start();
    trusts(rotation::prepare(&site.pki()).expect("made")).await;
    let before = kept.read("cert.pem").expect("readable");
    trusts(rotation::switch(&site.pki()).expect("switched")).await;
    eventually("the certificate is renewed", SOON, || async {
        settled(kept.read("cert.pem").ok()? != before)
    })
    .await;
    site.connected(site.launch(&join, &site.state("off"))).await;
    trusts(rotation::finish(&site.pki()).expect("done")).await;
    eventually("enough requests have arrived", SOON, || async {
        settled(site.backend.receipts().count() > 100)
    })
    .await;
    let records = traffic.stop().await;
    let failed = records.iter().filter(|record| !record.is_served());
    assert_eq!((failed.count(), records.len() > 100), (0, true));
    drop(agent);
    // The agent can reconnect because its certificate is from the new CA.
    let url = site.control_plane.url().replace("http:", "https:");
    let arguments = ["--control-plane", &url, "--pki"].map(str::to_owned);
    let pki = state.join("pki").display().to_string();
    site.connected(site.launch(&[&arguments[..], &[pki]].concat(), &state))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_that_has_joined_serves_though_its_certificate_is_damaged() {
    let site = Site::start().await;
    let join = site.invitation(&[]);
    let state = site.state("one");
    let agent = site.connected(site.launch(&join, &state)).await;
    eventually("the configuration is kept", SOON, || async {
        settled(state.join("config").exists())
    })
    .await;
    drop(agent);
    std::fs::write(state.join("pki/cert.pem"), "").expect("written");
    let url = site.control_plane.url().replace("http:", "https:");
    let arguments = ["--control-plane", &url].map(str::to_owned);
    let mut agent = site.launch(&arguments, &state);
    let line = agent.line(" listening on ").await.expect("it serves");
    let address = line.split([' ', ',']).nth(4).expect("an address");
    let reply = get(address.parse().expect("an address"), "/pay/").await;
    assert_eq!(reply.expect("an answer").status, 200);
}

#[tokio::test(flavor = "multi_thread")]
async fn with_insecure_plain_text_works_beside_tls() {
    let site = Site::start().await;
    let reply = get(site.control_plane.http, "/metrics")
        .await
        .expect("a page");
    assert_eq!(reply.status, 200);
    expires_in_a_week(&reply.body, "rampmeter_control");
    let url = site.control_plane.url();
    let arguments = ["--control-plane", &url, "--pop", "pop1"].map(str::to_owned);
    site.connected(site.launch(&arguments, &site.state("plain")))
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_team_with_its_own_authority_needs_no_tokens() {
    let authority = OwnAuthority::create();
    let uri = "spiffe://prod.example/control-plane/a";
    let site = Site::start_with(|folder| authority.equip(folder, uri)).await;
    let url = site.control_plane.url().replace("http:", "https:");
    let launch = |name: &str, uri: &str| {
        let folder = Folder::open(&site.state(name)).expect("made");
        authority.equip(&folder, uri);
        let pki = folder.path("").display().to_string();
        let arguments = ["--control-plane", &url, "--pki", &pki].map(str::to_owned);
        site.launch(&arguments, &site.state(&format!("{name}-state")))
    };
    let agent = launch("one", "spiffe://prod.example/pop/pop0/agent/edge-1");
    assert_eq!(site.connected(agent).await.id, "edge-1");

    let mut other = launch("two", "spiffe://test.example/pop/pop0/agent/edge-2");
    let why = "the certificate is for trust domain prod.example, but this fleet uses test.example";
    other.line(why).await.expect("it says why");

    let folder = Folder::open(&site.state("ana")).expect("made");
    authority.equip(&folder, "spiffe://prod.example/role/operator/ana");
    let path = |name| folder.path(name).display().to_string();
    let drain = [
        "drain",
        "us",
        "--for",
        "60s",
        "--reason",
        "a test",
        "--break-glass",
    ];
    let told = Command::new(binary("rampctl").expect("built"))
        .args(["--control-plane", &url, "--ca", &path("ca.pem")])
        .args(["--cert", &path("cert.pem"), "--key", &path("key.pem")])
        .args(drain)
        .output()
        .expect("it runs");
    assert!(told.status.success(), "{told:?}");
    let events = String::from_utf8(site.rampctl(&["events"]).stdout).expect("text");
    assert!(events.contains("ana"), "{events}");
}
