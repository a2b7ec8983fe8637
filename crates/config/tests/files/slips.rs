//! Tests that valid values which are probably mistakes produce a warning that names the cause.

use fleet_config::{
    HostConfig,
    files::{File, Files},
    model::Fleet,
};

fn warnings(route: &str, backend: &str, more: &str) -> String {
    let text = format!(
        "pops: {{fra1: {{region_order: [east]}}}}
services:
  pay:
    routes: [{{{route}}}]
    backends: {{east: {{endpoints: ['http://10.0.0.1:80'], {backend}}}}}
    {more}"
    );
    let config = Fleet::parse(&text, "fleet.yaml").expect("it is valid");
    config.warnings.join("\n")
}

#[test]
fn a_path_has_no_parameters() {
    insta::assert_snapshot!(
        warnings("path: '/users/{id}/orders'", "", ""),
        @"services.pay.routes[0]: a segment such as {id} or :id matches only itself, as paths have no parameters: a path_prefix that ends before it matches everything below"
    );
    assert!(warnings("path_prefix: '/:tenant'", "", "").contains("matches only itself"));
    assert_eq!(warnings("path: '/v1/orders:cancel'", "", ""), "");
}

#[test]
fn a_header_condition_has_no_wildcard_and_does_not_see_the_connection() {
    let of = |field: &str| warnings(&format!("path_prefix: /, headers: {{{field}}}"), "", "");
    assert!(of("x-canary: '*'").contains("the value of x-canary matches only a star"));
    assert!(of("X-Forwarded-Proto: https").contains("not with its connection"));
    assert_eq!(of("accept: '*/*'"), "");
}

#[test]
fn a_variable_is_not_replaced_and_its_text_is_not_shown() {
    let check = "health_check: {path: /up, headers: {authorization: 'secret ${TOKEN}'}}";
    insta::assert_snapshot!(
        warnings("path_prefix: /", "", check),
        @"services.pay.health_check.headers.authorization: ${…} is used literally, because variables are not substituted: fill it in first, for example with envsubst"
    );
}

#[test]
fn a_dot_does_not_group_thousands() {
    let of = |rate: &str| warnings("path_prefix: /", &format!("capacity_rps: {rate}"), "");
    insta::assert_snapshot!(
        of("1.200"),
        @"services.pay.backends.east.capacity_rps: 1.200 is 1.2, as the dot is a decimal point: write 1200 or 1.2"
    );
    assert_eq!(of("'1.200'"), of("1.200"));
    assert_eq!(
        ["1.2", "0.250", "1200", "1200.000", "3.125"].map(of),
        [""; 5]
    );
    let limit = warnings("path_prefix: /", "", "limits: {max_concurrency: 8.000}");
    assert!(limit.contains("8.000 is 8,"), "{limit}");
}

#[test]
fn an_expression_in_the_style_of_nginx_gets_a_warning_on_any_route() {
    let of = |regex: &str| warnings(&format!("path_regex: '{regex}'"), "", "");
    for regex in ["^/api/[0-9]+/", "/api/[0-9]+/", "^/api", "(?i)^/api"] {
        assert!(
            of(regex).contains("does not match the paths below"),
            "{regex}"
        );
    }
    assert_eq!(["^/api/.*", "^/api/$", "/api/[0-9]+"].map(of), [""; 3]);
}

#[test]
fn same_site_needs_an_affinity_cookie() {
    let of = |more| warnings("path_prefix: /", "", more);
    assert!(of("affinity_same_site: none").contains("has no effect"));
    assert_eq!(of("affinity_same_site: none\n    affinity: cookie:pod"), "");
}

#[test]
fn trusting_every_address_as_a_proxy_gets_a_warning() {
    let host = HostConfig::parse(
        "trusted_proxies: [0.0.0.0/0, 10.0.0.0/8, '::/0']",
        "host.yaml",
    )
    .unwrap();
    assert_eq!(host.warnings.len(), 2, "{:?}", host.warnings);
    assert!(host.warnings[1].starts_with("trusted_proxies[2]: this range trusts every client"));
}

#[test]
fn trusting_every_address_as_a_caller_gets_a_warning() {
    let of = |ranges: &str| {
        warnings(
            "path_prefix: /",
            "",
            &format!("priority: {{trusted_callers: {ranges}}}"),
        )
    };
    for every in ["0.0.0.0/0", "::/0"] {
        let start = format!("services.pay.priority.trusted_callers: {every} trusts every client");
        let found = of(&format!("[10.0.0.0/8, '{every}']"));
        assert!(found.starts_with(&start), "{found}");
    }
    assert_eq!(of("[10.0.0.0/8]") + &of("none"), "");
}

/// A platform's file without the files of its teams.
const PLATFORM: &str =
    "pops: {fra1: {region_order: [eu-west-1, us-east]}, iad1: {region_order: [us-east]}}
owners: {payments: {}, team-a: {}}
services:
  web:
    routes: [{path_prefix: /}]
    failover: {interchangeable: true}
    backends: {eu-west-1: {endpoints: ['http://a']}, us-east: {endpoints: ['http://b']}}
";

/// The warnings or the errors of `rampctl validate`.
fn validate(text: &str) -> Result<String, String> {
    let checked = Files::parse(&[File::new("fleet.yaml", text)]).and_then(Files::check);
    checked
        .map(|fleet| fleet.warnings.join("\n"))
        .map_err(|errors| errors.to_string())
}

#[test]
fn regions_are_checked_without_the_files_of_teams() {
    let warnings = validate(&PLATFORM.replace("us-east: ", "us-eats: ")).unwrap();
    assert!(warnings.contains("no POP has \"us-eats\""), "{warnings}");
    let with_region = |region: &str| {
        validate(&PLATFORM.replace("[us-east]", &format!("[us-east, {region}]"))).unwrap()
    };
    for typo in ["us-eats", "us-est", "us-eastt", "us-wast"] {
        assert!(
            with_region(typo).contains("did you mean \"us-east\"?"),
            "{typo}"
        );
    }
    // Only a team may have backends there.
    assert_eq!(
        ["us-west", "eu-west-2", "eu-west-12"].map(with_region),
        [""; 3]
    );
}

#[test]
fn an_owner_that_is_close_to_a_declared_one_gets_a_warning() {
    let of = |owner: &str| validate(&format!("{PLATFORM}    owner: {owner}")).unwrap();
    assert!(of("paymnets").contains("did you mean \"payments\"?"));
    assert_eq!(["payments", "shop", "team-b"].map(of), [""; 3]);
}

#[test]
fn a_team_file_without_an_owner_is_told_so() {
    let services = &PLATFORM[PLATFORM.find("services:").unwrap()..];
    let errors = validate(services).unwrap_err();
    assert!(
        errors.contains("if this is a team's file, add owner"),
        "{errors}"
    );
}

#[test]
fn a_variable_in_a_header_is_found_in_any_common_syntax() {
    let matched = |value: &str| warnings(&format!("path: /, headers: {{x: '{value}'}}"), "", "");
    let probed = |value: &str| {
        let check = format!("health_check: {{headers: {{x: '{value}'}}}}");
        warnings("path: /", "", &check)
    };
    for value in [
        "$proxy_host",
        "$http_x_b3",
        "Bearer $TOKEN",
        "%[be_name]",
        "%REQ(host)%",
        "{{ .Name }}",
    ] {
        assert!(matched(value).contains("matched literally"), "{value}");
        assert!(probed(value).contains("sent literally"), "{value}");
        assert!(!matched(value).contains(value), "{value}");
    }
    assert_eq!(
        ["US$100", "$2y$10$abc", "$eCr3t", "50%"].map(matched),
        [""; 4]
    );
}

#[test]
fn failure_statuses_that_clients_can_provoke_are_named_where_they_are_written() {
    let of = |list: &str| {
        warnings(
            "path: /",
            "",
            &format!("breaker: {{failure_statuses: {list}}}"),
        )
    };
    assert!(of("[401, 403, 503]").contains("a client can provoke 401, 403 with"));
    assert_eq!(of("[402, 429, 503]"), "");
    let inherited = validate(&format!(
        "{PLATFORM}defaults: {{breaker: {{failure_statuses: [404]}}}}"
    ))
    .unwrap();
    assert!(
        inherited.starts_with("defaults.breaker.failure_statuses: ") && !inherited.contains('\n')
    );
}

#[test]
fn a_harmless_header_must_not_look_like_a_credential() {
    let of = |name: &str| {
        warnings(
            "path: /",
            "",
            &format!("fallback: {{harmless_headers: [{name}]}}"),
        )
    };
    for name in [
        "X-Api-Key",
        "apikey",
        "x_auth_token",
        "x-user-id",
        "cf-access-jwt-assertion",
        "x-session",
    ] {
        assert!(of(name).contains("seems to identify a user"), "{name}");
    }
    assert_eq!(
        [
            "x-app-version",
            "x-user-agent",
            "x-bypass-cache",
            "x-author"
        ]
        .map(of),
        [""; 4]
    );
}

#[test]
fn a_star_in_an_envoy_cluster_works_only_at_the_end_of_a_grant() {
    let grant = |name: &str| {
        let grant = format!("payments: {{envoy_clusters: ['{name}']}}");
        validate(&PLATFORM.replace("payments: {}", &grant)).unwrap()
    };
    for name in ["*-pay", "eu-*-pay", "*pay*"] {
        assert!(grant(name).contains("grants no cluster"), "{name}");
    }
    assert_eq!(["pay-*", "*", "pay"].map(grant), [""; 3]);
    for key in ["envoy_clusters: ['*-pay']", "envoy_weights: {'pay-*': 1}"] {
        assert!(
            warnings("path: /", key, "").contains("matches no Envoy cluster"),
            "{key}"
        );
    }
}

fn rejects_empty_key(text: &str, active: Option<&str>) -> bool {
    let parse = |text| Fleet::parse_lenient(text, "").expect("it loads");
    parse(text)
        .check_hazards(active.map(parse).as_ref())
        .is_err()
}

#[test]
fn a_file_with_an_empty_key_still_loads_but_cannot_be_submitted_if_that_is_unsafe() {
    let file = |route: &str, service: &str| {
        format!(
            "pops: {{p: {{region_order: [r]}}}}
owners: {{mode: }}
x-anchors: {{access: }}
services: {{s: {{routes: [{{path: /, {route}}}], backends: {{r: {{endpoints: ['http://a']}}}}, {service}}}}}"
        )
    };
    let parse = |text: &str| {
        let mut fleet = Fleet::parse_lenient(text, "").unwrap();
        for service in fleet.services.values_mut() {
            service.requires.clear();
        }
        fleet
    };
    let plain = file("", "");
    for (route, service, has_warning, is_rejected) in [
        ("", "breaker: {mode: }", true, true),
        ("", "breaker: {mode: null}", true, true),
        ("", "access: ", true, true),
        ("", "access: {allow: , deny: none}", true, true),
        ("", "access: {allow: none, jwt: }", true, true),
        ("access: ", "", true, true),
        ("hosts: ", "", true, true),
        ("headers: ", "", true, true),
        ("respond: ", "", true, true),
        ("repeatable: ", "", true, true),
        ("priority: ", "", true, false),
        ("", "health_check: ", true, false),
        ("", "timeouts: {total: }", true, false),
        (
            "",
            "timeouts: , breaker: , priority: , requires: ",
            false,
            false,
        ),
        ("", "response_headers: {remove: }", false, false),
    ] {
        let text = file(route, service);
        let fleet = parse(&text);
        let meaning = if service.contains("mode") {
            file("", "breaker: {mode: SHADOW}")
        } else {
            plain.clone()
        };
        if [route, service].concat().contains("access") {
            let access = fleet.services["s"].routes[0].filters.access.as_ref();
            assert!(!access.unwrap().admits("10.0.0.1".parse().ok()), "{text}");
            assert!(
                fleet
                    .warnings
                    .iter()
                    .any(|one| one.contains("admits nobody"))
            );
        } else {
            assert_eq!(fleet.services, parse(&meaning).services, "{text}");
        }
        assert_eq!(!fleet.warnings.is_empty(), has_warning, "{text}");
        assert_eq!(
            rejects_empty_key(&text, Some(&plain)),
            is_rejected,
            "{text}"
        );
        assert!(!rejects_empty_key(&text, Some(&text)), "{text}");
    }
}

#[test]
fn a_host_file_with_an_empty_key_is_rejected_if_that_is_unsafe() {
    let parse = |text| HostConfig::parse(text, "host.yaml");
    for text in ["rejection_status:", "gateway_secret_file:"] {
        assert!(
            parse(text)
                .unwrap_err()
                .to_string()
                .contains("has no value"),
            "{text}"
        );
    }
    let warnings = parse("listeners: [{address: '127.0.0.1:1', tls: }]")
        .unwrap()
        .warnings;
    assert!(warnings[0].contains("has no value"));
}

#[test]
fn a_wide_range_of_gateways_needs_a_secret() {
    for (text, error) in [
        (
            "behind_gateway: [10.0.0.0/28, 10.1.0.1, '2001:db8::/124']",
            None,
        ),
        (
            "behind_gateway: [10.0.0.1, 10.244.0.0/16]",
            Some("could pose as a gateway"),
        ),
        (
            "behind_gateway: ['2001:db8::/64']",
            Some("could pose as a gateway"),
        ),
        (
            "behind_gateway: [10.244.0.0/16]\ngateway_secret_file: /a",
            None,
        ),
        ("gateway_secret_file: /a", Some("needs behind_gateway")),
    ] {
        let found = HostConfig::parse(text, "host.yaml")
            .err()
            .map(|errors| errors.to_string());
        assert_eq!(found.is_some(), error.is_some(), "{text}: {found:?}");
        assert!(
            found
                .unwrap_or_default()
                .contains(error.unwrap_or_default()),
            "{text}"
        );
    }
}

#[test]
fn a_service_that_needs_the_agents_cannot_be_bypassed() {
    const STANDBY: &str = ", b: {endpoints: ['http://b']}";
    for (settings, standby, lost) in [
        ("gzip: true", "", None),
        ("failover: {interchangeable: true}", STANDBY, None),
        ("gzip: true", STANDBY, Some("write region")),
        ("access: {allow: [10.0.0.0/8]}", "", Some("access rules")),
        (
            "routes: [{path_prefix: /}, {path: /a, respond: {status: 403}}]",
            "",
            Some("access rules"),
        ),
        (
            "request_headers: {remove: [x-user]}",
            "",
            Some("request_headers"),
        ),
    ] {
        let text = format!(
            "pops: {{p: {{region_order: [a, b]}}}}
services:
  s: {{gateway_bypass: true, {settings}, backends: {{a: {{endpoints: ['http://a']}}{standby}}}}}
  t: {{backends: {{b: {{endpoints: ['http://t']}}}}}}"
        );
        let error = Fleet::parse_lenient(&text, "")
            .err()
            .map(|errors| errors.to_string());
        assert_eq!(error.is_some(), lost.is_some(), "{settings}: {error:?}");
        assert!(
            error.unwrap_or_default().contains(lost.unwrap_or_default()),
            "{settings}"
        );
    }
}
