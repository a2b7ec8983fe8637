use crate::{RouteRequest, Router, model::Fleet};

/// Builds a fleet file with one service for each pair of routes and backend keys. `GUARD` in a
/// route is replaced by an access check.
fn file(services: &[(&str, &str)]) -> Fleet {
    let mut text = "pops: {p: {region_order: [r]}}\nservices:\n".to_owned();
    for (nth, (routes, backend)) in services.iter().enumerate() {
        let routes = routes.replace("GUARD", "access: {allow: [10.0.0.0/8]}");
        text += &format!("  s{nth}: {{routes: [{routes}], backends: {{r: {{{backend}}}}}}}\n");
    }
    Fleet::parse(&text, "fleet.yaml").expect("it is valid")
}

const SERVER: &str = "endpoints: ['http://a:80']";
const ADMIN: &str = "{path_prefix: /admin, GUARD}";
const STRIP: &str = "{path_prefix: /v1, strip_prefix: true}";

/// Asserts that the `refused` paths are rejected as bypassing an access rule, and that the `served`
/// ones are not. Paths are separated by spaces.
fn check(file: &Fleet, refused: &str, served: &str) {
    let router = Router::of(file, Some);
    let request = RouteRequest::new("shop.test", "GET", "", &|_, _| false);
    for (paths, expected) in [(refused, true), (served, false)] {
        for path in paths.split_whitespace() {
            assert!(router.route(&request, path).is_some(), "{path}");
            assert_eq!(
                router.evades_guard(&request, path, path),
                expected,
                "{path}"
            );
        }
    }
}

fn warnings(routes: &[&str]) -> String {
    file(&[(&routes.join(", "), SERVER)]).warnings.join("\n")
}

fn stored(routes: &[&str]) -> Fleet {
    file(&[(&routes.join(", "), SERVER)])
}

/// Returns the index of the route that gets a request, or `None` if agents reject it.
fn winner(fleet: &Fleet, method: &str, path: &str) -> Option<usize> {
    let router = Router::of(fleet, |entry| Some(entry.index));
    let request = RouteRequest::new("shop.test", method, "a=1", &|_, _| true);
    let index = *router.route(&request, path)?;
    (!router.evades_guard(&request, path, path)).then_some(index)
}

#[test]
fn a_route_that_outranks_a_guard_is_an_error_and_leaves_it_the_request() {
    const CSV: &str = "{path_regex: '.*[.]csv'}";
    for route in [
        CSV,
        "{path_regex: '.*[.]csv', access: none}",
        "{path: /admin/users.csv}",
        "{path_prefix: /admin/users.csv, timeouts: {total: 5m}}",
        "{hosts: [shop.test], path_prefix: /}",
        "{hosts: ['*.test'], path_prefix: /, access: none}",
        "{path_prefix: /admin, methods: [GET]}",
        "{path_prefix: /admin, headers: {x-a: b}}",
        "{path_prefix: /admin, query: {a: '1'}}",
    ] {
        for guard in [ADMIN, "{path_prefix: /admin, access: }"] {
            let fleet = stored(&[guard, route, "{path_prefix: /}", STRIP]);
            let errors = fleet.check_hazards(None).unwrap_err().to_string();
            assert!(
                errors.contains("routes[1]: outranks the access of"),
                "{route}: {errors}"
            );
            assert_eq!(fleet.check_hazards(Some(&fleet)), Ok(()));
            assert_eq!(
                winner(&fleet, "GET", "/admin/users.csv"),
                Some(0),
                "{route}"
            );
            for path in ["/ADMIN/users.csv", "/admin%2Fusers.csv"] {
                assert_eq!(winner(&fleet, "GET", path), None, "{route} {path}");
            }
        }
    }
    let fleet = stored(&[ADMIN, CSV]);
    assert_eq!(winner(&fleet, "GET", "/shop/a.csv"), Some(1));
    let fleet = stored(&["{path_prefix: /admin, respond: {status: 404}}", CSV]);
    assert_eq!(winner(&fleet, "GET", "/admin/a.csv"), Some(0));
    let fleet = stored(&[
        ADMIN,
        "{path_prefix: /admin/x}",
        "{path_prefix: /admin/x/y}",
        STRIP,
    ]);
    assert_eq!(winner(&fleet, "GET", "/admin/x/y"), Some(0));
    assert_eq!(winner(&fleet, "GET", "/v1/admin/x/y"), None);
}

#[test]
fn a_deliberate_exception_keeps_its_requests() {
    for (routes, path) in [
        (
            &[ADMIN, "{path: /admin/login, access: none}"][..],
            "/admin/login",
        ),
        (&[ADMIN, "{path_regex: '.*[.]csv', GUARD}"], "/admin/a.csv"),
        (
            &[
                ADMIN,
                "{path_prefix: /admin/a, access: {allow: [192.0.2.1]}}",
            ],
            "/admin/a",
        ),
        (
            &[
                ADMIN,
                "{path_prefix: /admin/a, access: none}",
                "{path: /admin/a/b}",
            ],
            "/admin/a/b",
        ),
        (
            &[
                "{path_prefix: /, respond: {status: 404}}",
                "{path_prefix: /api}",
            ],
            "/api/a",
        ),
        (
            &[
                ADMIN,
                "{hosts: [shop.test], path_prefix: /, redirect: {host: a.example}}",
            ],
            "/admin",
        ),
    ] {
        let fleet = stored(routes);
        assert_eq!(fleet.warnings, [""; 0], "{routes:?}");
        assert_eq!(
            winner(&fleet, "GET", path),
            Some(routes.len() - 1),
            "{routes:?}"
        );
    }
}

#[test]
fn a_route_that_forwards_nothing_lifts_no_guard() {
    for between in [
        "respond: {status: 404}",
        "respond: {status: 200}",
        "redirect: {path: /a}",
    ] {
        let between = format!("{{path_prefix: /admin/api, {between}}}");
        let fleet = stored(&[ADMIN, &between, "{path_prefix: /admin/api/users}"]);
        assert!(fleet.check_hazards(None).is_err(), "{between}");
        assert_eq!(
            winner(&fleet, "GET", "/admin/api/users"),
            Some(1),
            "{between}"
        );
    }
    let fleet = stored(&[
        "{path_regex: '/admin/[^/]+', GUARD}",
        "{hosts: [shop.test], path_prefix: /}",
    ]);
    assert_eq!(winner(&fleet, "GET", "/admin/a%2Fb"), Some(0));
}

#[test]
fn an_active_mistake_may_move_but_excuses_no_other() {
    let active = stored(&[ADMIN, "{path: /admin/a}"]);
    let check = |routes| stored(routes).check_hazards(Some(&active));
    assert!(check(&["{path: /new}", ADMIN, "{path: /admin/a}"]).is_ok());
    assert!(check(&[ADMIN, "{path: /admin/b}"]).is_err());
}

#[test]
fn a_service_without_routes_can_be_open_beside_a_protected_one() {
    let text = format!(
        "pops: {{p: {{region_order: [r]}}}}
services:
  api: {{access: {{allow: [10.0.0.0/8]}}, backends: {{r: {{{SERVER}}}}}}}
  hooks: {{access: none, backends: {{r: {{{SERVER}}}}}}}"
    );
    assert_eq!(Fleet::parse_lenient(&text, "").unwrap().warnings, [""; 0]);
}

#[test]
fn a_guard_for_get_covers_head_unless_that_has_a_route() {
    let fleet = stored(&[
        "{path: /up, methods: [GET], GUARD}",
        "{path: /up, methods: [HEAD], access: none}",
    ]);
    assert_eq!(winner(&fleet, "HEAD", "/up"), Some(1));
    let fleet = stored(&[
        "{path_prefix: /admin, methods: [GET], GUARD}",
        "{path_prefix: /}",
    ]);
    let winners = ["GET", "HEAD", "POST"].map(|method| winner(&fleet, method, "/admin"));
    assert_eq!(winners, [0, 0, 1].map(Some));
}

#[test]
fn a_rewrite_reaches_only_the_guarded_paths_that_the_file_names() {
    let all = "{path_prefix: /, GUARD}";
    for (routes, refused, served) in [
        (
            &[
                ADMIN,
                "{path_regex: '/x/(css/.*)', path_rewrite: '/admin/$1'}",
            ][..],
            "/x/css/..%2Fusers",
            "/x/css/a",
        ),
        (
            &[
                all,
                "{path_regex: '/docs(?:-(de))?(/.*)?', path_rewrite: '/$1/docs/$2', access: none}",
            ],
            "",
            "/docs /docs/a /docs-de/a",
        ),
        (
            &[ADMIN, STRIP],
            "/v1/admin /v1/Admin/x",
            "/v1 /v1/x/admin /admin",
        ),
        (
            &[ADMIN, STRIP, "{path: /admin/login, access: none}"],
            "/v1/admin/x",
            "/v1/admin/login",
        ),
        (
            &[
                ADMIN,
                STRIP,
                "{path_prefix: /v1/admin, prefix_rewrite: /admin, GUARD}",
            ],
            "/v1/ADMIN",
            "/v1/admin",
        ),
        (
            &[
                ADMIN,
                STRIP,
                "{hosts: [shop.test], path_prefix: /admin, access: none}",
            ],
            "",
            "/v1/admin",
        ),
        (
            &[ADMIN, "{path_prefix: /api/v1, prefix_rewrite: /v1}"],
            "/api/v1/..%2Fadmin",
            "/api/v1/admin /api/v1/a%2Fb",
        ),
        (&[ADMIN, "{path: /up, path_rewrite: /admin/up}"], "", "/up"),
        (
            &[ADMIN, "{path_prefix: /css, prefix_rewrite: /admin/css}"],
            "/css/..%2Fusers",
            "/css/A.css",
        ),
        (
            &[
                all,
                "{path_regex: '/files(.*)', path_rewrite: '/public/$1', access: none}",
            ],
            "/files..%2Fadmin",
            "/files /files/a.txt",
        ),
        (
            &[
                all,
                "{path_regex: '/i/(.+)', path_rewrite: '/img-$1.png', access: none}",
            ],
            "",
            "/i/7",
        ),
        (
            &[
                "{path_regex: '.*[.]php', respond: {status: 404}}",
                "{path_regex: '/(.+)/x', path_rewrite: '/$1'}",
            ],
            "/a.php/x",
            "/a/x",
        ),
        (
            &[
                "{path_prefix: /app, strip_prefix: true, GUARD}",
                "{path_prefix: /pub}",
            ],
            "/pub/..%2Fa",
            "/pub/A.txt",
        ),
        (
            &[
                "{path_prefix: /app, path_rewrite: /index.html, GUARD}",
                "{path_prefix: /}",
            ],
            "",
            "/index.html",
        ),
    ] {
        check(&file(&[(&routes.join(", "), SERVER)]), refused, served);
    }
}

#[test]
fn a_guard_holds_at_its_own_servers_whichever_service_leads_there() {
    check(
        &file(&[(ADMIN, SERVER), (STRIP, SERVER)]),
        "/v1/admin",
        "/v1/x",
    );
    let apart = file(&[(ADMIN, SERVER), (STRIP, "endpoints: ['http://b:80']")]);
    check(&apart, "", "/v1/admin");
    assert!(apart.warnings.is_empty());
    let [private, public] = ["private", "public"].map(|path| format!("{SERVER}, path: /{path}"));
    check(
        &file(&[(ADMIN, &private), (STRIP, &public)]),
        "/v1/..%2Fprivate/admin",
        "/v1/admin /v1/private/admin",
    );
}

#[test]
fn a_route_that_gets_around_a_guard_is_an_error_unless_agents_reject_its_requests() {
    insta::assert_snapshot!(
        warnings(&[ADMIN, "{path_regex: '.*[.]csv'}"]),
        @"services.s0.routes[1]: outranks the access of services.s0.routes[0] (line 3), and lacks its checks: narrow this route, or add one for such requests with their own access"
    );
    for (routes, expected) in [
        ([ADMIN, STRIP], "with 400"),
        (
            [ADMIN, "{path_regex: '/go/(.+)', path_rewrite: '/$1'}"],
            "with 400",
        ),
        ([ADMIN, "{path_regex: '/.*'}"], "outranks"),
        (
            [ADMIN, "{path_prefix: /admin/export}"],
            "or access: none if this is intended",
        ),
        (
            [ADMIN, "{path: /up, path_rewrite: /admin/up}"],
            "lets requests reach",
        ),
        (
            [
                "{path_prefix: /, headers: {x-view: staff}, prefix_rewrite: /staff, GUARD}",
                "{path_prefix: /}",
            ],
            "lets requests reach",
        ),
        (
            [
                "{hosts: [shop.test], path_prefix: /admin, GUARD}",
                "{path_prefix: /}",
            ],
            "for other hosts",
        ),
    ] {
        let fleet = stored(&routes);
        assert!(
            fleet.warnings.concat().contains(expected),
            "{routes:?}: {:?}",
            fleet.warnings
        );
        assert_eq!(
            fleet.check_hazards(None).is_ok(),
            expected == "with 400",
            "{routes:?}"
        );
    }
}

#[test]
fn routes_that_say_what_they_open_get_no_warning() {
    for routes in [
        [ADMIN, "{path_prefix: /}"],
        [ADMIN, "{path: /admin/login, access: none}"],
        [ADMIN, "{path_prefix: /api, prefix_rewrite: /v1}"],
        [ADMIN, "{path_regex: '.*[.]csv', GUARD}"],
        [ADMIN, "{path_regex: '.*[.]php', respond: {status: 404}}"],
        [
            ADMIN,
            "{hosts: [www.shop.test], path_prefix: /, redirect: {host: shop.test}}",
        ],
        [
            "{path_prefix: /, methods: [POST], GUARD}",
            "{path_prefix: /}",
        ],
        [
            "{hosts: [a.test], path_prefix: /, GUARD}",
            "{hosts: [b.test], path_prefix: /}",
        ],
    ] {
        assert_eq!(warnings(&routes), "", "{routes:?}");
    }
}

#[test]
fn a_guard_that_is_written_for_another_proxy_is_an_error() {
    for (condition, why) in [
        ("path_regex: '^/admin/'", "does not match the paths below"),
        (
            "path_regex: '^/(admin|ops)'",
            "does not match the paths below",
        ),
        (r"path_regex: '\.php$'", "can never match"),
        ("path_regex: '/café/.*'", "percent-encoded"),
        ("path: '/users/{id}'", "matches only itself"),
        ("path_prefix: '/${ADMIN}'", "matches only itself"),
        ("path: /, headers: {x-a: '*'}", "only a star"),
    ] {
        let guard = stored(&[&format!("{{{condition}, GUARD}}")]);
        let errors = guard.check_hazards(None).unwrap_err().to_string();
        assert!(
            errors.contains("access protects too little") && errors.contains(why),
            "{errors}"
        );
        let open = stored(&[&format!("{{{condition}}}")]);
        assert!(open.check_hazards(None).is_ok() && open.warnings.concat().contains(why));
    }
    let of = |regex| warnings(&[&format!("{{path_regex: '{regex}', GUARD}}")]);
    assert_eq!(
        ["^/admin/.*", "^/admin$", r".*\.php$", "/u/[0-9]+"].map(of),
        [""; 4]
    );
}

#[test]
fn a_route_that_matches_a_field_of_access_should_verify_it() {
    let login = "access: {forward_auth: {url: 'http://auth:80/', copy_headers: [x-plan]}}";
    let of = |own| {
        warnings(&[
            &format!("{{path: /a, {login}}}"),
            &format!("{{path: /b, headers: {{x-plan: paid}}, {own}}}"),
        ])
    };
    assert!(of("").contains(
        "routes[1]: matches the header x-plan, which the access of services.s0.routes[0]"
    ));
    assert_eq!(of(login), "");
}

#[test]
fn a_guard_holds_at_every_backend_that_may_be_the_same_server() {
    let other = "endpoints: ['http://b:80']";
    let named = |name: &str| format!("{SERVER}, host_header: {name}");
    let pods = |at: &str, port: &str| format!("{at}, kubernetes: {{service: shop/pay, {port}}}");
    let by_dns = "endpoints: ['http://pay.shop.svc.cluster.local:80']";
    for (one, another, is_shared) in [
        (named("shop.internal"), SERVER.to_owned(), true),
        (named("shop.internal"), named("endpoint"), true),
        (named("shop.internal"), named("'shop.internal.:80'"), true),
        (named("shop.internal"), named("blog.internal"), false),
        (
            "endpoints: ['http://localhost']".to_owned(),
            "endpoints: ['http://127.0.0.1']".to_owned(),
            true,
        ),
        (
            SERVER.to_owned(),
            "endpoints: ['http://a.:80']".to_owned(),
            true,
        ),
        (
            format!("{SERVER}, srv: pay.consul"),
            format!("{other}, srv: pay.consul."),
            true,
        ),
        (
            format!("{SERVER}, srv: pay.consul"),
            format!("{other}, srv: blog.consul"),
            false,
        ),
        (pods(SERVER, ""), pods(other, ""), true),
        (pods(SERVER, "port: web"), pods(other, "port: 8080"), true),
        (
            pods(SERVER, "port: web"),
            pods(other, "port: metrics"),
            false,
        ),
        (pods(SERVER, "port: web"), by_dns.to_owned(), true),
    ] {
        for (guarded, open) in [(&one, &another), (&another, &one)] {
            let file = file(&[(ADMIN, guarded), (STRIP, open)]);
            assert_eq!(file.warnings.is_empty(), !is_shared, "{guarded} and {open}");
            if is_shared {
                check(&file, "/v1/admin", "/v1/x");
            } else {
                check(&file, "", "/v1/admin");
            }
        }
    }
}

#[test]
fn named_hosts_stay_separate_beside_a_service_that_reaches_them_all() {
    let backends = Vec::from_iter((0..70).map(|nth| format!("{SERVER}, host_header: h{nth}.test")));
    let routes = Vec::from_iter((0..70).map(|nth| format!("{{path: /only/{nth}}}")));
    let any_host = "{path_prefix: /v2, strip_prefix: true}";
    let mut services = vec![
        (ADMIN, backends[9].as_str()),
        (STRIP, backends[1].as_str()),
        (any_host, SERVER),
    ];
    check(&file(&services), "/v2/admin", "/v1/admin");
    // With too many names to compare, the access rule still applies.
    services.extend(
        routes
            .iter()
            .zip(&backends)
            .map(|(route, backend)| (route.as_str(), backend.as_str())),
    );
    check(&file(&services), "/v2/admin", "/v2/x");
}

#[test]
fn a_guard_for_other_hosts_holds_where_host_header_leads_to_the_same_name() {
    let guard = "{hosts: [staff.test], path_prefix: /admin, GUARD}, {hosts: [staff.test], path: /admin/login, access: none}";
    let open = "{hosts: [shop.test], path_prefix: /v1, strip_prefix: true}";
    for (guarded_as, open_as, is_shared) in [
        ("app.internal", "app.internal", true),
        ("endpoint", "endpoint", true),
        ("shop.test", "client", true),
        ("client", "staff.test", true),
        ("app.internal", "client", false),
        ("client", "client", false),
    ] {
        let [guarded, other] =
            [guarded_as, open_as].map(|name| format!("{SERVER}, host_header: {name}"));
        let file = file(&[(guard, &guarded), (open, &other)]);
        assert_eq!(
            file.warnings.is_empty(),
            !is_shared,
            "{guarded_as} and {open_as}"
        );
        if is_shared {
            check(&file, "/v1/admin/users", "/v1/x /v1/admin/login");
        } else {
            check(&file, "", "/v1/admin/users");
        }
    }
}

#[test]
fn no_character_hides_a_path_from_a_guard() {
    for guard in [
        "path_prefix: /admin",
        "path_regex: '/admin(/.*)?'",
        r"path_regex: '/admin/\S+'",
    ] {
        let file = file(&[(&format!("{{path_prefix: /}}, {{{guard}, GUARD}}"), SERVER)]);
        let bytes = (1..=u8::MAX).map(|byte| format!("%{byte:02X}"));
        for escape in bytes.chain(["%C2%85", "%E2%80%A8", "%250A"].map(str::to_owned)) {
            check(
                &file,
                &format!("/admin%2Fa{escape}b"),
                &format!("/shop%2Fa{escape}b"),
            );
        }
    }
}

#[test]
fn a_guard_holds_for_names_that_servers_trim_cut_or_compare_without_case() {
    for (guard, refused, served) in [
        (
            "path: /admin",
            "/admin%C2%A0 /admin%A0 /%09admin /adm%C4%B1n /adm%C4%B0n /admin%3Fx /admin%23x /admin%2500x",
            "/admin%20x /adm%C3%ADn",
        ),
        (
            "path_regex: '/%C3%89cole/.*'",
            "/%C3%89cole%2Fa /%C3%A9cole/a",
            "/ecole/a",
        ),
        (
            "path_regex: '/my%20files/.*'",
            "/my%20files%2Fa",
            "/my%20file%2Fa",
        ),
        ("path_regex: '/a%3Ab/.*'", "/a:b/c", "/a:c/c"),
    ] {
        let routes = format!("{{path_prefix: /}}, {{{guard}, GUARD}}");
        check(&file(&[(&routes, SERVER)]), refused, served);
    }
}
