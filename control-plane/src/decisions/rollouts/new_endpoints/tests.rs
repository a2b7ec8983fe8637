use super::*;

/// Returns a fleet file with one service, whose standby has endpoints with these ports.
fn file(service: &str, ports: &[u16], more: &str) -> Arc<Fleet> {
    let urls = Vec::from_iter(ports.iter().map(|port| format!("'https://w:{port}'")));
    let text = format!(
        "pops: {{p: {{region_order: [east, west]}}}}
services:
  {service}:
    routes: [{{path: /}}]
    backends: {{east: {{endpoints: ['http://e']}}, west: {{endpoints: [{}]}}}}
    {more}",
        urls.join(", ")
    );
    Arc::new(Fleet::parse_lenient(&text, "").expect("a valid file"))
}

/// Ports below 10 accept connections unless the server name is wrong, ports up to 19 refuse them, and
/// the others have no result.
fn verdict(check: &Check) -> Verdict {
    let tls = check.message.tls.as_ref();
    let has_wrong_name = tls.is_some_and(|tls| tls.server_name.is_some());
    let reachability = match check.message.port {
        ..10 if !has_wrong_name => Reachability::Reachable,
        ..20 => Reachability::Unreachable,
        _ => Reachability::Unknown,
    };
    Verdict {
        reachability,
        error: "refused".to_owned(),
        lacks_agents: check.message.port == 99,
        ..Verdict::default()
    }
}

fn outcome(old: &[u16], new: &Arc<Fleet>, has_time: bool) -> String {
    let changes = Changes::between(&file("pay", old, ""), new);
    let found = changes.evaluate(verdict, |_| false, has_time, has_time);
    let untested = found.untested.into_iter().map(|part| part.name);
    match found.unreachable {
        _ if found.must_wait => "wait".to_owned(),
        Some(why) => format!("roll back: {why}"),
        None => Vec::from_iter(untested).join(", "),
    }
}

#[test]
fn a_change_is_rolled_back_if_it_leaves_a_backend_only_unreachable_endpoints() {
    let wrong_name = "tls: {server_name: other}";
    for (old, new, more) in [
        (&[1][..], 11, ""),
        (&[12], 11, ""),
        (&[1, 11], 11, ""),
        (&[1], 1, wrong_name),
    ] {
        let next = file("pay", &[new], more);
        assert_eq!(outcome(old, &next, true), "wait", "servers may be starting");
        assert_eq!(
            outcome(old, &next, false),
            format!(
                "roll back: no endpoint of pay/west accepts connections (https://w:{new}: refused)"
            )
        );
    }
}

#[test]
fn a_change_is_not_blamed_for_a_standby_that_was_already_unreachable() {
    for (old, next, expected) in [
        (&[11][..], file("pay", &[11], "gzip: true"), ""),
        (&[11], file("renamed", &[11], ""), ""),
        (&[11], file("pay", &[11, 1], ""), ""),
        (
            &[11, 12],
            file("pay", &[11], ""),
            "pay/west at https://w:11 (refused)",
        ),
    ] {
        assert_eq!(outcome(old, &next, true), expected, "{old:?}");
    }
}

#[test]
fn checks_that_cannot_reach_a_backend_that_serves_requests_roll_nothing_back() {
    for (old, is_rolled_back) in [(1, true), (12, false)] {
        let changes = Changes::between(&file("pay", &[old], ""), &file("pay", &[11], ""));
        let found = changes.evaluate(verdict, |_| true, false, false);
        assert_eq!(found.unreachable.is_some(), is_rolled_back, "{old}");
    }
}

#[test]
fn new_endpoints_without_a_connection_are_reported() {
    let off = "check_connections: false";
    for (ports, more, waits, expected) in [
        (&[2][..], "", false, ""),
        (&[2, 11], "", false, "pay/west at https://w:11 (refused)"),
        (
            &[11],
            off,
            false,
            "pay/west (connection checks do not apply)",
        ),
        (
            &[99],
            "",
            false,
            "pay/west at https://w:99 (no agent can check it)",
        ),
        (
            &[21],
            "",
            true,
            "pay/west at https://w:21 (too few agents have checked it)",
        ),
    ] {
        let next = file("pay", ports, more);
        assert_eq!(outcome(&[1], &next, true) == "wait", waits, "{ports:?}");
        assert_eq!(outcome(&[1], &next, false), expected);
    }
}
