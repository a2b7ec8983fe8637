//! The classes of keys, and the changes for which a team needs a grant.

use std::collections::BTreeSet;

use fleet_config::{
    model::Fleet,
    owners::{self, KeyClass},
};

#[test]
fn the_manual_names_every_key_that_needs_a_grant() {
    let page = include_str!("../../../../docs/guides/teams.md");
    let (_, section) = page.split_once("## Which keys a team may set").unwrap();
    let mut schema = fleet_config::Schema::default();
    schema.fleet_file();
    for (name, class) in schema.classes {
        let is_named = ['`', '.']
            .iter()
            .any(|before| section.contains(&format!("{before}{name}`")));
        assert!(
            class != KeyClass::NeedsGrant || is_named,
            "docs/guides/teams.md lacks {name}"
        );
    }
}

/// A fleet in which the platform has the service `site`, and the team `pay` has the service `pay`.
#[derive(Clone, Copy)]
struct Setup<'a> {
    grants: &'a str,
    site: &'a str,
}

impl Setup<'_> {
    /// An empty `pay` leaves that service out.
    fn text(self, pay: &str) -> String {
        let service = |name: &str, keys: &str| {
            let mut keys = keys.to_owned();
            if !keys.contains("routes:") {
                keys += &format!(", routes: [{{path_prefix: /{name}}}]");
            }
            if !keys.contains("backends:") {
                keys += &format!(", backends: {{r: {{endpoints: ['http://{name}']}}}}");
            }
            keys
        };
        let mut text = format!(
            "pops: {{p: {{region_order: [r]}}}}\nowners: {{pay: {{{}}}}}\nservices:\n  site: {{{}}}\n",
            self.grants,
            service("site", self.site)
        );
        if !pay.is_empty() {
            text += &format!("  pay: {{owner: pay, {}}}\n", service("pay", pay));
        }
        text
    }

    /// Asserts that the objections to a change of `pay` contain `expected`, or that there are none if it is empty.
    #[track_caller]
    fn check_with(self, objections: Objections, before: &str, after: &str, expected: &str) {
        let [live, next] = [before, after].map(|pay| parse(&self.text(pay)));
        let said = objections(&live, &next, &["pay".to_owned()].into()).join("; ");
        assert!(
            said.contains(expected) && said.is_empty() == expected.is_empty(),
            "from {before:?} to {after:?}: {said:?}"
        );
    }

    #[track_caller]
    fn check(self, before: &str, after: &str, expected: &str) {
        self.check_with(owners::objections, before, after, expected);
    }
}

type Objections = fn(&Fleet, &Fleet, &BTreeSet<String>) -> Vec<String>;

fn parse(text: &str) -> Fleet {
    Fleet::parse_lenient(text, "f").unwrap_or_else(|errors| panic!("{errors}\n{text}"))
}

/// The keys of a service that needs no grant.
const PLAIN: &str = "gzip: true";
const SETUP: Setup<'_> = Setup {
    grants: "",
    site: PLAIN,
};

#[test]
fn keys_for_admins_cannot_change() {
    let live = SETUP.text(PLAIN);
    for (key, next) in [
        ("pops", live.replace("{p: ", "{q: ")),
        ("defaults", format!("{live}defaults: {{gzip: true}}")),
        ("rollout", format!("{live}rollout: {{}}")),
        (
            "owners",
            live.replace("{pay: {}}", "{pay: {envoy_clusters: ['*']}}"),
        ),
    ] {
        let said = owners::objections(&parse(&live), &parse(&next), &["pay".to_owned()].into());
        assert!(
            said[0].starts_with(&format!("it changes {key},")),
            "{said:?}"
        );
    }
}

#[test]
fn every_file_needs_a_grant() {
    let granted = Setup {
        grants: "files: [/pay]",
        ..SETUP
    };
    for keys in [
        "tls: {ca_file: FILE}",
        "tls: {cert_file: FILE, key_file: /pay/key}",
        "tls: {cert_file: /pay/cert, key_file: FILE}",
        "access: {jwt: {issuer: a, audience: b, jwks_file: FILE}}",
        "access: {jwt: {issuer: 'https://a', audience: b, ca_file: FILE}}",
        "routes: [{path: /pay, access: {forward_auth: {url: 'https://a', ca_file: FILE}}}]",
        "request_headers: {add: {x-a: {file: FILE}}}",
    ] {
        let outside = keys.replace("FILE", "/site/file");
        granted.check(
            PLAIN,
            &outside,
            "reads /site/file, which is not under owners.pay.files",
        );
        granted.check(PLAIN, &keys.replace("FILE", "/pay/file"), "");
        granted.check(&outside, &format!("{outside}, {PLAIN}"), "");
    }
    let leak = "response_headers: {set: {x-a: {file: /site/key}}}";
    granted.check("tls: {ca_file: /site/key}", leak, "reads /site/key");
}

#[test]
fn a_header_that_another_owner_routes_by_needs_a_grant() {
    let setup = Setup {
        site: "routes: [{path_prefix: /pay/partners, headers: {x-tenant: acme}}]",
        ..SETUP
    };
    let auth = "access: {forward_auth: {url: 'http://auth', copy_headers: [X-Tenant]}}";
    let jwt = "access: {jwt: {issuer: 'https://a', audience: b, claims_to_headers: {t: x-tenant}}}";
    let rejected = "sets the header x-tenant, which a route of site";
    for access in [auth, jwt] {
        let elsewhere = format!("{access}, routes: [{{path: /other}}]");
        setup.check(PLAIN, access, rejected);
        setup.check(PLAIN, &elsewhere, rejected);
        setup.check(&elsewhere, access, rejected);
        setup.check(access, PLAIN, "no longer verifies the header x-tenant");
        setup.check(access, &format!("{access}, {PLAIN}"), "");
        setup.check(&elsewhere, PLAIN, "");
        SETUP.check(PLAIN, access, "");
        Setup {
            grants: "identity_headers: [X-Tenant]",
            ..setup
        }
        .check(PLAIN, access, "");
        Setup {
            site: &format!("{}, {jwt}", setup.site),
            ..setup
        }
        .check(PLAIN, access, "");
    }
}

#[test]
fn envoy_clusters_need_a_grant() {
    let granted = Setup {
        grants: "envoy_clusters: [checkout, 's*']",
        ..SETUP
    };
    for key in ["envoy_clusters: [NAME]", "envoy_weights: {NAME: 1}"] {
        let naming = |name: &str| {
            format!(
                "backends: {{r: {{endpoints: ['http://pay'], {}}}}}",
                key.replace("NAME", name)
            )
        };
        SETUP.check(
            PLAIN,
            &naming("storefront"),
            "not under owners.pay.envoy_clusters",
        );
        SETUP.check(PLAIN, &naming("pay-r"), "");
        SETUP.check(
            &naming("storefront"),
            &format!("{}, {PLAIN}", naming("storefront")),
            "",
        );
        granted.check(PLAIN, &naming("checkout"), "");
        granted.check(PLAIN, &naming("checkout-2"), "not under");
        granted.check(PLAIN, &naming("storefront"), "");
        granted.check(
            PLAIN,
            &naming("site-r"),
            "claims the Envoy cluster site-r of site",
        );
    }
}

#[test]
fn with_envoys_default_names_and_addresses_are_checked_too() {
    let objections = owners::objections_with_envoys;
    SETUP.check_with(objections, "", PLAIN, "any Envoy cluster named pay-r");
    SETUP.check_with(objections, PLAIN, "gzip: false", "");
    Setup {
        grants: "envoy_clusters: ['pay-*']",
        ..SETUP
    }
    .check_with(objections, "", PLAIN, "");
    let site = "backends: {r: {endpoints: ['http://10.0.0.1']}}";
    Setup { site, ..SETUP }.check_with(objections, PLAIN, site, "shares 10.0.0.1:80");
}

#[test]
fn a_guard_at_a_shared_server_is_rejected_in_any_order() {
    for backend in [
        "endpoints: ['http://shared']",
        "endpoints: ['http://NAME'], srv: _http._tcp.shared",
        "endpoints: ['http://NAME'], kubernetes: {service: a/b}",
    ] {
        let at = |name: &str| format!("backends: {{r: {{{}}}}}", backend.replace("NAME", name));
        let site = format!(
            "{}, routes: [{{path_prefix: /shop, strip_prefix: true}}]",
            at("site")
        );
        let setup = Setup {
            site: &site,
            ..SETUP
        };
        let shared = at("pay");
        let guard =
            "routes: [{path_prefix: /pay, prefix_rewrite: /cart, access: {allow: [10.0.0.0/8]}}]";
        let both = format!("{shared}, {guard}");
        setup.check(PLAIN, &shared, "");
        for before in [PLAIN, &shared, guard] {
            setup.check(before, &both, "shares");
        }
        // An admin has applied `both`.
        setup.check(&both, &both.replace("/8", "/16"), "");
        setup.check(&both, &both.replace("/cart", "/home"), "restricts paths");
        setup.check(&both, &shared, "");
    }
}

#[test]
fn the_dns_name_of_a_kubernetes_service_is_the_same_server_as_the_service() {
    let at = |backend: &str| format!("backends: {{r: {{{backend}}}}}");
    let discovered = at("endpoints: ['http://seed'], kubernetes: {service: shop/web}");
    let long_name = at("endpoints: ['http://web.shop.svc.cluster.local']");
    let short_name = at("endpoints: ['http://web.shop.svc']");
    let elsewhere = at("endpoints: ['http://web.other.svc']");
    let rule =
        "routes: [{path_prefix: /pay, prefix_rewrite: /cart, access: {allow: [10.0.0.0/8]}}]";
    let rejected = "shares the Kubernetes Service shop/web with site";
    for (site, pay, expected) in [
        (&discovered, &long_name, rejected),
        (&long_name, &discovered, rejected),
        (&long_name, &short_name, rejected),
        (&discovered, &elsewhere, ""),
    ] {
        let site = format!("{site}, routes: [{{path_prefix: /shop, strip_prefix: true}}]");
        let setup = Setup {
            site: &site,
            ..SETUP
        };
        setup.check(PLAIN, pay, "");
        setup.check(PLAIN, &format!("{pay}, {rule}"), expected);
    }
}

#[test]
fn a_third_service_cannot_extend_an_access_rule_to_another_owner() {
    let file = |rule: &str| {
        parse(&format!(
            "pops: {{p: {{region_order: [r]}}}}
owners: {{pay: {{}}}}
services:
  bridge: {{owner: pay, routes: [{{path: /bridge}}], backends: {{r: {{endpoints: ['http://pay', 'http://site']}}}}}}
  pay: {{owner: pay, routes: [{{path_prefix: /pay, prefix_rewrite: /cart{rule}}}], backends: {{r: {{endpoints: ['http://pay']}}}}}}
  site: {{routes: [{{path_prefix: /shop, strip_prefix: true}}], backends: {{r: {{endpoints: ['http://site']}}}}}}
"
        ))
    };
    let restricted = file(", access: {allow: [10.0.0.0/8]}");
    let said = owners::objections(&file(""), &restricted, &["pay".to_owned()].into()).join("; ");
    assert!(
        said.contains("services.pay shares site:80 with site"),
        "{said:?}"
    );
}

#[test]
fn an_approved_shared_server_allows_no_new_way_around_a_guard() {
    let site = "routes: [{path_prefix: /admin, access: {allow: [10.0.0.0/8]}}]";
    let setup = Setup { site, ..SETUP };
    let shared = "backends: {r: {endpoints: ['http://site']}}";
    let with = |route: &str| format!("{shared}, routes: [{{path_prefix: /pay}}, {route}]");
    setup.check(shared, &with("{path: /refunds}"), "");
    setup.check(
        shared,
        &with("{path: /x, prefix_rewrite: /admin}"),
        "may reach paths",
    );
    setup.check(
        shared,
        "backends: {r: {endpoints: ['http://site'], path: /admin}}",
        "may reach paths",
    );
}
