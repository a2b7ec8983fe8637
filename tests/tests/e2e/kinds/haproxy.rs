//! Tests that a real HAProxy, configured as in docs/guides/haproxy.md, sends log lines and applies
//! the control plane's decisions.

use std::{
    net::{Ipv4Addr, SocketAddr},
    process::Command,
    time::{Duration, Instant},
};

use e2e::{FleetFile, Process, eventually, get, settled};
use rampmeter_api::v1::BreakerState;
use rampmeter_demo::{backend::Behaviour, load::Target};
use test_support::free_port;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpSocket, TcpStream, UdpSocket},
};

use super::site::{EAST, SOON, Site, next, traffic};

const RAMP: Duration = Duration::from_secs(8);

/// Starts a site, and returns it with the addresses for agent checks and for HAProxy's log.
async fn site(regions: &[&str]) -> (Site, [SocketAddr; 2]) {
    site_with_open_duration(regions, "3s").await
}

async fn site_with_open_duration(regions: &[&str], open: &str) -> (Site, [SocketAddr; 2]) {
    site_with(regions, |file| {
        file.breaker("open_duration", open)
            .breaker("ramp_duration", format!("{}s", RAMP.as_secs()))
    })
    .await
}

pub(super) async fn site_with(
    regions: &[&str],
    change: impl FnOnce(FleetFile) -> FleetFile,
) -> (Site, [SocketAddr; 2]) {
    // The log listens on 127.0.0.2, because `free_port` keeps this UDP port bound on 127.0.0.1.
    let port = free_port();
    let ports = [[127, 0, 0, 1], [127, 0, 0, 2]].map(|ip| SocketAddr::from((ip, port)));
    let [checks, log] = ports.map(|address| address.to_string());
    let flags = [
        "--haproxy-checks",
        &checks,
        "--haproxy-log",
        &log,
        "--haproxy-from",
        "pop0=127.0.0.0/30",
    ];
    (Site::start_with(regions, change, flags).await, ports)
}

/// Starts HAProxy with the manual's example configuration, using this site's addresses and omitting
/// lines that contain `left_out`.
pub(super) async fn haproxy(
    site: &Site,
    ports: [SocketAddr; 2],
    left_out: &str,
) -> (Process, Target) {
    haproxy_with_timeout(site, ports, left_out, "30s").await
}

/// Starts HAProxy like `haproxy`, but with the given client and server timeout.
async fn haproxy_with_timeout(
    site: &Site,
    [checks, log]: [SocketAddr; 2],
    left_out: &str,
    timeout: &str,
) -> (Process, Target) {
    let manual = include_str!("../../../../docs/guides/haproxy.md");
    let example = manual
        .split("```haproxy\n")
        .nth(1)
        .unwrap()
        .split("```")
        .next()
        .unwrap();
    let example: String = example
        .split_inclusive('\n')
        .filter(|line| !line.contains(left_out))
        .collect();
    let address = SocketAddr::from(([127, 0, 0, 1], free_port()));
    let config = example
        .replace("#server", "server")
        .replace(
            "agent-addr 10.0.9.1 agent-port 7702",
            &format!("agent-addr 127.0.0.1 agent-port {}", checks.port()),
        )
        .replace("10.0.9.1:7702", &log.to_string())
        .replace("10.0.0.10:8080", &site.east.address().to_string())
        .replace("10.0.1.10:8080", &site.west.address().to_string())
        .replace("bind :8080", &format!("bind {address}"))
        .replace("30s", timeout)
        .replace("us-", "");
    let file = site.dir.path().join("haproxy.cfg");
    std::fs::write(&file, config).unwrap();
    let mut command = Command::new("haproxy");
    command
        .env(
            "PATH",
            format!("{}:/usr/sbin", std::env::var("PATH").unwrap()),
        )
        .arg("-db")
        .arg("-f")
        .arg(file);
    let process = Process::start("haproxy", &mut command).unwrap();
    eventually("it serves", SOON, || async { get(address, "/").await.ok() }).await;
    (process, Target::new("haproxy", address))
}

#[tokio::test(flavor = "multi_thread")]
async fn haproxy_fails_over_and_ramps_by_weight() {
    let (site, ports) = site(&["east", "west"]).await;
    let (_haproxy, target) = haproxy(&site, ports, "nothing").await;
    let traffic = traffic([target], 200.0);
    site.reached(&site.east, 400).await;
    site.says(&["agents"], "pop0 haproxy 127.0.0.").await;
    assert_eq!(site.west.receipts().count(), 0);

    let onset = Instant::now();
    site.east.behave(Behaviour::status(500));
    site.reached(&site.west, 1).await;
    println!("failed over after {:.2?}", onset.elapsed());
    // A batch of requests can include a trial request, which fails.
    eventually("no request fails", SOON, || async {
        settled(next(&traffic, 100).await.failed == 0)
    })
    .await;

    // The ramp starts after the last moment at which the breaker was seen not to be closed.
    let api = site.control_plane.api().await.unwrap();
    let mut before_ramp = Instant::now();
    site.east.behave(Behaviour::ok());
    eventually("it closes", SOON, async || {
        let asked = Instant::now();
        let is_closed = api.breaker(EAST).await.ok()? == BreakerState::Closed;
        if !is_closed {
            before_ramp = asked;
        }
        settled(is_closed)
    })
    .await;
    let mut shares = Vec::new();
    while shares.last().is_none_or(|share| *share < 0.99) {
        let before = [&site.east, &site.west].map(|backend| backend.receipts().count());
        assert_eq!(next(&traffic, 300).await.failed, 0);
        let [east, west] = [
            site.east.receipts().count() - before[0],
            site.west.receipts().count() - before[1],
        ];
        let share = east as f64 / (east + west) as f64;
        shares.push(share);
        let allowed = before_ramp.elapsed().div_duration_f64(RAMP);
        assert!(share < allowed + 0.15, "{shares:.2?}, {allowed:.2} allowed");
        assert!(shares.len() < 20, "{shares:.2?}");
    }
    println!("{shares:.2?}");
    let rises = shares.windows(2).all(|pair| pair[1] > pair[0] - 0.05);
    let is_gradual = shares.iter().any(|share| (0.2..0.9).contains(share));
    assert!(rises && is_gradual, "{shares:.2?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn without_the_control_plane_haproxy_stays_where_it_is_and_returns_if_that_region_dies() {
    // HAProxy must not be given the weight for a trial request before the control plane is killed.
    let (mut site, ports) = site_with_open_duration(&["east", "west"], "5m").await;
    let (_haproxy, target) = haproxy(&site, ports, "nothing").await;
    let traffic = traffic([target], 100.0);
    site.east.behave(Behaviour::status(500));
    site.reached(&site.west, 20).await;
    site.control_plane.process.kill();
    site.east.behave(Behaviour::ok());
    let before = site.east.receipts().count();
    assert_eq!(next(&traffic, 400).await.failed, 0);
    assert_eq!(site.east.receipts().count(), before);

    site.west.behave("refuse".parse().unwrap());
    site.reached(&site.east, 100).await;
    site.west.behave(Behaviour::ok());
    site.reached(&site.west, 20).await;
    site.control_plane.restart().await.unwrap();
    site.reached(&site.east, 100).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn an_haproxy_without_another_region_is_never_made_to_refuse() {
    for regions in [&["east"][..], &["east", "west"]] {
        let (site, ports) = site(regions).await;
        let (_haproxy, target) = haproxy(&site, ports, "us-west").await;
        let traffic = traffic([target], 200.0);
        site.east.behave(Behaviour::status(500));
        eventually("it opens", SOON, || async {
            settled(site.openings().await > 0)
        })
        .await;
        let before = site.east.receipts().count() + site.west.receipts().count();
        next(&traffic, 500).await;
        assert!(site.east.receipts().count() + site.west.receipts().count() - before >= 495);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn stalled_uploads_do_not_open_a_region_but_a_hanging_server_does() {
    let (site, ports) = site(&["east", "west"]).await;
    // Without the buffer, small uploads reach the server as large ones do.
    let (_haproxy, target) = haproxy_with_timeout(&site, ports, "http-buffer-request", "4s").await;
    let time_out = async |body: &str| {
        let request = format!("POST / HTTP/1.1\r\nhost: x\r\ncontent-length: 5\r\n\r\n{body}");
        let mut streams = Vec::new();
        for _ in 0..45 {
            let mut stream = TcpStream::connect(target.address).await.unwrap();
            stream.write_all(request.as_bytes()).await.unwrap();
            streams.push(stream);
        }
        for mut stream in streams {
            let mut status = [0; 12];
            stream.read_exact(&mut status).await.unwrap();
            assert_eq!(&status, b"HTTP/1.1 504");
        }
    };
    // Run two rounds, so that the control plane has counted the first by the time the second ends.
    for _ in 0..2 {
        time_out("half").await;
    }
    assert_eq!(site.openings().await, 0);

    site.east.behave("hang".parse().unwrap());
    time_out("whole").await;
    eventually("it opens", SOON, || async {
        settled(site.openings().await > 0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn lines_of_strangers_and_bad_lines_are_refused_and_counted() {
    let (site, [checks, log]) = site(&["east", "west"]).await;
    let [listed, stranger] =
        [1, 9].map(|last| SocketAddr::from((Ipv4Addr::new(127, 0, 0, last), 0)));
    let ask = async |from, line: &str| {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(from).unwrap();
        let mut stream = socket.connect(checks).await.unwrap();
        let mut answer = String::new();
        let _ = stream.write_all(line.as_bytes()).await;
        let _ = stream.read_to_string(&mut answer).await;
        answer
    };
    eventually("it answers", SOON, || async {
        settled(ask(listed, "payments/east lb1\n").await == "up\n")
    })
    .await;
    let long = "x/".repeat(1000);
    for (from, line, result, answer) in [
        (stranger, EAST, "forbidden", ""),
        (listed, "GET", "malformed", ""),
        (listed, &long, "oversized", ""),
        (listed, "payments/north", "unmapped", "up\n"),
    ] {
        let before = site.messages("haproxy", result).await;
        assert_eq!(
            ask(from, &format!("{line} lb1\n")).await,
            answer,
            "{result}"
        );
        let socket = UdpSocket::bind(from).await.unwrap();
        socket
            .send_to(format!("{line} 500 1 1 -- 0 lb1\n").as_bytes(), log)
            .await
            .unwrap();
        eventually(result, SOON, || async {
            settled(site.messages("haproxy", result).await == before + 2)
        })
        .await;
    }
    site.says(&["agents"], "unmapped servers: payments/north")
        .await;
}
