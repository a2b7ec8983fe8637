//! Tests that each feature works correctly in combination with every other feature.

use std::{collections::BTreeSet, fs, process::Command};

use e2e::Reply;
use serde_json::json;
use test_support::{free_port, settled, soon};

use super::{
    access::Issuer,
    gateway::{Echo, Gateway, all, cookies, endpoints},
};
use crate::outside::{discovery::dnsmasq, site::Site};

/// The features under test: each has a name, the section of the fleet file that configures it, and
/// its configuration. `/BASE` stands for the test case's own path.
const FEATURES: [(&str, &str, &str); 26] = [
    ("regex", "", ""),
    ("rewrite", "", ""),
    ("exact", "", ""),
    ("discovery", "", ""),
    ("addresses", "access", "deny: [192.0.2.0/24]"),
    ("mirror", "route", "mirror: {copies: 100%}"),
    ("hosts", "route", "hosts: [shop.test]"),
    ("methods", "route", "methods: [GET, HEAD]"),
    ("headers", "route", "headers: {x-tier: gold}"),
    ("query", "route", "query: {v: '2'}"),
    ("split", "route", "split: {BASE-new: 50%}"),
    (
        "request_headers",
        "route",
        "request_headers: {set: {x-to: backend}}",
    ),
    (
        "response_headers",
        "route",
        "response_headers: {set: {x-to: client}}",
    ),
    (
        "jwt",
        "route",
        "access: {jwt: {issuer: id, audience: shop, jwks_file: DIR/keys, claims_to_headers: {sub: x-user}}}",
    ),
    (
        "forward_auth",
        "access",
        "forward_auth: {url: 'http://LOGIN/', copy_headers: [x-backend]}",
    ),
    ("request_id", "service", "request_id: true"),
    (
        "cors",
        "service",
        "cors: {origins: ['https://app.test'], methods: [GET]}",
    ),
    ("affinity", "service", "affinity: 'cookie:pod'"),
    ("gzip", "service", "gzip: true"),
    (
        "quota",
        "service",
        "quota: {rate: 0.005, burst: 3, key: 'header:x-caller'}",
    ),
    ("upgrades", "service", "upgrades: [chat]"),
    ("cache", "version", "fallback: {serve_fresh: true}"),
    (
        "retries",
        "version",
        "retry: {max_retries: 2, budget_percent: 100}",
    ),
    (
        "health_check",
        "version",
        "health_check: {path: /up, interval: 1s, headers: {x-fails-at: '3'}}",
    ),
    ("host_header", "version", "host_header: inner.test"),
    (
        "region_headers",
        "backend",
        "request_headers: {set: {x-key: hush}}",
    ),
];

/// The path-matching features, of which a route can have at most one.
const ONE_PATH: [&str; 2] = ["regex", "exact"];

/// A test case: a service with a set of features. The service and its canary have three endpoints
/// each.
#[derive(Debug)]
struct Case {
    name: String,
    features: BTreeSet<&'static str>,
}

impl Case {
    /// Generates random cases until every pair of features appears together in at least one case.
    fn draw(seed: u64) -> Vec<Self> {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut cases = Vec::<Self>::new();
        let names = FEATURES.map(|(name, ..)| name);
        while !names.iter().all(|a| {
            names.iter().all(|b| {
                ONE_PATH == [*a, *b]
                    || ONE_PATH == [*b, *a]
                    || cases.iter().any(|case| case.has(a) && case.has(b))
            })
        }) {
            let mut features = BTreeSet::from_iter(names.into_iter().filter(|_| random.bool()));
            if ONE_PATH.iter().all(|kind| features.contains(kind)) {
                features.remove(ONE_PATH[random.usize(..2)]);
            }
            cases.push(Self {
                name: format!("c{}", cases.len()),
                features,
            });
        }
        cases
    }

    fn has(&self, feature: &str) -> bool {
        assert!(
            FEATURES.iter().any(|(name, ..)| *name == feature),
            "{feature}"
        );
        self.features.contains(feature)
    }

    fn keys(&self, part: &str) -> String {
        let used = FEATURES
            .iter()
            .filter(|(name, of, _)| *of == part && self.has(name));
        used.flat_map(|(.., keys)| [", ", keys]).collect()
    }

    /// Starts the endpoints of one version of the service and returns its configuration. Any SRV
    /// records that it needs are appended to `records`.
    async fn version(&self, name: &str, records: &mut String) -> String {
        let pod = async |nth| Echo::start(&format!("{name}{nth}")).await;
        let pods = [pod(1).await, pod(2).await, pod(3).await];
        let pods = if self.has("discovery") {
            let srv = format!("{name}.{}.test", self.name);
            records.extend(
                pods.map(|pod| format!(" --srv-host={srv},pod.test,{}", pod.address.port())),
            );
            format!("srv: {srv}, {}", endpoints(&[Echo::start("file").await]))
        } else {
            endpoints(&pods)
        };
        format!(
            "backends: {{r: {{{pods}{}}}}}{}",
            self.keys("backend"),
            self.keys("version")
        )
    }

    async fn services(&self, login: &Echo, records: &mut String) -> Vec<(String, String)> {
        let path = match (self.has("regex"), self.has("rewrite")) {
            (true, true) => "path_regex: '/BASE/(.*)', path_rewrite: /inner/BASE/$1",
            (true, false) => "path_regex: '/BASE/.*'",
            (false, false) if self.has("exact") => "path: /BASE/a",
            (false, true) if self.has("exact") => "path: /BASE/a, path_rewrite: /inner/BASE/a",
            (false, true) => "path_prefix: /BASE, prefix_rewrite: /inner/BASE",
            (false, false) => "path_prefix: /BASE",
        };
        let access = self
            .keys("access")
            .strip_prefix(", ")
            .map_or_else(String::new, |keys| format!(", access: {{{keys}}}"));
        let own = format!(
            "routes: [{{{path}{}}}], {}{}{access}",
            self.keys("route"),
            self.version("old", records).await,
            self.keys("service")
        );
        let mut both = vec![(
            self.name.clone(),
            own.replace("BASE", &self.name)
                .replace("LOGIN", &login.address.to_string()),
        )];
        if self.has("split") {
            both.push((
                format!("{}-new", self.name),
                self.version("new", records).await,
            ));
        }
        both
    }
}

/// A client that checks the expected behaviour of each feature in one case.
struct Visitor<'a> {
    case: &'a Case,
    gateway: &'a Gateway,
    /// A request line that matches every feature's conditions. `NONCE` is replaced by a random
    /// number in each request.
    line: String,
}

impl Visitor<'_> {
    #[track_caller]
    fn promises(&self, feature: &str, is_kept: bool, shown: &impl std::fmt::Debug) {
        assert!(
            is_kept || !self.case.has(feature),
            "{feature} in {:?}: {shown:?}",
            self.case
        );
    }

    /// Sends the request with the text `from` replaced by `to`, and checks the properties that
    /// every response must have.
    async fn ask(&self, from: &str, to: &str) -> Reply {
        let line = self
            .line
            .replace(from, to)
            .replace("NONCE", &fastrand::u64(..).to_string());
        let reply = self.gateway.ask(&line).await;
        let has = |feature, name, value: &str| {
            self.promises(
                feature,
                all(&reply.headers, name).contains(value),
                &(&line, &reply.headers),
            );
        };
        if reply.status != 404 {
            has("response_headers", "x-to", "client");
            has("request_id", "x-request-id", "-");
            has("cors", "access-control-allow-origin", "https://app.test");
        }
        if reply.status == 200 {
            has(
                "rewrite",
                "x-target",
                &format!("/inner/{}/a", self.case.name),
            );
            has("query", "x-target", "?v=2");
            has("request_headers", "got-x-to", "backend");
            has("region_headers", "got-x-key", "hush");
            has("host_header", "got-host", "inner.test");
            has("jwt", "got-x-user", "ana");
            has("forward_auth", "got-x-backend", "login");
            has("gzip", "content-encoding", "gzip");
            has("gzip", "etag", "W/\"1+gzip\"");
        }
        reply
    }

    /// Sends `count` requests, which must all succeed, and returns the distinct values of the
    /// response header `name`.
    async fn values(&self, name: &str, count: usize, fields: &str) -> BTreeSet<String> {
        let mut values = BTreeSet::new();
        for _ in 0..count {
            let reply = self.ask("x-more: no", fields).await;
            assert_eq!(
                reply.status, 200,
                "{fields} in {:?}: {}",
                self.case, reply.body
            );
            values.insert(reply.header(name).to_owned());
        }
        values
    }

    async fn is_routed_and_checked(&self) {
        for (feature, from, to, status) in [
            ("hosts", "shop.test/", "other.test/", 404),
            ("exact", "/a?", "/a/b?", 404),
            ("addresses", "x-more: no", "x-forwarded-for: 192.0.2.7", 403),
            ("methods", "GET ", "PUT ", 404),
            ("headers", "x-tier: gold", "x-tier: tin", 404),
            ("query", "v=2", "v=1", 404),
            ("jwt", "Bearer ", "Bearer x", 401),
            ("forward_auth", "x-more: no", "x-fails-at: login", 503),
            ("gzip", "GET ", "HEAD ", 200),
        ] {
            let reply = self.ask(from, to).await;
            assert_eq!(
                reply.status,
                if self.case.has(feature) { status } else { 200 },
                "{to} in {:?}",
                self.case
            );
        }
        let upgrade = self
            .values("got-upgrade", 2, "connection: upgrade | upgrade: chat")
            .await;
        self.promises("upgrades", upgrade.iter().eq(["chat"]), &upgrade);
        let tags = self
            .values("got-if-match", 1, "if-match: W/\"0\", W/\"1+gzip\"")
            .await;
        self.promises("gzip", tags.iter().eq(["W/\"0\", \"1\""]), &tags);
        for nth in 0..4 {
            let reply = self.ask("x-caller: NONCE", "x-caller: greedy").await;
            self.promises(
                "quota",
                (reply.header("retry-after").parse().unwrap_or(0) > 100) == (nth == 3),
                &reply,
            );
        }
    }

    async fn talks_after_an_upgrade(&self) {
        let line = self.line.replace("x-more: no", "connection: upgrade | upgrade: chat | x-status: 101 | answer-upgrade: chat | answer-connection: upgrade");
        let echoed = self.gateway.upgraded(&line, *b"hello").await;
        self.promises("upgrades", echoed == Ok(*b"hello"), &echoed);
    }

    async fn reaches_the_right_endpoints(&self) {
        soon(
            &format!(
                "both versions and no sick endpoint serve in {:?}",
                self.case
            ),
            async || {
                let pods = String::from_iter(self.values("x-backend", 40, "x-more: no").await);
                settled(
                    pods.contains("old")
                        && pods.contains("new") == self.case.has("split")
                        && !pods.contains("file")
                        && !(self.case.has("health_check")
                            && !self.case.has("discovery")
                            && pods.contains('3')),
                )
            },
        )
        .await;
        if self.case.has("affinity") {
            let first = self.ask("", "").await;
            let pods = self.values("x-backend", 8, &cookies(&first)).await;
            self.promises(
                "affinity",
                pods.iter().eq([first.header("x-backend")]),
                &pods,
            );
        }
        if self.case.has("retries") {
            self.values("x-backend", 3, "x-fails-at: 1").await;
        }
    }

    async fn gets_cached_answers(&self) {
        let mut callers = BTreeSet::new();
        for _ in 0..8 {
            let reply = self
                .ask("n=NONCE", "n=0 | answer-cache-control: public, max-age=600")
                .await;
            self.promises(
                "affinity",
                reply.header("cache-control").contains("private"),
                &reply,
            );
            callers.insert(reply.header("got-x-caller").to_owned());
        }
        self.promises(
            "cache",
            callers.len() <= 1 + usize::from(self.case.has("split")),
            &callers,
        );
        if self.case.has("cache") && self.case.has("gzip") && !self.case.has("split") {
            let reply = self
                .ask("n=NONCE", "n=0 | if-none-match: W/\"1+gzip\"")
                .await;
            self.promises(
                "gzip",
                (reply.status, reply.header("etag")) == (304, "W/\"1+gzip\""),
                &reply,
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_pair_of_features_keeps_both_promises() {
    let seed = std::env::var("RAMPMETER_SEED").map_or(1, |seed| seed.parse().unwrap());
    let cases = Case::draw(seed);
    let issuer = Issuer::new();
    let login = Echo::start("login").await;
    let mut services = Vec::new();
    println!("RAMPMETER_SEED={seed}: {} cases", cases.len());
    let mut records = "--host-record=pod.test,127.0.0.1".to_owned();
    for case in &cases {
        services.extend(case.services(&login, &mut records).await);
    }
    services.push(("copies".to_owned(), String::new()));
    let site = Site::new();
    let port = free_port();
    let _dns = dnsmasq(&site, port, &records).await;
    let host = format!(
        "{{listeners: [{{address: '127.0.0.1:0'}}], dns: {{servers: ['127.0.0.2:{port}']}}, trusted_proxies: [127.0.0.1]}}"
    );
    let services = Vec::from_iter(
        services
            .iter()
            .map(|(name, keys)| (name.as_str(), keys.as_str())),
    );
    let gateway =
        &Gateway::with_files(&services, &[("keys", &issuer.keys()), ("host.yaml", &host)])
            .await
            .unwrap();
    let mut validate = Command::new(e2e::binary("rampctl").unwrap());
    let said = validate
        .arg("validate")
        .arg(gateway.dir.join("fleet.yaml"))
        .output()
        .unwrap();
    let warnings = String::from_utf8([said.stdout, said.stderr].concat()).unwrap();
    let fields = "x-tier: gold | x-caller: NONCE | x-more: no | origin: https://app.test | accept-encoding: gzip | x-bytes: 2000 \
                  | answer-content-type: text/html | answer-etag: \"1\"";
    for case in &cases {
        let line = issuer.request(
            &format!("GET shop.test/{}/a?v=2&n=NONCE | {fields}", case.name),
            &json!({}),
        );
        let visitor = Visitor {
            case,
            gateway,
            line,
        };
        let copies = gateway.backends["copies"].count();
        visitor.reaches_the_right_endpoints().await;
        visitor.is_routed_and_checked().await;
        visitor.promises(
            "mirror",
            gateway.backends["copies"].count() > copies + 20,
            &copies,
        );
        if case.has("upgrades") {
            visitor.talks_after_an_upgrade().await;
        }
        if case.has("discovery") {
            let is_warning = |line: &str| {
                line.contains(&format!(".{}.", case.name)) && line.contains("health_check")
            };
            visitor.promises("health_check", warnings.lines().any(is_warning), &warnings);
        }
        visitor.gets_cached_answers().await;
    }
}

#[tokio::test]
async fn an_added_endpoint_takes_no_session() {
    let pods = [Echo::start("first").await, Echo::start("added").await];
    let service = format!(
        "routes: [{{path_prefix: /}}], affinity: 'cookie:pod', backends: {{r: {{{}}}}}",
        endpoints(&pods[..1])
    );
    let gateway = Gateway::start(&[("s", &service)]).await;
    let mut sessions = Vec::new();
    for _ in 0..20 {
        sessions.push(format!("/ | {}", cookies(&gateway.ask("/").await)));
    }
    let file = gateway.dir.join("fleet.yaml");
    fs::write(
        &file,
        fs::read_to_string(&file)
            .unwrap()
            .replace(&endpoints(&pods[..1]), &endpoints(&pods)),
    )
    .unwrap();
    soon("new visitors use it", async || {
        settled(gateway.ask("/").await.header("x-backend") == "added")
    })
    .await;
    for session in sessions {
        let reply = gateway.ask(&session).await;
        assert_eq!(
            (reply.header("x-backend"), reply.header("set-cookie")),
            ("first", "")
        );
    }
}

#[tokio::test]
async fn a_second_provider_gets_its_own_key_and_never_that_of_the_first() {
    let [one, two] =
        [Echo::start("one").await, Echo::start("two").await].map(|pod| endpoints(&[pod]));
    let service = format!(
        "routes: [{{path_prefix: /}}], failover: {{interchangeable: true}},
         backends: {{r: {{{one}, request_headers: {{set: {{x-key: one, x-status: '429'}}, remove: [x-own]}}}},
         second: {{{two}, request_headers: {{set: {{authorization: {{file: DIR/key}}}}}}}}}}"
    );
    let gateway = Gateway::with_files(&[("s", &service)], &[("key", "two")])
        .await
        .unwrap();
    let reply = gateway.ask("/ | x-own: mine").await;
    assert_eq!(
        ["x-backend", "got-authorization", "got-x-key", "got-x-own"].map(|name| reply.header(name)),
        ["two", "two", "", "mine"]
    );
}
