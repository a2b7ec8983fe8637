//! Tests ties between routes, required features, and the hiding of secrets.

use fleet_config::{
    features,
    model::Fleet,
    secrets::{self, Sight},
    with_services_of,
};

/// Builds a fleet file from (service name, route conditions, other keys) tuples.
fn file(services: &[(&str, &str, &str)]) -> String {
    let mut text = "pops: {p: {region_order: [r]}}\nservices:\n".to_owned();
    for (name, route, more) in services {
        text += &format!("  {name}:\n    routes: [{{path_prefix: /, {route}}}]\n    {more}\n");
        text += "    backends: {r: {endpoints: ['http://a']}}\n";
    }
    text
}

fn parse(text: &str) -> Fleet {
    Fleet::parse(text, "f").expect("valid")
}

fn refusal(text: &str) -> String {
    Fleet::parse(text, "f").expect_err("wrong").to_string()
}

const Z: (&str, &str, &str) = ("z", "headers: {x-canary: 'true'}", "");
const A: (&str, &str, &str) = ("a", "headers: {x-tenant: blue}", "");

#[test]
fn routes_that_tie_get_a_warning_and_their_order_is_a_change() {
    let one = parse(&file(&[Z, A]));
    let other = parse(&file(&[A, Z]));
    let warning = one.warnings.concat();
    assert!(
        warning.starts_with("services.a.routes[0]: ties with services.z.routes[0]"),
        "{warning}"
    );
    let changes = one.diff(&other, &Sight::All);
    assert!(
        changes.concat().contains("a now comes before z"),
        "{changes:?}"
    );
    let joined = with_services_of(&file(&[Z]), &file(&[A]), &["a"]).unwrap();
    assert_eq!(parse(&joined).route_order, one.route_order);
}

#[test]
fn routes_that_exclude_or_outrank_each_other_do_not_tie() {
    for route in [
        "headers: {x-tenant: red}",
        "headers: {b: c, d: e}",
        "headers: {b: c}, methods: [GET]",
        "headers: {b: c}, hosts: [b.test]",
    ] {
        assert_eq!(
            parse(&file(&[A, ("b", route, "")])).warnings,
            [""; 0],
            "{route}"
        );
    }
}

#[test]
fn an_agent_that_lacks_a_feature_gets_the_services_routes_and_no_region_for_them() {
    let needy = (A.0, A.1, "requires: [route_order, write_region]");
    let other = (
        Z.0,
        Z.1,
        "breaker: {failure_rate_threshold: 0.5, min_request_volume: 20}",
    );
    let text = file(&[needy, other]);
    assert_eq!(features::file_for(features::LEVEL, &text), None);
    let known_to_all = file(&[(A.0, A.1, "requires: [route_order]")]);
    assert_eq!(
        features::file_for(features::OLDEST_LEVEL, &known_to_all),
        None
    );
    let whole = parse(&text);
    let old = parse(&features::file_for(features::OLDEST_LEVEL, &text).unwrap());
    assert_eq!(old.services["z"], whole.services["z"]);
    assert!(!old.services.contains_key("a"));
    let closed = &old.services["a-needs-newer-agent-1"];
    assert_eq!(closed.routes, whole.services["a"].routes);
    assert!(!closed.backends.contains_key("r"));
    parse(&features::file_for(features::OLDEST_LEVEL, &file(&[needy])).unwrap());
}

#[test]
fn an_unknown_feature_is_refused_from_people_and_closes_its_service_at_an_agent() {
    let text = file(&[("a", "", "requires: [teleport]\n    protocol: http9")]);
    assert!(refusal(&text).contains("\"teleport\" is not a feature"));
    let closed = parse(&features::file_for(features::LEVEL, &text).unwrap());
    assert!(!closed.services.contains_key("a"));
    assert_eq!(features::level_of("0.1.0"), 0);
    assert_eq!(
        features::level_of(&features::version_with_level("0.1.0")),
        features::LEVEL
    );
}

fn with_secret(secret: &str) -> String {
    let service = (
        "a",
        "headers: {x-api-key: *s, x-tenant: blue}",
        "health_check: {headers: {x-probe: *s}}",
    );
    format!("x-s: &s {secret} # {secret}\n{}", file(&[service]))
}

#[test]
fn a_diff_names_a_changed_secret_and_does_not_show_it() {
    let [old, new] = ["hunter", "hunter2"].map(|secret| parse(&with_secret(secret)));
    let changes = old.diff(&new, &Sight::All).join("\n");
    assert!(
        changes.contains("headers: [x-probe: <hidden>] → [x-probe: <hidden>]"),
        "{changes}"
    );
    assert!(
        changes.contains("blue") && !changes.contains("hunter"),
        "{changes}"
    );
    let mut stored = "~ services.a.health_check.headers: [] → [x-probe: hunter]".to_owned();
    secrets::hide_in_summary(&mut stored);
    assert_eq!(stored, "~ services.a.health_check.headers: [<hidden>] …");
    for (stored, is_kept) in [
        ("+ services.a.routes.[path /hunter]", false),
        ("+ services.a.routes.[path_prefix / x-a=\"hunter\"]", false),
        (
            "GET requests on the route \"path_regex .*hunter\" fail",
            false,
        ),
        ("GET requests on the route \"path_prefix /\" fail", true),
        ("routes[0]: path_regex can never match", true),
    ] {
        let mut shown = stored.to_owned();
        secrets::hide_in_summary(&mut shown);
        assert!(
            !shown.contains("hunter") && (shown == stored) == is_kept,
            "{shown}"
        );
    }
}

#[test]
fn a_file_with_hidden_secrets_can_be_read_and_cannot_be_applied() {
    let hidden = secrets::hide_in_file(&with_secret("hunter"), &Sight::All);
    assert!(
        hidden.contains("blue") && !hidden.contains("hunter"),
        "{hidden}"
    );
    Fleet::parse_lenient(&hidden, "f").unwrap();
    assert!(refusal(&hidden).contains("read the file as an admin"));
    let with_extras = file(&[A]) + "x-old: {path: /hunter}\n# {path: /hunter}";
    assert!(!secrets::hide_in_file(&with_extras, &Sight::All).contains("hunter"));
}

/// A file whose team `t` has a route with each kind of private value, all of which contain `word`.
fn with_private(word: &str) -> String {
    "pops: {p: {region_order: [r]}}
owners: {t: {routes: [{path_prefix: /WORD}]}}
services:
  s:
    owner: t
    backends: {r: {endpoints: ['http://a']}}
    routes:
      - {path_prefix: /, redirect: {path: /WORD/start}}
      - {path_prefix: /WORD, headers: {x-a: WORD}, query: {code: WORD}, prefix_rewrite: /WORD/b}
      - {path_prefix: /WORD/start}
      - {path_regex: '/WORD-([0-9]+)', path_rewrite: '/WORD/$1'}
      - {path: /WORD.txt, name: proof, respond: {body: WORD}}
      - {path_prefix: /old, redirect: {path_prefix: /WORD/start}}"
        .replace("WORD", word)
}

#[test]
fn only_a_routes_owner_sees_its_paths_and_values() {
    let text = with_private("hunter");
    let [old, new] =
        [&text, &with_private("hunter2")].map(|text| Fleet::parse_lenient(text, "f").unwrap());
    for (team, may_see) in [("t", true), ("other", false)] {
        let sight = Sight::Owners([team.to_owned()].into());
        let file = secrets::hide_in_file(&text, &sight);
        let listing = format!(
            "{:?}",
            fleet_config::ServiceListing::of(old.service("s"), &sight)
        );
        for shown in [&file, &listing, &old.changes_to(&new, &sight).join("\n")] {
            assert_eq!(shown.contains("hunter"), may_see, "{shown}");
        }
        Fleet::parse_lenient(&file, "f").unwrap();
        assert_eq!(Fleet::parse(&file, "f").is_ok(), may_see);
    }
    let changes = old.changes_to(&new, &Sight::PUBLIC);
    assert!(
        changes.contains(&"+ services.s.routes.[proof]".to_owned()),
        "{changes:?}"
    );
}

#[test]
fn no_message_quotes_a_routes_path_or_value() {
    for routes in [
        "{path: hunter}",
        "/hunter, 'path:/hunter', {path_prefix:/hunter}, {path: /a, redirect: /hunter}",
        "{path_regex: '/hunter('}",
        "{path: /a, path_rewrite: 'hunter'}",
        "{path: /a, headers: {x-a: 123456}, query: {b: 123456}}",
        "{path: /hunter}, {path: /hunter}",
        "{path: /hunter/:hunter}, {path_regex: '^/hunter/'}",
        "{path: /hunter, redirect: {path: /hunter2}}, {path: /hunter2, redirect: {path: /hunter}}",
        "{path_prefix: /hunter, access: {allow: [10.0.0.0/8]}}, {path_regex: '.*hunter'}",
    ] {
        let text = format!(
            "pops: {{p: {{region_order: [r]}}}}\nservices: {{s: {{routes: [{routes}], backends: {{r: {{endpoints: ['http://a']}}}}}}}}"
        );
        let said = Fleet::parse_lenient(&text, "f")
            .map_or_else(|errors| errors.to_string(), |fleet| fleet.warnings.concat());
        assert!(
            !said.is_empty() && !said.contains("hunter") && !said.contains("123456"),
            "{routes}: {said}"
        );
    }
}

#[test]
fn errors_have_no_secret_and_no_raw_escape() {
    for text in [
        with_secret("4711"),
        file(&[("a", "headers: {authorization:Bearer 4711}", "")]),
        with_secret("'4711 '"),
        file(&[A]).replace("//a", "//u:4711@a"),
    ] {
        assert!(!refusal(&text).contains("4711"), "{}", refusal(&text));
    }
    let said = refusal(&file(&[("a", "", r#""\e[2J\n": 1"#)]));
    assert!(
        said.contains(r"services.a.\u{1b}[2J\n: unknown key"),
        "{said}"
    );
}

#[test]
fn no_typing_mistake_puts_a_secret_into_an_error_or_a_warning() {
    let mut mistakes = Vec::from(
        [
            "x-token:hunter",
            "x-token hunter",
            "{x-token:hunter}",
            "{x-token=hunter}",
            "{hunter}",
            "['x-token: hunter']",
            "{x-token: {hunter}}",
        ]
        .map(str::to_owned),
    );
    for sign in (b' '..=b'~')
        .map(char::from)
        .filter(|sign| !sign.is_alphanumeric())
    {
        for value in [
            "?hunter",
            "?hunter x",
            "hunter?hunter",
            "hunter?hunter=",
            "hunter? hunter",
            "??hunter",
            "hunter?",
        ] {
            mistakes.push(format!(
                "{{x-token: {}}}",
                value.replace('?', &sign.to_string())
            ));
        }
    }
    let mut files = vec![
        "hunter".to_owned(),
        file(&[A]).replace("http://a", "u:hunter@a"),
    ];
    for mistake in mistakes {
        files.extend([
            file(&[("a", &format!("headers: {mistake}"), "")]),
            file(&[("a", &format!("query: {mistake}"), "")]),
            file(&[("a", "", &format!("health_check: {{headers: {mistake}}}"))]),
            file(&[("a", "", &format!("request_headers: {mistake}"))]),
            file(&[("a", "", &format!("request_headers: {{set: {mistake}}}"))]),
            file(&[("a", "", &format!("request_headers: {{remove: {mistake}}}"))]),
        ]);
    }
    for text in files {
        for parsed in [Fleet::parse(&text, "f"), Fleet::parse_lenient(&text, "f")] {
            let said =
                parsed.map_or_else(|errors| errors.to_string(), |file| file.warnings.concat());
            assert!(!said.contains("hunter"), "{text}\n{said}");
        }
    }
}
