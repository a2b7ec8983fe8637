//! Tests that neither a mistake in the watched file nor a restart opens a path that an operator has closed.

use test_support::until;

use super::site::{FLEET, Server, Site, refuses, says};

const RULE: &str = "{path_prefix: /admin, access: {allow: [10.8.0.0/16]}}";

fn file(routes: &str, total: &str) -> String {
    let routes = format!("[{{path_prefix: /}}, {routes}]");
    FLEET.replace("[{path_prefix: /}]", &routes) + &format!("    timeouts: {{total: {total}}}\n")
}

/// Kills the control plane, and starts it again on the same ports.
async fn restart(site: &Site, plane: &mut Server) {
    plane.process.kill();
    let ports = format!(
        "--listen 127.0.0.1:{} --http 127.0.0.1:{}",
        plane.port, plane.http
    );
    plane.process = site
        .serve(
            &format!("control-plane --config fleet.yaml {ports}"),
            plane.http,
        )
        .await;
}

async fn until_says(site: &Site, plane: &Server, command: &str, part: &str) {
    let has_part = || {
        site.rampctl("http", plane.port, command)
            .is_ok_and(|text| text.contains(part))
    };
    until(&format!("{command} has {part}"), has_part).await;
}

#[test]
fn no_program_starts_with_a_file_that_opens_a_door() {
    let site = Site::new();
    for (routes, why) in [
        ("{path_prefix: /admin, access: }".to_owned(), "has no value"),
        (
            format!("{RULE}, {{path_regex: '.*[.]csv'}}"),
            "outranks the access",
        ),
    ] {
        site.write("fleet.yaml", file(&routes, "20s"));
        for command in [
            "rampctl validate fleet.yaml",
            "control-plane --config fleet.yaml --listen 127.0.0.1:0 --http 127.0.0.1:0",
            "gateway-agent --config fleet.yaml --pop p --listen 127.0.0.1:0 --admin 127.0.0.1:0",
        ] {
            refuses(site.run(command), why);
        }
    }
}

#[tokio::test]
async fn an_applied_rule_survives_restarts_and_edits_of_the_watched_file() {
    let site = Site::new();
    site.write("fleet.yaml", file("", "20s"));
    site.write("next.yaml", file(RULE, "20s"));
    let mut plane = site.control_plane("").await;
    let agent = site
        .agent(&format!(
            "--pop p --control-plane http://127.0.0.1:{}",
            plane.port
        ))
        .await;
    let is_closed = || refuses(site.curl(&format!("127.0.0.1:{}/admin", agent.port)), "403");

    let said = site
        .rampctl("http", plane.port, "apply next.yaml --reason test")
        .unwrap();
    assert!(!said.contains("backup"), "{said}");
    restart(&site, &mut plane).await;
    until_says(&site, &plane, "config", "/admin").await;
    is_closed();

    site.write("fleet.yaml", file("", "21s"));
    until_says(
        &site,
        &plane,
        "events",
        "would undo manual changes of services.s.routes.[1]",
    )
    .await;
    says(site.rampctl("http", plane.port, "status"), "was rejected");
    site.write("fleet.yaml", file(RULE, "21s"));
    until_says(&site, &plane, "config", "21s").await;
    // The file may remove what it has taken over.
    site.write("fleet.yaml", file("", "22s"));
    until_says(&site, &plane, "config", "22s").await;

    site.write("next.yaml", file(RULE, "22s"));
    site.rampctl("http", plane.port, "apply next.yaml --reason test")
        .unwrap();
    site.write("fleet.yaml", file("", "23s"));
    restart(&site, &mut plane).await;
    until_says(&site, &plane, "events", "could undo manual changes").await;
    is_closed();
    site.rampctl("http", plane.port, "apply fleet.yaml --reason test")
        .unwrap();
    until("the file is no problem", || {
        site.rampctl("http", plane.port, "status")
            .is_ok_and(|text| !text.contains("was rejected"))
    })
    .await;
}

#[tokio::test]
async fn a_change_without_a_backup_gets_a_warning() {
    let site = Site::new();
    site.write("next.yaml", file(RULE, "20s"));
    let plane = site.control_plane("").await;
    says(
        site.rampctl("http", plane.port, "apply next.yaml --reason test"),
        "no agent has a backup",
    );
}
