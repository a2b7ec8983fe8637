//! Tests the keys that say where a service's writes go.

use std::{collections::BTreeSet, time::Duration};

use fleet_config::{Probe, features, model::Fleet, owners, secrets, secrets::Sight};

const ONE_ORDER: &str = "{a: {region_order: [east, west]}}";
const NEAREST: &str = "{a: {region_order: [east, west]}, b: {region_order: [west, east]}}";

/// Returns a file with the service `db` in two regions, and the service `solo` in one.
fn file(pops: &str, defaults: &str, failover: &str, west: &str) -> String {
    format!(
        "pops: {pops}
defaults: {{failover: {{{defaults}}}}}
services:
  db:
    routes: [{{path_prefix: /}}]
    failover: {{{failover}}}
    backends:
      east: {{endpoints: ['http://e:80']}}
      west: {{endpoints: ['http://w:80'], {west}}}
  solo:
    routes: [{{path: /solo}}]
    backends: {{west: {{endpoints: ['http://s:80']}}}}"
    )
}

fn parse(text: &str) -> Fleet {
    Fleet::parse_lenient(text, "f").expect("it is valid")
}

fn errors(text: &str) -> String {
    let errors = Fleet::parse_lenient(text, "f").expect_err("it is invalid");
    errors.to_string()
}

#[test]
fn a_role_check_has_its_own_defaults_and_is_inherited_key_by_key() {
    let of = |defaults, own| {
        let fleet = parse(&file(ONE_ORDER, defaults, own, ""));
        assert_eq!(fleet.warnings, [""; 0]);
        fleet.service("db").role_check.clone()
    };
    let check = of("", "role_check: {}").unwrap();
    let path = "/primary".to_owned();
    assert_eq!(check.probe, Probe::Http { path });
    assert_eq!(check.expected_status, Vec::from_iter(Some(200..=299)));
    assert_eq!(check.interval, Duration::from_millis(500));
    assert_eq!(check.timeout, Duration::from_secs(1));
    assert_eq!((check.fall, check.port), (3, None));
    let both = of("role_check: {port: 8008}", "role_check: {timeout: 3s}").unwrap();
    assert_eq!((both.port, both.timeout.as_secs()), (Some(8008), 3));
    let http = of(
        "role_check: {protocol: grpc}",
        "role_check: {protocol: http}",
    );
    assert_eq!(http, Some(check));
    assert_eq!(of("role_check: {}", "role_check: none"), None);
    let rise = parse(&file(ONE_ORDER, "", "role_check: {rise: 2}", ""));
    assert!(rise.warnings[0].contains("role_check.rise: unknown key"));
}

#[test]
fn a_role_check_endpoint_without_a_port_has_that_of_the_check() {
    let list = "role_check_endpoints: ['http://db1', 'https://db2:9000']";
    let fleet = parse(&file(ONE_ORDER, "", "role_check: {port: 8008}", list));
    let endpoints = &fleet.service("db").backends["west"].role_check_endpoints;
    let endpoints = Vec::from_iter(endpoints.iter().map(ToString::to_string));
    assert_eq!(endpoints, ["http://db1:8008", "https://db2:9000"]);
}

#[test]
fn only_a_service_with_a_write_region_inherits_the_keys_and_needs_new_agents() {
    for defaults in ["primary: east", "role_check: {}"] {
        for (own, is_used) in [
            ("", true),
            ("interchangeable: false", true),
            ("interchangeable: true", false),
            ("interchangeable: 'yes'", false),
            ("primary: none, role_check: none", false),
        ] {
            let text = file(ONE_ORDER, defaults, own, "");
            let (fleet, older) = (parse(&text), features::file_for(8, &text));
            let older = parse(older.as_ref().unwrap_or(&text));
            for (name, is_used) in [("db", is_used), ("solo", false)] {
                let service = fleet.service(name);
                let has_keys = service.primary.is_some() || service.role_check.is_some();
                assert_eq!(has_keys, is_used, "{name} in {text}");
                assert_eq!(service.requires == ["write_region"], is_used, "{text}");
                assert_eq!(older.services.contains_key(name), !is_used, "{text}");
            }
        }
    }
}

#[test]
fn each_contradiction_is_named_with_its_cause() {
    let of = |pops, defaults, own, west| errors(&file(pops, defaults, own, west));
    let short = "{a: {region_order: [east, west]}, b: {region_order: [west]}}";
    insta::assert_snapshot!([
        of(ONE_ORDER, "", "primary: north", ""),
        of(ONE_ORDER, "primary: north", "", ""),
        of(short, "", "primary: east", ""),
        of(ONE_ORDER, "interchangeable: true", "primary: east, role_check: {}", ""),
        of(ONE_ORDER, "", "", "role_check_endpoints: ['http://db:8008']"),
        of(ONE_ORDER, "", "role_check: {port: 0, headers: {host: a}}", ""),
    ].join("\n"), @r"
    f:6: services.db.failover.primary: the service has no backend in north: name one of east, west
    f:4: services.db: inherits failover.primary: north from defaults, but has no backend there: set failover.primary to one of east, west
    f:6: services.db.failover.primary: the primary east is missing from the region_order of POP b, so writes from there could not reach it: add east to that region_order
    f:6: services.db.failover.primary: the service has interchangeable: true, so every region gets its writes: remove this key, or set interchangeable to false or for_repeatable
    f:6: services.db.failover.role_check: the service has interchangeable: true, so every region gets its writes: remove this key, or set interchangeable to false or for_repeatable
    f:9: services.db.backends.west.role_check_endpoints: the service has no role check: add failover.role_check, or remove this key
    f:6: services.db.failover.role_check.port: 0 is out of range: use 1 to 65535
    f:6: services.db.failover.role_check.headers: host cannot be set here: use role_check.host
    ");
}

#[test]
fn pops_that_write_to_each_others_standbys_get_a_warning() {
    let of = |pops, defaults, own| parse(&file(pops, defaults, own, "")).warnings.join("\n");
    let warning = of(NEAREST, "", "");
    let start = "services.db: POP a writes to east, but POP b writes to west: ";
    assert!(warning.starts_with(start), "{warning}");
    assert_eq!(of(NEAREST, "", "interchangeable: false"), warning);
    assert_eq!(of(NEAREST, "", "interchangeable: for_repeatable"), warning);
    for key in [
        "primary: west",
        "primary: none",
        "role_check: {}",
        "interchangeable: true",
    ] {
        assert_eq!([of(NEAREST, key, ""), of(NEAREST, "", key)], [""; 2]);
    }
    let separate = "{a: {region_order: [east]}, b: {region_order: [west]}}";
    assert!(!of(separate, "", "").contains("services.db"));
}

#[test]
fn a_diff_shows_the_keys_but_not_a_role_checks_secrets() {
    let old = parse(&file(ONE_ORDER, "", "role_check: {}", ""));
    let own = "interchangeable: false, primary: west, role_check: {port: 1, headers: {x: s3cret}}";
    let text = file(ONE_ORDER, "", own, "role_check_endpoints: ['http://db']");
    insta::assert_snapshot!(old.changes_to(&parse(&text), &Sight::All).join("\n"), @r"
    + services.db.backends.west.role_check_endpoints: [http://db:1]
    ~ services.db.failover.interchangeable: not set → false
    + services.db.failover.primary: west
    ~ services.db.failover.role_check.headers: [] → [x: <hidden>]
    + services.db.failover.role_check.port: 1
    ");
    assert!(!secrets::hide_in_file(&text, &Sight::All).contains("s3cret"));
    assert!(!errors(&text.replace("x: s3cret", "x: [s3cret], s3cret")).contains("s3cret"));
}

#[test]
fn a_team_may_not_check_a_server_that_another_team_protects() {
    let of = |access: &str, more: &str, west: &str| {
        parse(&format!(
            "pops: {ONE_ORDER}
services:
  vault:
    owner: security
    access: {access}
    routes: [{{path: /vault}}]
    backends: {{east: {{endpoints: ['http://e:9000']}}}}
  db:
    owner: shop
    routes: [{{path: /db}}]
    {more}
    backends:
      east: {{endpoints: ['http://e:80']}}
      west: {{endpoints: ['http://w:80'], {west}}}"
        ))
    };
    let objections = |access, more, west| {
        let team = BTreeSet::from(["shop".to_owned()]);
        owners::objections(&of(access, "", ""), &of(access, more, west), &team).join("\n")
    };
    let guarded = "{allow: [10.0.0.0/8]}";
    for (more, west) in [
        ("health_check: {port: 9000}", ""),
        ("failover: {role_check: {port: 9000}}", ""),
        (
            "failover: {role_check: {}}",
            "role_check_endpoints: ['http://e:9000']",
        ),
    ] {
        let found = objections(guarded, more, west);
        assert!(found.contains("shares e:9000 with vault"), "{found}");
        assert_eq!(objections("none", more, west), "");
    }
    let free = "failover: {primary: west, role_check: {port: 8008}}";
    assert_eq!(objections(guarded, free, ""), "");
}

#[test]
fn a_mirror_setting_without_an_effect_gets_a_warning() {
    let of = |route: &str| {
        let text = file(ONE_ORDER, "", "", "");
        let text = text.replace("path_prefix: /", &format!("path_prefix: /, {route}"));
        parse(&text).warnings.join("\n")
    };
    assert!(of("mirror_writes: true").contains("no effect without mirror"));
    let posts = "methods: [POST], mirror: {solo: 5%}";
    assert!(of(posts).contains("set mirror_writes: true"));
    assert_eq!(of(&format!("{posts}, mirror_writes: true")), "");
    assert_eq!(of("mirror: {solo: 5%}"), "");
}
