//! Headers with which a client could make the backend serve another path.

use super::{
    OK,
    rig::{Rig, Scripted},
    sharing::behind_trusted_proxy,
};

const SENT: &str = "GET /x/admin HTTP/1.1\r\nhost: a\r\nSCRIPT_NAME: /forged\r\nPath-Info: /forged\r\n\
    X-Original-URL: /forged\r\nx_rewrite.url: /forged\r\nX-Script-Name: /forged\r\nx_mine: 1\r\n\r\n";

const OFFICE: &str = "access: {allow: [127.0.0.0/8]}";

/// Returns the request headers that the backend receives when service `s` has `keys`, and another
/// service at its endpoint has `other`.
async fn received(rig: &Rig, keys: &str, other: &str) -> String {
    let backend = Scripted::start().await;
    let backends = format!(
        "backends: {{r: {{endpoints: ['http://{}']}}}}",
        backend.address
    );
    let fleet = super::rig::fleet(&[("r", backend.address)], keys);
    rig.configure(&format!(
        "{}\n  other: {{routes: [{{path_prefix: /admin}}], {backends}, {other}}}\n",
        fleet.trim_end()
    ));
    let mut client = rig.client().await;
    client.write(SENT).await;
    let mut upstream = backend.accept().await;
    let head = upstream.head().await;
    upstream.write(OK).await;
    client.until("ok").await;
    head
}

#[tokio::test]
async fn a_client_cannot_override_the_path_and_keeps_its_other_underscore_headers() {
    let head = received(&Rig::unconfigured(), "", "").await;
    assert!(
        !head.contains("forged") && head.contains("x_mine: 1"),
        "{head}"
    );
}

#[tokio::test]
async fn a_trusted_proxy_may_override_the_path_unless_that_could_bypass_an_access_rule() {
    for (keys, other, passed) in [("", "", 5), ("", OFFICE, 0), (OFFICE, OFFICE, 5)] {
        let head = received(&behind_trusted_proxy(), keys, other).await;
        assert_eq!(
            head.matches("forged").count(),
            passed,
            "{keys}, {other}: {head}"
        );
    }
}

#[tokio::test]
async fn the_fleet_file_may_set_such_a_header() {
    let keys = "request_headers: {set: {script_name: /x}}";
    let head = received(&behind_trusted_proxy(), keys, OFFICE).await;
    assert!(
        !head.contains("forged") && head.contains("script_name: /x\r\n"),
        "{head}"
    );
}
