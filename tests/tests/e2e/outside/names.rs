//! Tests host names that resolve to several addresses, using a hosts file that the test writes.

use std::{collections::BTreeSet, net::TcpListener};

use test_support::{free_port, until};

use super::site::{FLEET, Server, Site, token_in};

/// Returns a site in which `many.test` resolves to `addresses`.
fn site_with(addresses: &[String]) -> Site {
    let mut site = Site::new();
    site.write(
        "hosts",
        Vec::from_iter(
            addresses
                .iter()
                .map(|address| format!("{address} many.test\n")),
        )
        .concat(),
    );
    site.env
        .push(("LD_PRELOAD", "libnss_wrapper.so".to_owned()));
    site.env.push((
        "NSS_WRAPPER_HOSTS",
        site.path("hosts").display().to_string(),
    ));
    site
}

#[tokio::test]
async fn every_agent_skips_only_the_address_that_fails_its_health_checks() {
    let pods = [1, 2, 3].map(|nth| format!("127.0.0.{nth}"));
    // Nothing listens on the IPv6 address, which must not be reported to the fleet as a problem.
    let site = site_with(&[&pods[..], &["::1".to_owned()]].concat());
    let port = free_port();
    let listen = pods
        .each_ref()
        .map(|pod| format!("listen {pod}:{port};"))
        .concat();
    let health =
        "location /health { if (-f $document_root/$server_addr) { return 503; } return 200; }";
    let requests = "location / { return 200 '$server_addr '; }";
    let _nginx = site
        .nginx(
            port,
            &format!("server {{ {listen} root .; {health} {requests} }}"),
        )
        .await;
    let check =
        "    health_check: {path: /health, interval: 500ms, timeout: 450ms, probers_per_pop: 1}";
    site.write(
        "fleet.yaml",
        FLEET.replace("127.0.0.1:1", &format!("many.test:{port}")) + check,
    );
    let plane = site.control_plane("").await;
    let flags = format!("--pop p --control-plane http://127.0.0.1:{}", plane.port);
    let agents = [site.agent(&flags).await, site.agent(&flags).await];
    let uses = |agent: &Server, pods: &[String]| {
        let answers = site
            .curl(&format!("127.0.0.1:{}/[1-100]", agent.port))
            .unwrap();
        BTreeSet::from_iter(answers.split_whitespace())
            .into_iter()
            .eq(pods)
    };
    site.write(&pods[0], "fails");
    until("both skip it", || {
        agents.iter().all(|agent| uses(agent, &pods[1..]))
    })
    .await;
    until("the control plane names it", || {
        site.rampctl("http", plane.port, "-o json explain s/r")
            .is_ok_and(|text| text.contains("(1 of 4), such as 127.0.0.1"))
    })
    .await;
    std::fs::remove_file(site.path(&pods[0])).unwrap();
    until("both use it again", || {
        agents.iter().all(|agent| uses(agent, &pods))
    })
    .await;
}

#[tokio::test]
async fn agents_and_rampctl_reach_a_control_plane_whose_first_address_is_silent() {
    let site = site_with(&["127.0.0.2", "127.0.0.1"].map(str::to_owned));
    let plane = site.control_plane("--pki pki").await;
    let _silent = TcpListener::bind(("127.0.0.2", plane.port)).unwrap();
    let name = format!("many.test:{}", plane.port);
    let join = site.run(&format!(
        "rampctl --local-pki pki --control-plane https://{name} join create --pop p"
    ));
    let agent = site
        .agent(&format!(
            "--state-dir a --join {}@{name}",
            token_in(&join.unwrap())
        ))
        .await;
    assert_eq!(site.metric(&agent, "agent_stream_up"), Some(1));
}
