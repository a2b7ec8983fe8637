//! Tests that real Envoys and HAProxys send a service's traffic only to its write region, and take
//! part in its switches.

use std::{net::SocketAddr, time::Instant};

use e2e::{FleetFile, eventually, get, settled};
use rampmeter_demo::{backend::Behaviour, load::Target};
use tokio::{io::AsyncWriteExt, net::TcpStream};

use super::{
    haproxy,
    site::{SOON, Site, next, traffic},
};

const TO_WEST: [&str; 5] = ["primary", "payments", "west", "--reason", "test"];

/// Breaks the write region, moves it under load, and then stops the control plane.
async fn follows_only_the_operator(mut site: Site, target: Target) {
    let traffic = traffic([target], 100.0);
    site.reached(&site.east, 100).await;
    site.east.behave(Behaviour::status(500));
    eventually("it opens", SOON, || async {
        settled(site.openings().await > 0)
    })
    .await;
    next(&traffic, 200).await;
    assert_eq!(site.west.receipts().count(), 0);

    site.east.behave(Behaviour::ok());
    eventually("east serves again", SOON, || async {
        settled(next(&traffic, 50).await.failed == 0)
    })
    .await;
    let before = Instant::now();
    site.rampctl(&TO_WEST);
    site.reached(&site.west, 100).await;
    let switched = site.west.receipts().since(before)[0].at;

    // Wait for more requests than fit into the lifetime of an Envoy's rejections.
    site.control_plane.process.kill();
    site.reached(&site.west, 500).await;
    site.west.behave("refuse".parse().unwrap());
    assert_eq!(next(&traffic, 300).await.served, 0);
    assert_eq!(site.east.receipts().since(switched).len(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_envoy_leaves_the_write_region_only_in_a_switch_and_never_returns_by_itself() {
    let site = Site::start(FleetFile::with_write_regions).await;
    let envoy = site.envoy("a", "pop0").await;
    follows_only_the_operator(site, envoy.target()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_haproxy_leaves_the_write_region_only_in_a_switch_and_never_returns_by_itself() {
    let (site, ports) = haproxy::site_with(&["east", "west"], FleetFile::with_write_regions).await;
    let (_haproxy, target) = haproxy::haproxy(&site, ports, ".last").await;
    follows_only_the_operator(site, target).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_envoy_does_not_confirm_a_switch_while_a_request_is_in_flight() {
    let site = Site::start(|file| file.with_write_regions().breaker("mode", "DISABLED")).await;
    let envoy = site.envoy("edge-1", "pop0").await;
    let hung = hang(&site, envoy.address).await;
    let output = site.try_rampctl(&TO_WEST);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("edge-1"),
        "{said}"
    );
    drop(hung);
    site.rampctl(&TO_WEST);
    eventually("west serves", SOON, || async {
        get(envoy.address, "/").await.ok()?;
        settled(site.west.receipts().count() > 0)
    })
    .await;
}

/// Sends a request to which east never responds, and returns its connection.
async fn hang(site: &Site, proxy: SocketAddr) -> TcpStream {
    site.east.behave("hang".parse().unwrap());
    let mut stream = TcpStream::connect(proxy).await.unwrap();
    let request = b"POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\n\r\n";
    stream.write_all(request).await.unwrap();
    eventually("it arrives", SOON, || async {
        settled(site.east.receipts().count() > 0)
    })
    .await;
    stream
}

#[tokio::test(flavor = "multi_thread")]
async fn an_haproxy_with_a_last_resort_does_not_confirm_a_switch() {
    let (site, ports) = haproxy::site_with(&["east", "west"], FleetFile::with_write_regions).await;
    let (_haproxy, target) = haproxy::haproxy(&site, ports, "nothing").await;
    let _traffic = traffic([target], 100.0);
    site.reached(&site.east, 200).await;
    let output = site.try_rampctl(&TO_WEST);
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(
        !output.status.success() && said.contains("haproxy-"),
        "{said}"
    );
    assert_eq!(site.west.receipts().count(), 0);
}
