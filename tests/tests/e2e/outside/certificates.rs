//! Tests certificates that an external issuer writes and renews.

use std::time::Duration;

use e2e::{eventually, settled};
use test_support::until;

use super::{
    issuer::{EARLIER, Issuer, LATER, unix_time},
    site::{Site, refuses, says},
};

const PORTS: &str = "--listen 127.0.0.1:0 --http 127.0.0.1:0";

#[tokio::test]
async fn a_folder_that_is_filled_late_gets_no_authority_of_ours() {
    let site = Site::new();
    let mut plane = site.spawn(&format!("control-plane --pki pki --wait-for-pki {PORTS}"));
    plane.line("waiting for --pki").await.unwrap();
    Issuer::new().issue(&site, "pki", "control-plane/a", LATER);
    plane.line("listening on").await.unwrap();
    assert!(!site.path("pki/ca.key").exists());
}

#[tokio::test]
async fn an_issuers_files_replace_an_authority_that_was_made_before_they_came() {
    let site = Site::new();
    let mut plane = site.control_plane("--pki pki").await;
    Issuer::new().issue(&site, "pki", "control-plane/a", LATER);
    plane.process.line("loaded new certificates").await.unwrap();
    says(Ok(site.admin(&plane, "whoami")), "admin@a, admin");
}

#[tokio::test]
async fn an_expired_certificate_at_the_start_is_worth_another_start() {
    let site = Site::new();
    Issuer::new().issue(&site, "pki", "control-plane/a", EARLIER);
    let mut plane = site.spawn(&format!("control-plane --pki pki {PORTS}"));
    assert_eq!(
        plane.exit(test_support::SOON).await.unwrap().code(),
        Some(1)
    );
}

#[tokio::test]
async fn the_http_port_takes_the_certificates_of_people_only() {
    let site = Site::new();
    let issuer = Issuer::new();
    issuer.issue(&site, "pki", "control-plane/a", LATER);
    let plane = site.control_plane("--pki pki --require-tls").await;
    let url = format!(
        "--cacert c/ca.crt --cert c/tls.crt --key c/tls.key https://127.0.0.1:{}",
        plane.http
    );
    issuer.issue(&site, "c", "role/viewer/ana", LATER);
    says(
        site.curl(&format!("{url}/metrics")),
        &format!("{{file=\"pki/tls.crt\"}} {LATER}"),
    );
    says(
        site.curl(&format!(
            "{url}/rampmeter.v1.FleetService/GetFleet --json {{}}"
        )),
        "replicas",
    );
    for holder in ["pop/p/agent/a", "control-plane/a"] {
        issuer.issue(&site, "c", holder, LATER);
        refuses(
            site.curl(&format!("{url}/metrics")),
            "needs the role viewer",
        );
    }
}

#[tokio::test]
async fn a_revoked_agent_stays_out_after_its_renewal_until_an_admin_lets_it_in() {
    let site = Site::new();
    let issuer = Issuer::new();
    issuer.issue(&site, "pki", "control-plane/a", LATER);
    issuer.issue(&site, "a", "pop/p/agent/a", LATER);
    let plane = site.control_plane("--pki pki --require-tls").await;
    let flags = format!("--pki a --control-plane https://127.0.0.1:{}", plane.port);
    let agent = site.agent(&flags).await;
    issuer.issue(&site, "a", "pop/p/agent/a", EARLIER);
    assert_eq!(
        site.metric(&agent, "agent_certificate_expires"),
        Some(LATER),
        "the valid one stays"
    );

    site.admin(&plane, "revoke agent a --reason stolen");
    drop(agent);
    let revoked = unix_time();
    until("certificates begin after the revocation", || {
        unix_time() > revoked
    })
    .await;
    issuer.issue(&site, "a", "pop/p/agent/a", LATER);
    let mut agent = site.spawn(&format!(
        "gateway-agent {flags} --listen 127.0.0.1:0 --admin 127.0.0.1:0"
    ));
    agent.line("rampctl revoke lift agent/a").await.unwrap();
    site.admin(&plane, "revoke lift agent/a --reason found");
    eventually("it is back", Duration::from_secs(60), async || {
        settled(agent.output().contains("connected to the control plane"))
    })
    .await;
}
