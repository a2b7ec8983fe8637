//! Tests endpoint discovery from dnsmasq and from a Kubernetes API server that the test simulates.
//! kubernetes.rs uses a real API server.

use std::collections::BTreeSet;

use e2e::{Process, get, settled};
use rampmeter_demo::backend::ScriptedBackend;
use serde_json::{Value, json};
use test_support::{free_port, soon, within};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader},
    net::{TcpListener, TcpStream},
};

use super::site::{Server, Site};

/// Starts a standalone agent with the backend configuration `backend` and the host file `host`.
async fn agent(site: &Site, backend: &str, host: &str) -> Server {
    let service = format!("{{routes: [{{path_prefix: /}}], backends: {{r: {{{backend}}}}}}}");
    site.write(
        "fleet.yaml",
        format!("{{pops: {{p: {{region_order: [r]}}}}, services: {{s: {service}}}}}"),
    );
    site.write("host.yaml", host);
    site.agent("--pop p --config fleet.yaml --host-config host.yaml")
        .await
}

/// Waits until exactly the `expected` backends receive requests, and no request fails.
pub(crate) async fn until_served_by(agent: &Server, all: &[&ScriptedBackend], expected: &[&str]) {
    soon(&format!("{expected:?} serve"), async || {
        let before = Vec::from_iter(all.iter().map(|backend| backend.receipts().count()));
        for _ in 0..40 {
            settled(
                get(([127, 0, 0, 1], agent.port).into(), "/")
                    .await
                    .ok()?
                    .status
                    == 200,
            )?;
        }
        let used = all
            .iter()
            .zip(before)
            .filter(|(backend, before)| backend.receipts().count() > *before);
        let used = BTreeSet::from_iter(used.map(|(backend, _)| backend.name()));
        settled(used.iter().eq(expected))
    })
    .await;
}

/// Waits until the first problem in the agent's `/state` contains `words`. If `words` is empty,
/// waits until there is no problem.
pub(crate) async fn until_problem(agent: &Server, words: &str) {
    soon(words, async || {
        let state = get(([127, 0, 0, 1], agent.http).into(), "/state")
            .await
            .ok()?
            .json()
            .ok()?;
        let problem = state["problems"][0].as_str();
        settled(problem.map_or(words.is_empty(), |problem| {
            !words.is_empty() && problem.contains(words)
        }))
    })
    .await;
}

async fn backends() -> [ScriptedBackend; 3] {
    let start = async |name| ScriptedBackend::local(name).await.expect("a port");
    [start("a").await, start("b").await, start("file").await]
}

/// Starts dnsmasq. It listens on 127.0.0.2, because `free_port` keeps the UDP port bound on
/// 127.0.0.1.
pub(crate) async fn dnsmasq(site: &Site, port: u16, records: &str) -> Process {
    let alone = "-d --conf-file=/dev/null --no-resolv --no-hosts --bind-interfaces --listen-address=127.0.0.2";
    let process = site.spawn(&format!(
        "dnsmasq {alone} --port={port} --local=/test/ --local-ttl=1 {records}"
    ));
    soon("dnsmasq listens", async || {
        TcpStream::connect(("127.0.0.2", port)).await.ok()
    })
    .await;
    process
}

#[tokio::test(flavor = "multi_thread")]
async fn srv_records_of_the_lowest_priority_are_used_and_kept_while_dns_is_away() {
    let site = Site::new();
    let port = free_port();
    let backends = backends().await;
    let all @ [a, b, file] = backends.each_ref();
    let records = |priorities: [u8; 2]| {
        let record = |(pod, priority): (&ScriptedBackend, u8)| {
            format!(
                " --srv-host=_http._tcp.s.test,pod.test,{},{priority}",
                pod.address().port()
            )
        };
        // dnsmasq refuses to resolve the first target's name.
        "--srv-host=_http._tcp.s.test,pod.invalid-zone,1,0 --host-record=pod.test,127.0.0.1"
            .to_owned()
            + &String::from_iter([a, b].into_iter().zip(priorities).map(record))
    };
    let dns = dnsmasq(&site, port, "").await;
    let backend = format!(
        "endpoints: ['http://{}'], srv: _http._tcp.s.test",
        file.address()
    );
    let agent = agent(
        &site,
        &backend,
        &format!("dns: {{servers: ['127.0.0.2:{port}']}}"),
    )
    .await;
    until_problem(&agent, "uses the fleet file's endpoints").await;
    until_served_by(&agent, &all, &["file"]).await;
    drop(dns);
    for (priorities, expected) in [([0, 0], &["a", "b"][..]), ([1, 0], &["b"])] {
        let dns = dnsmasq(&site, port, &records(priorities)).await;
        until_problem(&agent, "").await;
        until_served_by(&agent, &all, expected).await;
        drop(dns);
        until_problem(&agent, "uses the last discovered endpoints").await;
        until_served_by(&agent, &all, expected).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_srv_target_proves_its_address_or_the_name_of_the_service_and_not_its_own() {
    for (certified, is_trusted, is_served) in [
        ("127.0.0.1", true, true),
        ("s.test", true, true),
        ("pod.test", true, false),
        ("s.test", false, false),
    ] {
        let site = Site::new();
        let dns = free_port();
        let pod = free_port();
        let [own, other] =
            [(); 2].map(|()| rcgen::generate_simple_self_signed([certified.to_owned()]).unwrap());
        site.write("pod.pem", own.cert.pem() + &own.signing_key.serialize_pem());
        site.write("ca.pem", if is_trusted { own } else { other }.cert.pem());
        let files = "ssl_certificate pod.pem; ssl_certificate_key pod.pem;";
        let _pod = site
            .nginx(
                pod,
                &format!("server {{ listen 127.0.0.1:{pod} ssl; {files} return 200; }}"),
            )
            .await;
        let _dns = dnsmasq(
            &site,
            dns,
            &format!(
                "--host-record=pod.test,127.0.0.1 --srv-host=_https._tcp.s.test,pod.test,{pod}"
            ),
        )
        .await;
        let backend = json!({"endpoints": [format!("https://127.0.0.1:{}", free_port())], "srv": "_https._tcp.s.test"});
        let service = json!({"routes": [{"path_prefix": "/"}], "tls": {"ca_file": site.path("ca.pem")}, "backends": {"r": backend}});
        site.write(
            "fleet.yaml",
            json!({"pops": {"p": {"region_order": ["r"]}}, "services": {"s": service}}),
        );
        site.write(
            "host.yaml",
            format!("dns: {{servers: ['127.0.0.2:{dns}']}}"),
        );
        let agent = site
            .agent("--pop p --config fleet.yaml --host-config host.yaml")
            .await;
        soon("it knows the target", async || {
            let state = get(([127, 0, 0, 1], agent.http).into(), "/state")
                .await
                .ok()?;
            settled(state.body.contains(&format!("127.0.0.1:{pod}")))
        })
        .await;
        let reply = get(([127, 0, 0, 1], agent.port).into(), "/").await.unwrap();
        assert_eq!(reply.status == 200, is_served, "{certified}: {reply:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_is_resolved_again_when_its_ttl_ends() {
    let site = Site::new();
    let port = free_port();
    let first = ScriptedBackend::local("1").await.unwrap();
    let pods = first.address().port();
    let second = ScriptedBackend::start(([127, 0, 0, 2], pods).into(), "2")
        .await
        .unwrap();
    let mut dns = dnsmasq(&site, port, "--host-record=pod.test,127.0.0.1").await;
    let backend = format!("endpoints: ['http://pod.test:{pods}']");
    let agent = agent(
        &site,
        &backend,
        &format!("dns: {{servers: ['127.0.0.2:{port}']}}"),
    )
    .await;
    until_served_by(&agent, &[&first, &second], &["1"]).await;
    // An agent that ignored TTLs would resolve the name at most every 10 s, so it could never follow
    // two changes in quick succession. Several attempts allow for a stall of the machine.
    for (attempt, last) in ["2", "1"].into_iter().cycle().take(6).enumerate() {
        let start = std::time::Instant::now();
        dns.kill();
        dns = dnsmasq(
            &site,
            port,
            &format!("--host-record=pod.test,127.0.0.{last}"),
        )
        .await;
        until_served_by(&agent, &[&first, &second], &[last]).await;
        if attempt > 0 && start.elapsed().as_secs() < 7 {
            return;
        }
    }
    panic!("the agent never followed a change before its periodic lookup");
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_stop_going_to_the_next_owner_of_an_address_once_dns_denies_the_name() {
    let site = Site::new();
    let port = free_port();
    // The cache of this DNS server still lists an address that another service has taken over.
    let search = ScriptedBackend::local("search").await.unwrap();
    let dns = dnsmasq(&site, port, "--host-record=pay.test,127.0.0.1").await;
    let agent = agent(
        &site,
        &format!("endpoints: ['http://pay.test:{}']", search.address().port()),
        &format!("dns: {{servers: ['127.0.0.2:{port}']}}"),
    )
    .await;
    until_served_by(&agent, &[&search], &["search"]).await;
    drop(dns);
    let _dns = dnsmasq(&site, port, "").await;
    soon("requests fail despite an open connection", async || {
        let reply = get(([127, 0, 0, 1], agent.port).into(), "/").await.ok()?;
        settled(reply.status >= 500)
    })
    .await;
}

/// One request from the agent to the simulated API server.
struct Call {
    stream: TcpStream,
    head: String,
}

impl Call {
    async fn next(server: &TcpListener) -> Self {
        let (stream, _) = within("the agent calls", server.accept())
            .await
            .expect("a connection");
        let mut stream = BufReader::new(stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert!(stream.read_line(&mut head).await.expect("a header") > 0);
        }
        Self {
            stream: stream.into_inner(),
            head,
        }
    }

    async fn answer(mut self, status: u16) -> Self {
        let head = format!("HTTP/1.1 {status} \r\nconnection: close\r\n\r\n");
        self.stream
            .write_all(head.as_bytes())
            .await
            .expect("it is open");
        self
    }

    async fn send(&mut self, line: Value) {
        self.stream
            .write_all(format!("{line}\n").as_bytes())
            .await
            .expect("it is open");
    }

    /// Responds to a list request, and returns the watch request that follows it.
    async fn list(self, server: &TcpListener, version: &str, slices: &[Value]) -> Self {
        assert!(!self.head.contains("watch="), "{}", self.head);
        self.answer(200)
            .await
            .send(json!({"metadata": {"resourceVersion": version}, "items": slices}))
            .await;
        let watch = Self::next(server).await;
        assert!(
            watch.head.contains(&format!("resourceVersion={version} ")),
            "{}",
            watch.head
        );
        watch
    }
}

/// Returns an EndpointSlice of the Service `s` with one pod or none.
pub(crate) fn slice(name: &str, pod: Option<(&ScriptedBackend, Value)>) -> Value {
    let metadata = json!({"name": name, "labels": {"kubernetes.io/service-name": "s"}});
    let mut slice =
        json!({"metadata": metadata, "addressType": "IPv4", "endpoints": null, "ports": null});
    if let Some((pod, conditions)) = pod {
        slice["endpoints"] = json!([{"addresses": [pod.address().ip()], "conditions": conditions}]);
        slice["ports"] =
            json!([{"name": "metrics", "port": 1}, {"name": "http", "port": pod.address().port()}]);
    }
    slice
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_serves_through_whatever_its_api_server_does() {
    let site = Site::new();
    let backends = backends().await;
    let all @ [a, b, file] = backends.each_ref();
    let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
    site.write("token", "first");
    let backend = format!(
        "endpoints: ['http://{}'], kubernetes: {{service: t/s, port: http}}",
        file.address()
    );
    let url = server.local_addr().unwrap();
    let token = site.path("token");
    let host = format!(
        "kubernetes: {{region: r, api_server: 'http://{url}', token_file: {}}}",
        token.display()
    );
    let agent = agent(&site, &backend, &host).await;
    let served_by = async |expected: &[&str]| until_served_by(&agent, &all, expected).await;
    let event = |kind: &str, slice: Value| json!({"type": kind, "object": slice});

    let first = Call::next(&server).await;
    assert!(
        first.head.contains("/namespaces/t/endpointslices?") && first.head.contains("Bearer first")
    );
    site.write("token", "second");
    first.answer(403).await;
    until_problem(
        &agent,
        "needs the list and watch permissions on endpointslices",
    )
    .await;
    served_by(&["file"]).await;

    let mut watch = Call::next(&server)
        .await
        .list(&server, "1", &[])
        .await
        .answer(200)
        .await;
    assert!(watch.head.contains("Bearer second"));
    until_problem(&agent, "check its name and namespace").await;
    served_by(&["file"]).await;

    let ending = json!({"ready": false, "serving": true, "terminating": true});
    watch
        .send(event("ADDED", slice("a", Some((a, ending)))))
        .await;
    served_by(&["a"]).await;
    watch
        .send(event("ADDED", slice("b", Some((b, json!({}))))))
        .await;
    served_by(&["b"]).await;
    until_problem(&agent, "").await;

    watch
        .send(event("ERROR", json!({"kind": "Status", "code": 410})))
        .await;
    let mut watch = Call::next(&server)
        .await
        .list(&server, "7", &[slice("a", None)])
        .await
        .answer(200)
        .await;
    let refused = get(([127, 0, 0, 1], agent.port).into(), "/").await.unwrap();
    assert!(
        refused.status == 503 && refused.header("x-rampmeter").contains("no_endpoints"),
        "{refused:?}"
    );
    watch
        .send(event(
            "MODIFIED",
            slice("a", Some((a, json!({"ready": true})))),
        ))
        .await;
    served_by(&["a"]).await;

    drop(watch);
    Call::next(&server).await.answer(403).await;
    let forbidden =
        "uses the last discovered endpoints; Service t/s: the API server responded with 403";
    until_problem(&agent, forbidden).await;
    served_by(&["a"]).await;
    let _hung = Call::next(&server).await;
    until_problem(&agent, "uses the last discovered endpoints").await;
    served_by(&["a"]).await;
    let [a, b, file] = backends;
    drop(a);
    until_served_by(&agent, &[&b, &file], &["file"]).await;
}
