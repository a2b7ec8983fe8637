//! Tests the warning about routes that outrank a gateway's choice of service.

use fleet_config::model::Fleet;

const NAMED: &str = "path_prefix: /, headers: {x-service: search}";
const INTERNAL: &str = "hosts: [stock.internal], path_prefix: /";

fn warnings(search: &str, stock: &str) -> String {
    let text = format!(
        "pops: {{fra1: {{region_order: [east]}}}}
services:
  search:
    routes: [{{{search}}}]
    backends: {{east: {{endpoints: ['http://10.0.0.1:80']}}}}
  stock:
    routes: [{{{stock}}}]
    backends: {{east: {{endpoints: ['http://10.0.0.2:80']}}}}"
    );
    let config = Fleet::parse(&text, "fleet.yaml").expect("it is valid");
    config.warnings.join("\n")
}

#[test]
fn a_route_that_a_client_can_choose_by_its_host_or_path_gets_a_warning() {
    insta::assert_snapshot!(
        warnings(NAMED, INTERNAL),
        @"services.stock.routes[0]: outranks services.search.routes[0] (line 4) without requiring x-service, so a client can reach stock with a request that your gateway meant for search: add x-service or an access rule to this route, or make the gateway reject these hosts and give that route the gateway's own hosts"
    );
    let with_hosts = format!("{NAMED}, hosts: ['*.example.com']");
    for (search, stock) in [
        (NAMED, "hosts: ['*.internal'], path_prefix: /"),
        (NAMED, "path_prefix: /stock"),
        (NAMED, "path: /stock, methods: [POST]"),
        (NAMED, "path_regex: '/[a-z]+/stock'"),
        (&with_hosts, "hosts: [stock.example.com], path_prefix: /"),
        (&with_hosts, "hosts: ['*.eu.example.com'], path_prefix: /"),
        (&with_hosts, "hosts: ['*.example.com'], path_prefix: /stock"),
        ("path_prefix: /s, headers: {x-service: s}", INTERNAL),
        ("path_prefix: /, headers: {x-to-service: search}", INTERNAL),
    ] {
        let text = warnings(search, stock);
        assert!(text.contains("outranks"), "{search}; {stock}: {text}");
    }
}

#[test]
fn a_route_that_is_protected_or_takes_none_of_the_gateways_requests_gets_no_warning() {
    let internal_with = |more: &str| format!("{INTERNAL}, {more}");
    let with_hosts = format!("{NAMED}, hosts: [www.example.com]");
    let same_service = format!("{NAMED}}}, {{path_prefix: /admin");
    for (search, stock) in [
        (NAMED, &*internal_with("headers: {x-service: stock}")),
        (NAMED, &internal_with("access: {allow: [10.8.0.0/16]}")),
        (NAMED, "path: /robots.txt, respond: {status: 200}"),
        (NAMED, "path_prefix: /"),
        (&with_hosts, INTERNAL),
        (&with_hosts, "path_prefix: /stock"),
        (&same_service, "path_prefix: /"),
        ("path: /a, headers: {x-service: search}", "path: /b"),
        (
            &format!("{NAMED}, methods: [GET]"),
            "path: /a, methods: [PUT]",
        ),
    ] {
        assert_eq!(warnings(search, stock), "", "{search}; {stock}");
    }
}

#[test]
fn an_ordinary_header_is_not_taken_for_a_gateways_choice() {
    for header in [
        "x-canary: 'yes'",
        "x-plan: search",
        "x-calling-service: web",
    ] {
        let search = format!("path_prefix: /, headers: {{{header}}}");
        assert_eq!(warnings(&search, INTERNAL), "", "{header}");
    }
}
