use super::*;

fn fleet(shop: &str) -> Fleet {
    let text = format!(
        "pops: {{p: {{region_order: [r]}}}}\nservices:\n  \
         site: {{routes: [{{path_prefix: /}}], backends: {{r: {{endpoints: ['http://site']}}}}}}\n  \
         shop: {{{shop}, backends: {{r: {{endpoints: ['http://shop']}}}}}}"
    );
    Fleet::parse_lenient(&text, "test").expect(shop)
}

const SHOP: &str = "routes: [{path_prefix: /shop}]";

/// Returns the impact of a change to `shop`, whose first route gets 9 reads and 1 write per second.
fn impact(old: &str, new: &str) -> Impact {
    let (old, new) = (fleet(old), fleet(new));
    let mut used = RouteTraffic {
        requests: 10.0,
        // A thousand requests took 4 ms, and one took 2 s.
        latencies: vec![0.0; 29],
        ..Default::default()
    };
    (used.latencies[10], used.latencies[28]) = (1000.0, 1.0);
    for method in ["GET"; 9].into_iter().chain(["POST"]) {
        let mut sample = RequestSample::default();
        [sample.host, sample.method, sample.path] = ["a.test", method, "/shop/1"].map(String::from);
        used.samples.push(sample);
    }
    let key = old.service("shop").routes[0].key();
    predict(&old, &new, &[(key, used)].into(), &Sight::All)
}

fn confirming(names: &[&str]) -> Confirmations {
    let names = Vec::from_iter(names.iter().map(ToString::to_string));
    Confirmations::parse(&names, false).expect("valid")
}

fn with(setting: &str) -> String {
    format!("{SHOP}, {setting}")
}

#[test]
fn each_effect_on_live_traffic_warns_until_it_is_confirmed() {
    let route = |setting: &str| format!("routes: [{{path_prefix: /shop, {setting}}}]");
    for (new, name, words) in [
        (
            with("https_redirect: true"),
            "redirect:shop",
            "up to 10.0 requests/s would get a 308 redirect to HTTPS",
        ),
        (
            route("redirect: {host: b.test}"),
            "redirect:shop",
            "10.0 requests/s would get a 302 redirect from the agents",
        ),
        (
            route("respond: {status: 410}"),
            "respond:shop",
            "would get a fixed 410 response",
        ),
        (
            with("access: {deny: [192.0.2.0/24]}"),
            "deny:shop",
            "would be denied if they come from 192.0.2.0/24",
        ),
        (
            route("methods: [GET]"),
            "move:shop",
            "1.0 requests/s would go to site (path_prefix /) instead: shop (path_prefix /shop) for \
             HEAD, POST,",
        ),
        (
            with("timeouts: {total: 1s}"),
            "timeout:shop",
            "would get a timeout of 1s, although some of them took over",
        ),
    ] {
        let impact = impact(SHOP, &new);
        let warnings = impact.warnings(&confirming(&["deny:site", "unrouted"]));
        assert!(
            warnings.len() == 1
                && warnings[0].contains(words)
                && warnings[0].ends_with(&format!("add --confirm {name}")),
            "{new}: {warnings:?}"
        );
        let (effect, _) = name.split_once(':').unwrap();
        for confirmed in [name, effect] {
            assert_eq!(impact.warnings(&confirming(&[confirmed])), [""; 0], "{new}");
        }
    }
}

#[test]
fn only_a_stricter_access_rule_is_predicted_to_deny() {
    let allow = |ranges: &str| with(&format!("access: {{allow: [{ranges}]}}"));
    let two = allow("192.0.2.0/24, 10.1.0.0/16");
    for (old, new, whom) in [
        (&two, &allow("10.0.0.0/8"), Some("come from 192.0.2.0/24:")),
        (&two, &allow("10.0.0.0/8, 192.0.2.0/23"), None),
        (&two, &SHOP.to_owned(), None),
        (
            &SHOP.to_owned(),
            &two,
            Some("come from outside 192.0.2.0/24"),
        ),
    ] {
        let found = impact(old, new).predictions(&confirming(&[]));
        assert_eq!(found.len(), usize::from(whom.is_some()), "{new}: {found:?}");
        assert!(
            whom.is_none_or(|whom| found[0].description.contains(whom)),
            "{found:?}"
        );
    }
}

#[test]
fn an_effect_on_unsampled_requests_can_be_confirmed_for_exactly_its_routes_and_methods() {
    let new = "routes: [{path_prefix: /shop}, {path: /shop/old, methods: [GET], redirect: {path: /shop}}]";
    let impact = impact(SHOP, new);
    assert_eq!(impact.warnings(&confirming(&[])), [""; 0]);
    let [found] = &impact.predictions(&confirming(&["redirect:shop"]))[..] else {
        panic!("{impact:?}");
    };
    assert!(found.confirmed && found.requests_per_second == 0.0);
    let new = fleet(new);
    let expected = new.service("shop").routes.iter();
    assert_eq!(
        BTreeSet::from_iter(found.routes.iter().map(|one| (one.route, one.methods))),
        BTreeSet::from_iter(expected.map(|route| (route.key(), method_bit(Method::Get))))
    );
}

#[test]
fn harmless_changes_and_generous_limits_cause_no_warning() {
    for (setting, predicted) in [
        ("gzip: true", 0),
        ("quota: {rate: 1000}", 1),
        ("timeouts: {total: 20s}", 1),
    ] {
        let (impact, none) = (impact(SHOP, &with(setting)), confirming(&[]));
        assert_eq!(impact.warnings(&none), [""; 0], "{setting}");
        assert_eq!(impact.predictions(&none).len(), predicted, "{setting}");
    }
}
