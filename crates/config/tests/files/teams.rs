//! Tests configuration folders, team files, and the changes that an owner is allowed to make.

use fleet_config::{
    files::{File, Files},
    model::Fleet,
    owners,
    secrets::Sight,
};

const PLATFORM: &str = "pops: {p: {region_order: [r]}}
owners:
  pay: {routes: [{path_prefix: /refunds}], files: [/run/secrets/pay]}
  shop:
services:
  web: {routes: [{path_prefix: /}], backends: {r: {endpoints: ['http://web']}}}
";

/// Builds a team file with one service.
fn team(owner: &str, keys: &str) -> File {
    let backends = if keys.contains("backends") {
        String::new()
    } else {
        format!("backends: {{r: {{endpoints: ['http://{owner}']}}}}, ")
    };
    File::new(
        format!("{owner}.yaml"),
        format!("owner: {owner}\nservices:\n  {owner}: {{{backends}{keys}}}\n"),
    )
}

fn assemble(files: &[File], live: Option<&str>) -> Result<(Fleet, String), String> {
    Files::parse(files)
        .and_then(|files| files.assemble(live))
        .map_err(|errors| errors.to_string())
}

fn folder() -> [File; 3] {
    let shop = "routes: [{path_prefix: /shop}, {path_prefix: /pay/cart}], access: {allow: [10.0.0.0/8]}, request_headers: {set: {x-key: {file: /run/secrets/shop/key}}}";
    [
        File::new("fleet.yaml", PLATFORM),
        team(
            "pay",
            "routes: [{path_prefix: /pay}], timeouts: {total: 1m30s}",
        ),
        team("shop", shop),
    ]
}

#[test]
fn a_folder_becomes_one_file_that_the_first_release_reads() {
    let (fleet, text) = assemble(&folder(), None).unwrap();
    assert_eq!(
        Vec::from_iter(
            fleet
                .services
                .values()
                .map(|service| service.owner.as_deref())
        ),
        [Some("pay"), Some("shop"), None]
    );
    assert_eq!(Fleet::parse_lenient(&text, "").unwrap(), fleet);
    assert!(text.contains("90s"), "{text}");
}

#[test]
fn errors_name_their_file_and_line() {
    let [platform, pay, _] = folder();
    for (other, expected) in [
        (
            team("shop", "routes: [{path_prefix: /s}], gzip: 7"),
            "shop.yaml:3: services.shop.gzip: 7 is not",
        ),
        (
            team("shop", "routes: [{path_prefix: /pay}]"),
            "of service pay (pay.yaml:3)",
        ),
        (
            File::new("again.yaml", &pay.text),
            "pay.yaml:3: services.pay: is also given at again.yaml:3",
        ),
        (
            File::new("shop.yaml", "owner: shop\ndefaults: {gzip: true}"),
            "shop.yaml:2: defaults: applies to the whole fleet",
        ),
        (
            File::new("list.yaml", "- a"),
            "list.yaml:1: is not a mapping",
        ),
    ] {
        let errors = assemble(&[platform.clone(), pay.clone(), other], None).unwrap_err();
        assert!(errors.contains(expected), "{errors}");
    }
}

#[test]
fn each_file_is_valid_alone_and_leaves_the_services_of_others_as_they_are() {
    let (live, text) = assemble(&folder(), None).unwrap();
    for file in folder().map(|file| [file]) {
        Files::parse(&file).unwrap().check().unwrap();
        assert_eq!(assemble(&file, Some(&text)).unwrap().1, text);
    }
    let (next, _) = assemble(&[File::new("pay.yaml", "owner: pay")], Some(&text)).unwrap();
    assert_eq!(live.changes_to(&next, &Sight::All), ["- services.pay"]);
}

#[test]
fn an_owner_takes_neither_traffic_nor_secrets_of_others() {
    let (live, text) = assemble(&folder(), None).unwrap();
    let reads = |path: &str| {
        format!("{{path_prefix: /pay, response_headers: {{set: {{x-key: {{file: {path}}}}}}}}}]")
    };
    for (routes, expected) in [
        (
            "{path_prefix: /pay}, {path: /pay/new}, {path_regex: '/pay/v2/[0-9]+'}]",
            "",
        ),
        ("{path_prefix: /refunds/all, hosts: [api.example.com]}]", ""),
        (&reads("/run/secrets/pay/key"), ""),
        (
            "{path_prefix: /, hosts: [api.example.com]}]",
            "could take requests away from",
        ),
        ("{path_prefix: /other}]", "away from web (owner: none)"),
        (
            "{path_prefix: /pay, hosts: ['*.example.com']}]",
            "away from shop",
        ),
        ("{path_regex: '/pay/.*'}]", "away from shop"),
        (
            "{path_prefix: /pay/cart, methods: [POST]}]",
            "away from shop",
        ),
        (
            "{path_prefix: /pay/CART/x, respond: {status: 403}}]",
            "away from shop",
        ),
        ("{path_prefix: /pay, mirror: {web: 1%}}]", "mirrors to web"),
        (
            &reads("/run/secrets/shop/key"),
            "not under owners.pay.files",
        ),
        (
            &reads("/run/secrets/pay/../shop/key"),
            "not under owners.pay.files",
        ),
        (
            "{path_prefix: /pay}], tls: {cert_file: /a.pem, key_file: /a.key}",
            "reads /a.key",
        ),
        (
            "{path_prefix: /pay}], backends: {r: {endpoints: ['http://shop']}}",
            "shares shop:80",
        ),
        (
            "{path_prefix: /pay}], backends: {r: {endpoints: ['http://pay'], envoy_clusters: [shop-r]}}",
            "Envoy cluster",
        ),
    ] {
        let (next, _) =
            assemble(&[team("pay", &format!("routes: [{routes}"))], Some(&text)).unwrap();
        let said = owners::objections(&live, &next, &["pay".to_owned()].into()).join("; ");
        assert!(
            said.contains(expected) && said.is_empty() == expected.is_empty(),
            "{routes}: {said}"
        );
    }
}

#[test]
fn one_changed_default_is_one_line() {
    let mut files = folder();
    let (live, _) = assemble(&files, None).unwrap();
    files[0].text += "defaults: {gzip: true}";
    assert_eq!(
        live.changes_to(&assemble(&files, None).unwrap().0, &Sight::All),
        ["+ defaults.gzip: true (3 services)"]
    );
}

#[test]
fn habits_of_other_proxies_draw_a_warning() {
    for (keys, expected) in [
        (
            "routes: [{path_regex: '/.*'}, {path_prefix: /a}]",
            "wins over every path_prefix",
        ),
        (
            "backends: {a: {endpoints: ['http://h']}, b: {endpoints: ['http://h']}}",
            "also an endpoint of a",
        ),
        (
            "backends: {a: {endpoints: ['http://h:443']}}",
            "use https://",
        ),
        ("load_report: {full_at: 90}", "write 0.9"),
        ("retry: {budget_percent: 0.2}", "write 20"),
        (
            "request_headers: {set: {x-real-ip: $remote_addr}}",
            "no variables",
        ),
    ] {
        let warnings = Files::parse(&[team("pay", keys)])
            .unwrap()
            .check()
            .unwrap()
            .warnings;
        assert!(
            warnings.len() == 1 && warnings[0].contains(expected),
            "{keys}: {warnings:?}"
        );
    }
}

#[test]
fn a_region_s_headers_are_secrets() {
    let text = "pops: {p: {region_order: [r]}}
services: {s: {routes: [{path: /}], backends: {r: {endpoints: ['https://a'], request_headers: {set: {x-a: hush}}}}}}";
    let shown = fleet_config::secrets::hide_in_file(text, &Sight::All);
    assert!(shown.contains("x-a") && !shown.contains("hush"), "{shown}");
}
