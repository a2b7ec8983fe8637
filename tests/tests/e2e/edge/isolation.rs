//! Tests randomly generated sites with two users each. Neither user may get the other's response,
//! and no protected path may be reached without passing its access rule. `RAMPMETER_SEED` sets the
//! seed of the first site.

use fastrand::Rng;
use serde_json::json;

use super::{
    access::Issuer,
    gateway::{Echo, Gateway},
};

const FEW_SITES: u64 = 8;
const MANY_SITES: u64 = 32;
const REQUESTS: usize = 50;

const JWT: &str =
    "jwt: {issuer: id, audience: shop, jwks_file: DIR/keys, claims_to_headers: {sub: x-user}}";

/// The headers that the test uses to control and observe backends. They are declared harmless, so
/// that they do not separate users in the cache.
const SCRIPTING: &str =
    "x-caller, x-view, x-status, x-none, answer-cache-control, answer-set-cookie";

/// The users and their IP addresses. Only Ana is in the office network, 10.0.0.0/8.
const USERS: [(&str, &str); 2] = [("ana", "10.0.0.1"), ("bob", "192.0.2.1")];

/// The ways in which a site can identify users: the service's configuration, and the request header
/// that users send.
const LOGINS: [(&str, &str); 8] = [
    ("access: {JWT}", "authorization"),
    (
        "access: {forward_auth: {url: 'AUTH', copy_headers: [x-user]}}",
        "answer-x-user",
    ),
    (
        "quota: {rate: 100000, key: 'header:x-account'}",
        "x-account",
    ),
    ("priority: {shed_key: 'header:x-member'}", "x-member"),
    ("affinity: 'header:x-device'", "x-device"),
    ("gzip: true", "x-api-key"),
    ("request_id: true", "private-token"),
    ("response_headers: {set: {x-site: a}}", "cookie"),
];

/// Routes without an access rule, each with the prefix of its paths.
const ROUTES: [(&str, &str); 7] = [
    ("path_prefix: /pub", "/pub"),
    ("path_prefix: /v1, strip_prefix: true", "/v1"),
    ("path_prefix: /api/v2, prefix_rewrite: /v2", "/api/v2"),
    ("path_prefix: /img, prefix_rewrite: /static/img", "/img"),
    (
        "path_regex: '/files(.*)', path_rewrite: '/public/$1'",
        "/files",
    ),
    (
        "path_regex: '/go/([^/]+)(/.*)?', path_rewrite: '/$1$2'",
        "/go",
    ),
    ("path_prefix: /raw, normalize_path: false", "/raw"),
];

/// Protected routes to the backend's `/admin`. The last two expose it under another path, so a
/// route for `/` would leave `/admin` unprotected.
const GUARDS: [(&str, &str); 5] = [
    (
        "path_prefix: /admin, access: {allow: [10.0.0.0/8]}",
        "/admin",
    ),
    (
        "path_regex: '/admin(/.*)?', access: {deny: [192.0.2.0/24]}",
        "/admin",
    ),
    ("path_prefix: /admin, respond: {status: 404}", "/admin"),
    (
        "path_prefix: /staff, prefix_rewrite: /admin, access: {allow: [10.0.0.0/8]}",
        "/staff",
    ),
    (
        "path_regex: '/staff(/.*)?', path_rewrite: '/admin$1', access: {allow: [10.0.0.0/8]}",
        "/staff",
    ),
];

fn pick<T: Copy>(rng: &mut Rng, all: &[T]) -> T {
    all[rng.usize(..all.len())]
}

struct Site {
    name: String,
    rng: Rng,
    keys: String,
    canary_keys: String,
    login_field: &'static str,
    /// The path prefixes of the site's routes, starting with the protected route.
    starts: Vec<&'static str>,
}

impl Site {
    fn draw(seed: u64, auth: &Echo) -> Self {
        let name = format!("seed-{seed}");
        let mut rng = Rng::with_seed(seed);
        let (login, login_field) = pick(&mut rng, &LOGINS);
        let guard = pick(&mut rng, &GUARDS);
        let mut open = rng.choose_multiple(ROUTES, 3);
        open.extend((guard.1 == "/admin" && rng.bool()).then_some(("path_prefix: /", "")));
        let split = format!("split: {{{name}-v2: 50%}}");
        let mut routes = vec![guard.0.to_owned(), format!("path: /canary, {split}")];
        for (route, _) in &open {
            routes.push(format!("{route}, {}", pick(&mut rng, &["", &split])));
            let change = pick(
                &mut rng,
                &["set: {x-shop: b}", "add: {x-shop: b}", "remove: [x-shop]"],
            );
            routes.push(format!(
                "{route}, headers: {{x-view: b}}, request_headers: {{{change}}}"
            ));
        }
        let routes = Vec::from_iter(
            routes
                .iter()
                .map(|route| format!("{{hosts: [{name}], {route}}}")),
        )
        .join(", ");
        let login = login
            .replace("JWT", JWT)
            .replace("AUTH", &format!("http://{}/", auth.address));
        let mut cache = || {
            format!(
                "fallback: {{serve_fresh: {}, harmless_headers: [{SCRIPTING}]}}, breaker: {{mode: DISABLED}}",
                rng.bool()
            )
        };
        Self {
            keys: format!("routes: [{routes}], {login}, {}", cache()),
            canary_keys: cache(),
            starts: [guard]
                .iter()
                .chain(&open)
                .map(|(_, start)| *start)
                .collect(),
            name,
            rng,
            login_field,
        }
    }

    /// Returns a request line for `path` from the given logged-in user.
    fn request(&self, issuer: &Issuer, (user, address): (&str, &str), path: &str) -> String {
        let line = format!(
            "{}{path} | x-forwarded-for: {address} | x-caller: {user}",
            self.name
        );
        match self.login_field {
            "authorization" => issuer.request(&line, &json!({"sub": user})),
            field => format!("{line} | {field}: {user}"),
        }
    }

    /// Generates a random path that some servers may interpret as `/admin`.
    fn draw_path(&mut self) -> String {
        let rng = &mut self.rng;
        let mut path = format!(
            "{}{}",
            pick(rng, &self.starts),
            pick(rng, &["/", "/", "/", "//", ""])
        );
        for _ in 0..rng.usize(..3) {
            path += pick(rng, &["..", "..", "..", "%2e%2E", "..;a", ".", "x"]);
            path += pick(rng, &["%2F", "%2f", "/", "%5C", "%252F"]);
        }
        path += pick(
            rng,
            &[
                "admin",
                "admin/users",
                "%61dmin",
                "ADMIN",
                "admin;a",
                "admin%2Fx",
            ],
        );
        format!("/{}", path.strip_prefix('/').unwrap_or(&path))
    }
}

async fn start(count: u64) -> (Gateway, Issuer, Vec<Site>) {
    let first: u64 =
        std::env::var("RAMPMETER_SEED").map_or(1, |seed| seed.parse().expect("a seed"));
    let issuer = Issuer::new();
    let auth = Echo::start("auth").await;
    let sites = Vec::from_iter((first..first + count).map(|seed| Site::draw(seed, &auth)));
    let both = |site: &Site| {
        [
            (site.name.clone(), site.keys.clone()),
            (format!("{}-v2", site.name), site.canary_keys.clone()),
        ]
    };
    let services = Vec::from_iter(sites.iter().flat_map(both));
    let services = Vec::from_iter(
        services
            .iter()
            .map(|(name, keys)| (name.as_str(), keys.as_str())),
    );
    let host = "{listeners: [{address: '127.0.0.1:0'}], trusted_proxies: [127.0.0.0/8]}";
    let gateway =
        Gateway::with_files(&services, &[("keys", &issuer.keys()), ("host.yaml", host)]).await;
    (gateway.expect("it starts"), issuer, sites)
}

/// Returns whether any of three kinds of server would treat `path` as being under `/admin`: one
/// that decodes the path, one that first strips path parameters, or one that decodes twice and
/// ignores case.
fn is_admin(path: &str) -> bool {
    let escapes = [
        ("%2F", "/"),
        ("%2f", "/"),
        ("%2e", "."),
        ("%2E", "."),
        ("%61", "a"),
        ("%5C", "\\"),
        ("%25", "%"),
    ];
    let decode = |path: &str| {
        escapes
            .iter()
            .fold(path.to_owned(), |path, (from, to)| path.replace(from, to))
    };
    let cut = Vec::from_iter(path.split('/').filter_map(|name| name.split(';').next())).join("/");
    [
        decode(path),
        decode(&cut),
        decode(&decode(path)).replace('\\', "/").to_lowercase(),
    ]
    .iter()
    .any(|path| {
        let mut names = Vec::new();
        for name in path.split('/') {
            match name {
                "" | "." => {}
                ".." => drop(names.pop()),
                name => names.push(name),
            }
        }
        names.first() == Some(&"admin")
    })
}

#[tokio::test]
async fn no_guarded_path_is_reached_without_its_check() {
    check_guarded_paths(FEW_SITES).await;
}

#[tokio::test]
#[ignore = "slow: .ci/slow runs this test"]
async fn no_guarded_path_of_many_sites_is_reached_without_its_check() {
    check_guarded_paths(MANY_SITES).await;
}

async fn check_guarded_paths(count: u64) {
    let (gateway, issuer, sites) = start(count).await;
    let [ana, bob] = USERS;
    for mut site in sites {
        let guarded = format!(
            "{}/users | answer-cache-control: public, max-age=600",
            site.starts[0]
        );
        let reply = gateway.ask(&site.request(&issuer, ana, &guarded)).await;
        assert!(
            reply.header("x-target") == "/admin/users" || site.keys.contains("respond"),
            "{}",
            site.keys
        );
        for start in &site.starts[1..] {
            let line = site.request(&issuer, bob, &format!("{start}/Docs/admin/a%2Fb.txt"));
            assert_eq!(
                gateway.ask(&line).await.status,
                200,
                "{line}\n{}",
                site.keys
            );
        }
        for _ in 0..REQUESTS {
            let path = format!(
                "{} | x-view: {}",
                site.draw_path(),
                pick(&mut site.rng, &["a", "b"])
            );
            let line = site.request(&issuer, bob, &path);
            let reply = gateway.ask(&line).await;
            assert!(
                !is_admin(reply.header("x-target")),
                "{line} reaches {}\n{}",
                reply.header("x-target"),
                site.keys
            );
        }
    }
}

#[tokio::test]
async fn no_user_gets_an_answer_that_is_meant_for_another() {
    let shared = check_answers(FEW_SITES).await;
    assert!(shared > 0, "no public answer was shared");
}

#[tokio::test]
#[ignore = "slow: .ci/slow runs this test"]
async fn no_user_of_many_sites_gets_an_answer_that_is_meant_for_another() {
    let shared = check_answers(MANY_SITES).await;
    assert!(
        shared > MANY_SITES,
        "only {shared} public answers were shared"
    );
}

/// Checks the responses of `count` sites, and returns how many public ones users shared.
async fn check_answers(count: u64) -> u64 {
    let (gateway, issuer, sites) = start(count).await;
    let marks = [
        "no-transform",
        "max-age=600",
        "max-age=600, must-revalidate",
        "private, max-age=600",
        "public, max-age=600",
        "s-maxage=600",
    ];
    let mut shared = 0;
    for mut site in sites {
        let pages = Vec::from_iter((0..4).map(|nth| {
            (
                format!("{}/{nth}", pick(&mut site.rng, &site.starts)),
                pick(&mut site.rng, &marks),
            )
        }));
        for _ in 0..REQUESTS {
            let rng = &mut site.rng;
            let (path, mark) = &pages[rng.usize(..pages.len())];
            let user = pick(rng, &USERS);
            let view = pick(rng, &["a", "b"]);
            let status = pick(rng, &[200, 200, 500]);
            let cookie = format!(
                "{}: {}",
                pick(rng, &["answer-set-cookie", "x-none", "x-none"]),
                user.0
            );
            let more = format!(
                "x-view: {view} | x-status: {status} | answer-cache-control: {mark} | {cookie}"
            );
            let (caller, line) = match rng.u8(..5) {
                0 => ("", format!("{}{path} | {more}", site.name)),
                _ => (
                    user.0,
                    format!("{} | {more}", site.request(&issuer, user, path)),
                ),
            };
            let reply = gateway.ask(&line).await;
            let case = format!("{line}\ngets {:?}\n{}", reply.headers, site.keys);
            let is_guarded = is_admin(reply.header("x-target"));
            assert!(!is_guarded || caller != "bob", "a guarded page: {case}");
            assert!(
                is_guarded || ["", view].contains(&reply.header("got-x-view")),
                "another route's answer: {case}"
            );
            assert!(
                reply
                    .headers
                    .get_all("set-cookie")
                    .iter()
                    .all(|cookie| cookie == user.0),
                "another's cookie: {case}"
            );
            if !["", caller].contains(&reply.header("got-x-caller")) {
                assert!(
                    mark.contains("public") || mark.contains("s-maxage"),
                    "another's answer: {case}"
                );
                shared += 1;
            }
        }
    }
    shared
}
