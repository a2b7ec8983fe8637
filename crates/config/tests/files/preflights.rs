//! Which route gets a CORS preflight.

use fleet_config::{RouteRequest, Router, model::Fleet};

const OWN: &str = "cors: {origins: ['*']}";
const ALL: &str = "cors: {origins: ['*'], answers: all}";
const GUARD: &str = "access: {allow: [10.0.0.0/8]}";

/// The service `api` has `/api` with these conditions and settings. The service `other` has the route `other`.
fn fleet(conditions: &str, settings: &[&str], other: &str) -> Fleet {
    let settings = settings.join(", ");
    let text = format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  api: {{routes: [{{path_prefix: /api, {conditions}}}], backends: {{r: {{endpoints: ['http://api']}}}}, {settings}}}
  other: {{routes: [{{{other}}}], backends: {{r: {{endpoints: ['http://other']}}}}}}"
    );
    Fleet::parse_lenient(&text, "fleet.yaml").expect("it is valid")
}

fn request<'a>(method: &'a str, headers: &[(&str, &'a str)]) -> RouteRequest<'a> {
    RouteRequest::new("shop.test", method, "", &|_, _| false)
        .detect_preflight(|name| Some(headers.iter().find(|header| header.0 == name)?.1))
}

fn preflight(method: &str) -> RouteRequest<'_> {
    request(
        "OPTIONS",
        &[
            ("origin", "null"),
            ("access-control-request-method", method),
        ],
    )
}

fn service(fleet: &Fleet, request: &RouteRequest<'_>) -> Option<String> {
    let router = Router::of(fleet, |entry| Some(entry.name.to_string()));
    router.route(request, "/api/x").cloned()
}

#[test]
fn only_a_preflight_is_routed_by_the_method_that_it_asks_about() {
    let fleet = fleet("methods: [PUT]", &[], "path: /other");
    assert_eq!(service(&fleet, &preflight("PUT")).as_deref(), Some("api"));
    let asks = ("access-control-request-method", "PUT");
    for other in [
        preflight("DELETE"),
        request("OPTIONS", &[asks]),
        request("OPTIONS", &[("origin", "null")]),
        request("DELETE", &[("origin", "null"), asks]),
    ] {
        assert_eq!(service(&fleet, &other), None, "{other:?}");
    }
}

#[test]
fn a_preflight_leaves_the_route_of_options_only_if_that_is_safe_and_useful() {
    let guarded = format!("path_prefix: /, {GUARD}");
    for (settings, other, expected) in [
        (&[][..], "path_prefix: /", "api"),
        (&[ALL], "path_prefix: /, methods: [OPTIONS]", "other"),
        (&[], &guarded, "other"),
        (&[OWN], &guarded, "other"),
        (&[OWN], "path_prefix: /, respond: {status: 405}", "other"),
        (&[ALL], &guarded, "api"),
        (&[GUARD], &guarded, "api"),
        (&[GUARD], "path_prefix: /", "other"),
        (&[GUARD, OWN], "path_prefix: /", "api"),
    ] {
        let found = service(&fleet("methods: [PUT]", settings, other), &preflight("PUT"));
        assert_eq!(found.as_deref(), Some(expected), "{settings:?} {other}");
    }
}

#[test]
fn a_preflight_does_not_evade_a_guard_by_another_spelling() {
    let fleet = fleet(
        "methods: [PUT]",
        &[OWN],
        &format!("path_prefix: /api/admin, {GUARD}"),
    );
    let router = Router::of(&fleet, Some);
    let evades = |path| router.evades_guard(&preflight("PUT"), path, path);
    assert!(evades("/api/ADMIN") && !evades("/api/x"));
}

#[test]
fn a_route_with_cors_whose_preflights_are_lost_gets_a_warning() {
    let guarded = format!("path_prefix: /, {GUARD}");
    for (conditions, other, expected) in [
        ("methods: [PUT]", "path_prefix: /", None),
        ("methods: [PUT]", &guarded, Some("goes to service other")),
        ("headers: {x-version: v2}", "path: /other", Some("gets 404")),
        (
            "headers: {x-version: v2}",
            "path_prefix: /, methods: [OPTIONS]",
            None,
        ),
    ] {
        let warnings = fleet(conditions, &[OWN], other).warnings;
        let found = warnings
            .iter()
            .find(|warning| warning.contains("preflight"));
        match (found, expected) {
            (Some(found), Some(expected)) => assert!(found.contains(expected), "{found}"),
            _ => assert_eq!(found.map(String::as_str), expected, "{conditions} {other}"),
        }
    }
}
