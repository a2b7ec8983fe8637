//! Tests the settings for host names and paths in backend requests and health checks.

use fleet_config::{
    HostHeader,
    model::{Affinity, Fleet, PathMatch, Service},
    secrets::Sight,
};

fn fleet(route: &str, backend: &str, settings: &str) -> String {
    format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  s:
    routes: [{{path_prefix: /s{route}}}]
    backends: {{r: {{endpoints: [{backend}}}}}
    {settings}"
    )
}

fn parse(route: &str, backend: &str, settings: &str) -> Fleet {
    let text = fleet(route, backend, settings);
    Fleet::parse(&text, "f").unwrap_or_else(|errors| panic!("{errors}"))
}

fn service(config: &Fleet) -> &Service {
    &config.services["s"]
}

const PLAIN: &str = "'http://10.0.0.1:80']";

#[test]
fn a_region_overrides_its_service_and_tls_asks_for_the_same_name() {
    let named = |name: &str| HostHeader::Name(name.to_owned());
    for (backend, settings, host, sni) in [
        ("", "", HostHeader::Client, None),
        ("", "host_header: endpoint", HostHeader::Endpoint, None),
        (
            "",
            "host_header: A.example:8443",
            named("a.example:8443"),
            Some("a.example"),
        ),
        (
            ", host_header: b.example",
            "host_header: client",
            named("b.example"),
            Some("b.example"),
        ),
        (
            "",
            "host_header: '[::1]:80'",
            named("[::1]:80"),
            Some("::1"),
        ),
        (
            "",
            "host_header: a.example\n    tls: {server_name: c.example}",
            named("a.example"),
            Some("c.example"),
        ),
    ] {
        let config = parse("", &format!("{PLAIN}{backend}"), settings);
        let service = service(&config);
        let backend = &service.backends["r"];
        assert_eq!(service.host_header_of(backend), host, "{settings}");
        assert_eq!(
            service.tls_of(backend).server_name.as_deref(),
            sni,
            "{settings}"
        );
    }
}

#[test]
fn an_https_endpoint_of_another_name_warns_until_somebody_has_chosen() {
    let warns = |route: &str, backend: &str, settings: &str| {
        let warnings = parse(route, backend, settings).warnings;
        warnings
            .iter()
            .any(|warning| warning.contains("services.s.host_header is not set"))
    };
    let hosted = "'https://us.hosted.example']";
    assert!(warns("", hosted, ""));
    assert!(warns(", hosts: [shop.example.com]", hosted, ""));
    assert!(warns(", hosts: [us.hosted.example, a.example]", hosted, ""));
    assert!(!warns(", hosts: [us.hosted.example]", hosted, ""));
    for choice in ["client", "endpoint", "us.hosted.example"] {
        assert!(!warns("", hosted, &format!("host_header: {choice}")));
        assert!(!warns("", &format!("{hosted}, host_header: {choice}"), ""));
    }
    for other in [
        "'http://us.hosted.example']",
        "'https://10.0.0.1']",
        "'https://[::1]']",
    ] {
        assert!(!warns("", other, ""), "{other}");
    }
}

#[test]
fn paths_are_replaced_by_route_and_begun_by_region() {
    let route = |keys: &str| {
        let config = parse(keys, PLAIN, "");
        service(&config).routes[0].prefix_rewrite.clone()
    };
    assert_eq!(route(""), None);
    assert_eq!(route(", strip_prefix: false"), None);
    assert_eq!(route(", strip_prefix: true").as_deref(), Some("/"));
    assert_eq!(route(", prefix_rewrite: /v2/").as_deref(), Some("/v2"));
    let path = |keys: &str| {
        let config = parse("", &format!("{PLAIN}{keys}"), "");
        service(&config).backends["r"].path.clone()
    };
    assert_eq!((path(""), path(", path: /")), (None, None));
    assert_eq!(path(", path: /v2/").as_deref(), Some("/v2"));
}

#[test]
fn health_checks_have_a_host_fields_and_statuses() {
    let check = |keys: &str| {
        let config = parse("", PLAIN, &format!("health_check: {{{keys}}}"));
        service(&config).health_check.clone().expect("there is one")
    };
    for (keys, statuses) in [("", 200..=399), ("expected_status: 401", 401..=401)] {
        assert_eq!(check(keys).expected_status, [statuses]);
    }
    let all =
        check("host: Shop.example, headers: {X-Probe: a}, expected_status: [200, 401, 500-503]");
    assert_eq!(all.expected_status, [200..=200, 401..=401, 500..=503]);
    assert_eq!(all.host.as_deref(), Some("shop.example"));
    assert_eq!(all.headers, [("x-probe".to_owned(), "a".to_owned())]);
}

#[test]
fn clients_keep_to_an_endpoint_by_address_or_field() {
    for (written, expected) in [
        ("client_address", Affinity::ClientAddress),
        ("header:X-Session", Affinity::Header("x-session".to_owned())),
    ] {
        let config = parse("", PLAIN, &format!("affinity: {written}"));
        assert_eq!(service(&config).affinity, Some(expected));
    }
    let query = Fleet::parse(&fleet("", PLAIN, "affinity: query:io"), "f");
    let error = query.expect_err("it is refused").to_string();
    assert!(error.contains("cookie:NAME"), "{error}");
}

#[test]
fn names_may_end_in_a_dot() {
    let config = parse(
        ", hosts: [a.example.]",
        "'http://s.svc.cluster.local.:80']",
        "",
    );
    let service = service(&config);
    assert_eq!(service.routes[0].hosts[0].to_string(), "a.example");
    let endpoint = &service.backends["r"].endpoints[0];
    assert_eq!(endpoint.to_string(), "http://s.svc.cluster.local.:80");
    assert_eq!(endpoint.authority(), "s.svc.cluster.local");
}

#[test]
fn contradictory_settings_are_refused_with_what_to_do() {
    for (route, backend, settings, expected) in [
        (
            ", strip_prefix: true, prefix_rewrite: /a",
            PLAIN,
            "",
            "use one of them",
        ),
        (
            ", strip_prefix: true, normalize_path: false",
            PLAIN,
            "",
            "remove either normalize_path or strip_prefix",
        ),
        ("", "'http://a.example/v2']", "", "path: /v2"),
        ("", "'http://a..:80']", "", "is not an endpoint"),
        ("", "'http://10.0.0.1.:80']", "", "is not an endpoint"),
        (
            "",
            PLAIN,
            "host_header: 'https://a.example'",
            "without scheme",
        ),
        (
            "",
            PLAIN,
            "health_check: {headers: {Host: a}}",
            "use health_check.host",
        ),
        (
            "",
            PLAIN,
            "health_check: {headers: {te: a}}",
            "leave it out",
        ),
        (
            "",
            PLAIN,
            "health_check: {expected_status: []}",
            "for example [200, 401]",
        ),
        (
            "",
            PLAIN,
            "health_check: {expected_status: [101]}",
            "use 200 to 599",
        ),
        (
            "",
            PLAIN,
            "health_check: {expected_status: 299-200}",
            "use 200 to 599",
        ),
        (
            "",
            PLAIN,
            "health_check: {protocol: grpc, expected_status: 200}",
            "protocol http",
        ),
    ] {
        let text = fleet(route, backend, settings);
        let errors = Fleet::parse(&text, "f").expect_err(&text).to_string();
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn a_diff_shows_them() {
    let old = parse("", PLAIN, "health_check: {}");
    let new = parse(
        ", strip_prefix: true",
        &format!("{PLAIN}, path: /v2"),
        "host_header: endpoint\n    preserve_header_case: true\n    \
         health_check: {host: a, headers: {x: y}, expected_status: [200, 401-403]}",
    );
    let path = PathMatch::Prefix("/s".to_owned());
    assert_eq!(
        old.diff(&new, &Sight::All),
        [
            "+ services.s.backends.r.path: /v2".to_owned(),
            "~ services.s.health_check.expected_status: [200-399] → [200, 401-403]".to_owned(),
            "~ services.s.health_check.headers: [] → [x: <hidden>]".to_owned(),
            "+ services.s.health_check.host: a".to_owned(),
            "+ services.s.host_header: endpoint".to_owned(),
            "~ services.s.preserve_header_case: false → true".to_owned(),
            format!("+ services.s.routes.[{path}].prefix_rewrite: /"),
        ]
    );
}
