use crate::{FleetFile, RouteRequest, Router};

/// Builds a fleet file with one service for each pair of routes and backend keys. `GUARD` in a
/// route is replaced by an access check.
fn file(services: &[(&str, &str)]) -> FleetFile {
    let mut text = "pops: {p: {region_order: [r]}}\nservices:\n".to_owned();
    for (nth, (routes, backend)) in services.iter().enumerate() {
        let routes = routes.replace("GUARD", "access: {allow: [10.0.0.0/8]}");
        text += &format!("  s{nth}: {{routes: [{routes}], backends: {{r: {{{backend}}}}}}}\n");
    }
    FleetFile::parse(&text, "fleet.yaml").expect("it is valid")
}

const SERVER: &str = "endpoints: ['http://a:80']";
const ADMIN: &str = "{path_prefix: /admin, GUARD}";
const STRIP: &str = "{path_prefix: /v1, strip_prefix: true}";

/// Asserts that the `refused` paths are rejected as bypassing an access rule, and that the `served`
/// ones are not. Paths are separated by spaces.
fn check(file: &FleetFile, refused: &str, served: &str) {
    let router = Router::new(&file.config, &file.options, Some);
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
    file(&[(&routes.join(", "), SERVER)])
        .config
        .warnings
        .join("\n")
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
                "{path_regex: '/docs(?:-(de))?(/.*)?', path_rewrite: '/$1/docs/$2'}",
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
            &[ADMIN, STRIP, "{path: /admin/login}"],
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
            &[ADMIN, STRIP, "{hosts: [shop.test], path_prefix: /admin}"],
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
                "{path_regex: '/files(.*)', path_rewrite: '/public/$1'}",
            ],
            "/files..%2Fadmin",
            "/files /files/a.txt",
        ),
        (
            &[all, "{path_regex: '/i/(.+)', path_rewrite: '/img-$1.png'}"],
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
    assert!(apart.config.warnings.is_empty());
    let [private, public] = ["private", "public"].map(|path| format!("{SERVER}, path: /{path}"));
    check(
        &file(&[(ADMIN, &private), (STRIP, &public)]),
        "/v1/..%2Fprivate/admin",
        "/v1/admin /v1/private/admin",
    );
}

#[test]
fn a_route_that_gets_around_a_guard_is_named_with_a_request() {
    insta::assert_snapshot!(
        warnings(&[ADMIN, "{path_regex: '.*[.]csv'}"]),
        @"services.s0.routes[1]: GET /admin/.csv reaches the backend as /admin/.csv without the access of services.s0.routes[0] (line 3): narrow this route, or add one for such requests with their own access"
    );
    for (routes, expected) in [
        (
            [ADMIN, STRIP],
            "GET /v1/admin would reach the backend as /admin",
        ),
        (
            [ADMIN, "{path_regex: '/go/(.+)', path_rewrite: '/$1'}"],
            "GET /go/admin would reach",
        ),
        (
            [ADMIN, "{hosts: [shop.test], path_prefix: /}"],
            "GET shop.test/admin reaches",
        ),
        ([ADMIN, "{path_regex: '/.*'}"], "GET /admin reaches"),
        (
            [ADMIN, "{path_prefix: /admin, methods: [POST]}"],
            "POST /admin reaches",
        ),
        (
            [ADMIN, "{path_prefix: /admin/export}"],
            "or access: none if this is intended",
        ),
        (
            [
                "{path_prefix: /, headers: {x-view: staff}, prefix_rewrite: /staff, GUARD}",
                "{path_prefix: /}",
            ],
            "GET /staff",
        ),
        (
            [
                "{hosts: [shop.test], path_prefix: /admin, GUARD}",
                "{path_prefix: /}",
            ],
            "GET ANOTHER-HOST/admin reaches",
        ),
    ] {
        assert!(
            warnings(&routes).contains(expected),
            "{routes:?}: {}",
            warnings(&routes)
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
fn a_guard_that_is_written_for_nginx_gets_a_warning() {
    let of = |regex| warnings(&[&format!("{{path_regex: '{regex}', GUARD}}")]);
    assert!(of("^/admin/").contains("the route's access does not protect /admin/x"));
    assert!(of("^/(admin|ops)").contains("the route's access does not protect /admin/x"));
    assert!(of(r"\.php$").contains("can never match, so the route's access protects nothing"));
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
            assert_eq!(
                file.config.warnings.is_empty(),
                !is_shared,
                "{guarded} and {open}"
            );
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
            file.config.warnings.is_empty(),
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
