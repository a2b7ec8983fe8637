//! Tests that valid values which are probably mistakes produce a warning that names the cause.

use fleet_config::FleetConfig;

fn warnings(route: &str, backend: &str, more: &str) -> String {
    let text = format!(
        "pops: {{fra1: {{region_order: [east]}}}}
services:
  pay:
    routes: [{{{route}}}]
    backends: {{east: {{endpoints: ['http://10.0.0.1:80'], {backend}}}}}
    {more}"
    );
    let config = FleetConfig::parse(&text, "fleet.yaml").expect("it is valid");
    config.warnings.join("\n")
}

#[test]
fn a_path_has_no_parameters() {
    insta::assert_snapshot!(
        warnings("path: '/users/{id}/orders'", "", ""),
        @"services.pay.routes[0].path: {id} matches only itself, as paths have no parameters: path_prefix: /users/ matches everything below"
    );
    assert!(warnings("path_prefix: '/:tenant'", "", "").contains(":tenant matches only itself"));
    assert_eq!(warnings("path: '/v1/orders:cancel'", "", ""), "");
}

#[test]
fn a_header_condition_has_no_wildcard_and_does_not_see_the_connection() {
    let of = |field: &str| warnings(&format!("path_prefix: /, headers: {{{field}}}"), "", "");
    assert!(of("x-canary: '*'").contains("x-canary: \"*\" matches only a star"));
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
