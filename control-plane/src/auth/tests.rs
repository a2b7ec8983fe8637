use std::assert_matches;
use std::time::Duration;

use fleet_rules::{AgentId, PopId};
use identity::{Authority, Certificate, Claims, PersonToken, Role, SigningRequest, Validity};
use prost::Message;
use prost_types::FileDescriptorSet;
use rustls::pki_types::{CertificateDer, pem::PemObject};
use tonic::Code;

use super::{
    rules::{Need, need},
    *,
};
use crate::store::Revocation;

const DAY: Duration = Duration::from_hours(24);
const CONNECT: &str = "/rampmeter.v1.AgentService/Connect";
const RENEW: &str = "/rampmeter.v1.IdentityService/Renew";
const STATUS: &str = "/rampmeter.v1.FleetService/GetFleet";
const OVERRIDE: &str = "/rampmeter.v1.OperatorService/OverrideBackend";
const APPLY: &str = "/rampmeter.v1.OperatorService/ApplyConfig";

struct Fleet {
    access: Access,
    authority: Authority,
    _dir: tempfile::TempDir,
}

fn fleet(is_insecure: bool) -> Fleet {
    let dir = tempfile::tempdir().expect("a folder");
    let options = AccessOptions {
        pki: Some(dir.path()),
        name: "cp-a",
        addresses: vec!["cp-a.example:7700".to_owned()],
        listen: [127, 0, 0, 1].into(),
        is_insecure,
    };
    let access = Access::open(options).expect("a new authority");
    let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect("made");
    let authority = Authority::open(&read("ca.pem"), &read("ca.key"));
    Fleet {
        access,
        authority: authority.expect("it belongs together"),
        _dir: dir,
    }
}

fn edge() -> Holder {
    Holder::Agent {
        pop: PopId::new("fra1").expect("a name"),
        agent: AgentId::new("edge-1").expect("a name"),
    }
}

fn signed(by: &Authority, at: SystemTime) -> Vec<CertificateDer<'static>> {
    let request = SigningRequest::new().expect("made");
    let pem = by.certify(&request.pem, &edge(), &[], Validity::of_machine(at));
    vec![CertificateDer::from_pem_slice(pem.expect("signed").as_bytes()).expect("a certificate")]
}

impl Fleet {
    fn peer(&self, address: [u8; 4], chain: &[CertificateDer<'_>]) -> Peer {
        let pki = self.access.pki.as_ref().expect("it has one");
        Peer {
            address: Some((address, 50_000).into()),
            proof: Proof::of(Some(chain), &pki.current().roots, SystemTime::now()),
        }
    }

    fn token(&self, role: Role) -> String {
        let token = PersonToken::new("ana", role, SystemTime::now() + DAY);
        token.sign(&self.authority).expect("signed").to_string()
    }

    fn ask(&self, path: &str, peer: &Peer, token: Option<&str>) -> Result<Who, (Code, String)> {
        let mut headers = HeaderMap::new();
        if let Some(token) = token {
            let value = format!("Bearer {token}").parse().expect("ASCII");
            headers.insert(header::AUTHORIZATION, value);
        }
        let answer = self
            .access
            .authorise(path, &headers, peer, SystemTime::now());
        answer.map_err(|status| (status.code(), status.message().to_owned()))
    }
}

fn plain(address: [u8; 4]) -> Peer {
    Peer {
        address: Some((address, 50_000).into()),
        proof: Proof::Plain,
    }
}

const HERE: [u8; 4] = [127, 0, 0, 1];
const THERE: [u8; 4] = [10, 0, 0, 9];

fn without_pki() -> Fleet {
    let mut fleet = fleet(false);
    fleet.access.pki = None;
    fleet
}

#[test]
fn without_pki_this_machine_may_speak_plain_text_and_others_may_not() {
    let fleet = without_pki();
    for path in [CONNECT, STATUS, OVERRIDE, APPLY] {
        assert_eq!(
            fleet.ask(path, &plain(HERE), None),
            Ok(Who::Anybody),
            "{path}"
        );
        let (code, why) = fleet
            .ask(path, &plain(THERE), None)
            .expect_err("from elsewhere");
        assert!(
            code == Code::Unauthenticated && why.contains("https://"),
            "{why}"
        );
    }
    let health = "/grpc.health.v1.Health/Check";
    assert_eq!(fleet.ask(health, &plain(THERE), None), Ok(Who::Anybody));
    let mapped = Peer {
        address: Some("[::ffff:127.0.0.1]:1".parse().expect("an address")),
        proof: Proof::Plain,
    };
    assert!(fleet.ask(STATUS, &mapped, None).is_ok());
}

#[test]
fn on_a_trusted_network_everybody_may() {
    assert_eq!(
        fleet(true).ask(OVERRIDE, &plain(THERE), None),
        Ok(Who::Anybody)
    );
}

#[test]
fn a_role_may_do_what_those_below_it_may() {
    let fleet = fleet(false);
    let nobody = fleet.peer(THERE, &[]);
    assert!(fleet.ask(STATUS, &nobody, None).is_err());
    for (role, may) in [(Role::Viewer, 1), (Role::Operator, 2), (Role::Admin, 3)] {
        let token = fleet.token(role);
        let allowed = [STATUS, OVERRIDE, APPLY].map(|path| fleet.ask(path, &nobody, Some(&token)));
        assert_eq!(
            allowed.iter().filter(|a| a.is_ok()).count(),
            may,
            "{role}: {allowed:?}"
        );
        let as_agent = fleet.ask(CONNECT, &nobody, Some(&token));
        assert_matches!(as_agent, Err((Code::PermissionDenied, _)));
    }
    let wrong = fleet.ask(STATUS, &nobody, Some("rmt1.a.b.c"));
    assert_matches!(wrong, Err((Code::Unauthenticated, _)));
}

#[test]
fn an_agent_needs_a_valid_certificate_and_can_renew_one_that_expired_lately() {
    let fleet = fleet(false);
    let now = SystemTime::now();
    let ours = fleet.peer(THERE, &signed(&fleet.authority, now));
    let who = fleet.ask(CONNECT, &ours, None).expect("ours");
    assert_eq!(who.holder(), Some(&edge()));
    assert!(
        fleet.ask(STATUS, &ours, None).is_err(),
        "an agent is no person"
    );

    for (days, renewable) in [(80, true), (100, false)] {
        let late = fleet.peer(THERE, &signed(&fleet.authority, now - days * DAY));
        let (_, why) = fleet.ask(CONNECT, &late, None).expect_err("it has expired");
        assert!(why.contains("expired"), "{why}");
        assert_eq!(
            fleet.ask(RENEW, &late, None).is_ok(),
            renewable,
            "{days} days"
        );
    }
    let (stranger, _) = Authority::create(now).expect("made");
    let foreign = fleet.peer(THERE, &signed(&stranger, now));
    for path in [CONNECT, RENEW] {
        let (_, why) = fleet.ask(path, &foreign, None).expect_err("foreign");
        assert!(why.contains("not signed by this fleet's CA"), "{why}");
    }
}

#[test]
fn what_was_revoked_does_not_count_and_what_came_after_does() {
    let fleet = fleet(false);
    let now = SystemTime::now();
    let old = fleet.peer(THERE, &signed(&fleet.authority, now));
    let at = now + Duration::from_secs(1);
    let mut record = AccessRecord::default();
    let revocation = Revocation {
        at,
        until: now + DAY,
        actor: "ana".to_owned(),
        reason: "stolen".to_owned(),
    };
    record
        .revocations
        .insert("agent/edge-1".to_owned(), revocation);
    fleet.access.record.send_replace(Arc::new(record));
    for path in [CONNECT, RENEW] {
        let (_, why) = fleet.ask(path, &old, None).expect_err("revoked");
        assert!(why.contains("revoked by ana: stolen"), "{why}");
    }
    let request = SigningRequest::new().expect("made");
    let validity = Validity::of_machine(now).after(at);
    let pem = fleet
        .authority
        .certify(&request.pem, &edge(), &[], validity)
        .expect("signed");
    let certificate = Certificate::from_pem(pem.as_bytes()).expect("ours");
    let new = Peer {
        address: None,
        proof: Proof::Certificate(Arc::new(certificate)),
    };
    assert!(fleet.ask(CONNECT, &new, None).is_ok());
}

#[test]
fn a_token_that_is_revoked_by_its_id_ends_though_its_makers_clock_was_ahead() {
    let fleet = fleet(false);
    let now = SystemTime::now();
    let token = PersonToken::new("ana", Role::Admin, now + DAY);
    let revocation = Revocation {
        at: now - Duration::from_secs(10),
        until: now + DAY,
        actor: "ben".to_owned(),
        reason: "pasted".to_owned(),
    };
    let mut record = AccessRecord::default();
    let subject = format!("token/{}", token.id);
    record.revocations.insert(subject, revocation);
    fleet.access.record.send_replace(Arc::new(record));
    let token = token.sign(&fleet.authority).expect("signed").to_string();
    let asked = fleet.ask(STATUS, &fleet.peer(HERE, &[]), Some(&token));
    let (_, why) = asked.expect_err("revoked");
    assert!(why.contains("revoked by ben: pasted"), "{why}");
}

#[test]
fn every_call_has_a_rule() {
    let descriptors = FileDescriptorSet::decode(rampmeter_api::DESCRIPTOR_SET).expect("ours");
    let mut open = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            for method in &service.method {
                let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                if need(&path) == Need::Nothing {
                    open.push(method.name().to_owned());
                }
            }
        }
    }
    assert_eq!(open, ["Join", "GetCaller"], "open to everybody");
    assert_eq!(need("/rampmeter.v1.NewService/Do"), Need::Role(Role::Admin));
    assert_eq!(
        need("/rampmeter.v1.IdentityService/CreateToken"),
        Need::Role(Role::Admin)
    );
}

#[test]
fn an_authority_is_made_once_and_half_of_one_is_named() {
    let dir = tempfile::tempdir().expect("a folder");
    let open = |name: &str| Pki::open(dir.path(), name, &[]);
    let first = open("a").expect("made").current().roots.fingerprints();
    assert_eq!(
        open("b").expect("shared").current().roots.fingerprints(),
        first
    );
    std::fs::remove_file(dir.path().join("ca.pem")).expect("removed");
    let error = open("a").err().expect("there is a key alone");
    assert!(error.contains("ca.pem is missing"), "{error}");
}

#[test]
fn a_sidecar_and_a_proxy_that_says_so_are_not_this_machine() {
    let fleet = without_pki();
    let now = SystemTime::now();
    let forwarded = HeaderMap::from_iter([(header::VIA, "1.1 proxy".parse().unwrap())]);
    for (peer, headers) in [
        (plain(THERE), HeaderMap::new()),
        (plain([127, 0, 0, 6]), HeaderMap::new()),
        (plain(HERE), forwarded),
    ] {
        for path in [CONNECT, STATUS, APPLY] {
            assert!(fleet.access.authorise(path, &headers, &peer, now).is_err());
        }
        assert!(
            fleet
                .access
                .authorise_page("/metrics", &headers, &peer, now)
                .is_err()
        );
    }
}

#[test]
fn with_pki_no_call_is_open_to_plain_text_even_with_a_token() {
    let mut fleet = fleet(false);
    let token = fleet.token(Role::Admin);
    for service in rampmeter_api::json::pool().services() {
        for method in service.methods() {
            let path = format!("/{}/{}", service.full_name(), method.name());
            for token in [None, Some(&*token)] {
                assert!(fleet.ask(&path, &plain(HERE), token).is_err(), "{path}");
            }
        }
    }
    assert!(
        fleet
            .ask("/grpc.health.v1.Health/Check", &plain(THERE), None)
            .is_ok()
    );
    fleet.access.has_public_metrics = true;
    let page = |path| {
        fleet
            .access
            .authorise_page(path, &HeaderMap::new(), &plain(HERE), SystemTime::now())
            .is_ok()
    };
    assert_eq!(
        ["/readyz", "/metrics", "/", "/grpc.health.v1.Health/Check"].map(page),
        [true, true, false, false]
    );
}
