//! When the affinity cookies are set, and with which attributes.

use super::{
    OK,
    edge::edge,
    rig::{Rig, Scripted, fleet, local},
};

#[tokio::test]
async fn a_request_without_its_lax_cookie_from_another_site_gets_no_new_one() {
    for (same_site, scheme, method, origin, expected) in [
        ("lax", "http", "POST", "bank.test", None),
        ("lax", "https", "POST", "bank.test", None),
        ("lax", "http", "POST", "shop.test", Some("samesite=lax")),
        (
            "lax",
            "https",
            "GET",
            "bank.test",
            Some("samesite=lax; secure"),
        ),
        (
            "none",
            "https",
            "POST",
            "bank.test",
            Some("samesite=none; secure"),
        ),
        ("none", "http", "POST", "bank.test", None),
        ("none", "http", "GET", "shop.test", Some("samesite=lax")),
    ] {
        let backend = Scripted::start().await;
        let dir = tempfile::tempdir().expect("a directory");
        let (edge, _) = edge(&dir, "trusted_proxies: [127.0.0.1]");
        let rig = Rig::on(&[local()], &edge);
        let settings = format!("affinity: cookie:pod\n    affinity_same_site: {same_site}");
        rig.configure(&fleet(&[("r", backend.address)], &settings));
        let mut client = rig.client().await;
        let request = format!(
            "{method} / HTTP/1.1\r\nhost: shop.test\r\norigin: {scheme}://{origin}\r\n\
             x-forwarded-proto: {scheme}\r\ncontent-length: 0\r\n\r\n"
        );
        client.write(&request).await;
        let mut upstream = backend.accept().await;
        upstream.head().await;
        upstream.write(OK).await;
        let head = client.head().await;
        let attributes = head
            .lines()
            .filter_map(|line| line.strip_prefix("set-cookie: ")?.split_once("httponly; "))
            .map(|(_, attributes)| attributes);
        let of_both_cookies = expected.map_or(Vec::new(), |attributes| vec![attributes; 2]);
        assert_eq!(
            Vec::from_iter(attributes),
            of_both_cookies,
            "{same_site} {request}"
        );
    }
}
