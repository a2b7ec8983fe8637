//! Tests programs that start during an outage, or with an invalid fleet file.

use std::net::TcpListener;

use rampmeter_demo::backend::ScriptedBackend;
use test_support::{RedisServer, free_port, until};

use crate::outside::{
    discovery::dnsmasq,
    site::{FLEET, Site, refuses, says},
};

#[tokio::test(flavor = "multi_thread")]
async fn a_new_agent_serves_its_bootstrap_file_until_a_control_plane_responds() {
    let site = Site::new();
    let early = ScriptedBackend::local("early").await.unwrap();
    let later = ScriptedBackend::local("later").await.unwrap();
    let owners = "owners: {team: {routes: [{path_prefix: /pay}]}}";
    for (name, backend) in [("boot.yaml", &early), ("fleet.yaml", &later)] {
        site.write(
            name,
            FLEET.replace("127.0.0.1:1", &backend.address().to_string()) + owners,
        );
    }
    let port = free_port();
    let flags = format!("--control-plane http://127.0.0.1:{port} --bootstrap-config boot.yaml");
    let elsewhere =
        format!("gateway-agent {flags} --pop q --listen 127.0.0.1:0 --admin 127.0.0.1:0");
    refuses(
        site.run(&elsewhere.replace("boot.yaml", "missing.yaml")),
        "missing.yaml cannot be read",
    );
    site.spawn(&elsewhere)
        .line("the bootstrap file was rejected: this agent's POP")
        .await
        .unwrap();

    let agent = site.agent(&format!("{flags} --pop p")).await;
    let get = || site.curl(&format!("127.0.0.1:{}", agent.port));
    let pay = || site.curl(&format!("-i 127.0.0.1:{}/pay", agent.port));
    says(get(), "early");
    refuses(pay(), "reason=unconfigured");
    let _plane = site.spawn(&format!(
        "control-plane --config fleet.yaml --listen 127.0.0.1:{port} --http 127.0.0.1:0"
    ));
    until("the fleet's file is active", || {
        get().is_ok_and(|body| body.contains("later"))
    })
    .await;
    says(pay(), "later");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_typo_on_disk_is_reported_and_stops_only_a_control_plane_without_a_stored_revision() {
    let site = Site::new();
    let redis = RedisServer::start(&[]);
    let store = format!("--store {}", redis.url());
    let typo = format!("{FLEET}    acess: {{allow: [10.0.0.0/8]}}");
    site.write("typo.yaml", &typo);
    let start = "control-plane --config typo.yaml --listen 127.0.0.1:0 --http 127.0.0.1:0";
    refuses(site.run(&format!("{start} {store}")), "acess");
    site.spawn(&format!(
        "{start} --store redis://127.0.0.1:{}",
        free_port()
    ))
    .line("listening on")
    .await
    .unwrap();

    drop(site.control_plane(&store).await);
    site.write("fleet.yaml", typo);
    let plane = site.control_plane(&store).await;
    let flags = "--pop p --bootstrap-config typo.yaml --control-plane";
    let _agent = site
        .agent(&format!("{flags} http://127.0.0.1:{}", plane.port))
        .await;
    until("the status names both files", || {
        let (Ok(status) | Err(status)) = site.rampctl("http", plane.port, "status");
        status.contains("the fleet file fleet.yaml on")
            && status.contains("bootstrap file was rejected")
    })
    .await;
    assert_eq!(site.metric(&plane, "control_config_refused"), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn without_dns_only_an_agent_with_saved_addresses_is_ready() {
    let site = Site::new();
    let backend = ScriptedBackend::local("served").await.unwrap();
    let port = free_port();
    site.write(
        "fleet.yaml",
        FLEET.replace(
            "127.0.0.1:1",
            &format!("app.example:{}", backend.address().port()),
        ),
    );
    site.write(
        "host.yaml",
        format!("dns: {{servers: ['127.0.0.2:{port}']}}"),
    );
    let dns = dnsmasq(&site, port, "--host-record=app.example,127.0.0.1").await;
    let plane = site.control_plane("").await;
    let flags = format!(
        "--pop p --host-config host.yaml --control-plane http://127.0.0.1:{}",
        plane.port
    );
    let first = site.agent(&format!("{flags} --state-dir a")).await;
    until("the addresses are saved", || {
        site.path("a/addresses").exists()
    })
    .await;
    drop((first, dns));
    // This server refuses the name, which spares the test the wait for a silent server.
    let _dns = dnsmasq(&site, port, "").await;

    let restarted = site.agent(&format!("{flags} --state-dir a")).await;
    says(
        site.curl(&format!("127.0.0.1:{}", restarted.port)),
        "served",
    );
    let admin = format!("127.0.0.1:{}", free_port());
    let _new = site.spawn(&format!(
        "gateway-agent {flags} --listen 127.0.0.1:0 --admin {admin}"
    ));
    until("the new agent says why it is not ready", || {
        site.curl(&format!("{admin}/readyz"))
            .is_err_and(|why| why.contains("has been resolved"))
    })
    .await;
}

#[tokio::test]
async fn rampctl_does_not_wait_for_a_silent_address() {
    let site = Site::new();
    let plane = site.control_plane("").await;
    let silent = TcpListener::bind("127.0.0.1:0").unwrap();
    let urls = format!(
        "http://{},http://127.0.0.1:{}",
        silent.local_addr().unwrap(),
        plane.port
    );
    let mut rampctl = site.spawn(&format!(
        "rampctl --timeout 60s --control-plane {urls} status"
    ));
    rampctl.line("memory, available").await.unwrap();
}
