//! Tests against a real Kubernetes API server, which validates the Helm chart, issues tokens and
//! notifies agents about pods. No containers are run.

use std::time::{Duration, Instant};

use e2e::{Process, eventually, settled};
use rampmeter_demo::{
    backend::ScriptedBackend,
    load::{Load, Tally, Target},
};
use serde_json::{Value, json};
use test_support::{free_port, until};

use super::{
    discovery::{slice, until_problem, until_served_by},
    gateways::example,
    issuer::{Issuer, LATER},
    logins::call,
    site::{FLEET, Site, refuses, says},
};

const SLICES: &str = "apis/discovery.k8s.io/v1/namespaces/t/endpointslices";

struct Cluster {
    _etcd: Process,
    api: Process,
    /// The command line that starts the API server.
    command: String,
    site: Site,
    url: String,
}

impl Cluster {
    async fn start() -> Self {
        let site = Site::new();
        Issuer::new().issue(&site, "k", "api", LATER);
        site.write("tokens.csv", "of-this-test,admin,1,system:masters\n");
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/rampmeter");
        std::os::unix::fs::symlink(chart, site.path("chart")).expect("a link");
        let [port, clients, peers] = [(); 3].map(|()| free_port());
        let url = format!("https://127.0.0.1:{port}");
        let store = format!("http://127.0.0.1:{clients}");
        let etcd = format!(
            "etcd --listen-client-urls {store} --advertise-client-urls {store} \
             --listen-peer-urls http://127.0.0.1:{peers} --unsafe-no-fsync"
        );
        let api = format!(
            "kube-apiserver --etcd-servers {store} --secure-port {port} --bind-address 127.0.0.1 \
             --advertise-address 127.0.0.1 --endpoint-reconciler-type none \
             --tls-cert-file k/tls.crt --tls-private-key-file k/tls.key \
             --token-auth-file tokens.csv --authorization-mode RBAC \
             --service-cluster-ip-range 10.96.0.0/24 --service-account-issuer {url} \
             --service-account-key-file k/tls.crt --service-account-signing-key-file k/tls.key"
        );
        let cluster = Self {
            _etcd: site.serve(&etcd, clients).await,
            api: site.spawn(&api),
            command: api,
            site,
            url,
        };
        cluster.until_ready().await;
        let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
        cluster.post(
            "api/v1/namespaces",
            json!({"metadata": {"name": "t", "labels": labels}}),
        );
        cluster
    }

    async fn until_ready(&self) {
        let is_ready = async || self.curl("readyz").ok();
        eventually(
            "the API server is ready",
            Duration::from_secs(120),
            is_ready,
        )
        .await;
    }

    /// Creates an EndpointSlice, or replaces the one with the same name.
    fn apply(&self, mut slice: Value) {
        let name = slice["metadata"]["name"]
            .as_str()
            .expect("a name")
            .to_owned();
        slice["apiVersion"] = json!("discovery.k8s.io/v1");
        slice["kind"] = json!("EndpointSlice");
        self.site.write("body.json", slice);
        let flags =
            "-X PATCH -H content-type:application/apply-patch+yaml --data-binary @body.json";
        self.get(&format!("{SLICES}/{name}?fieldManager=test {flags}"));
    }

    fn curl(&self, path: &str) -> Result<String, String> {
        self.site.curl(&format!(
            "--cacert k/ca.crt --oauth2-bearer of-this-test {}/{path}",
            self.url
        ))
    }

    fn get(&self, path: &str) -> Value {
        serde_json::from_str(&self.curl(path).expect(path)).expect("JSON")
    }

    fn post(&self, path: &str, body: Value) -> Value {
        self.site.write("body.json", body);
        self.get(&format!("{path} --json @body.json"))
    }

    fn install(&self, release: &str, values: &impl std::fmt::Display) -> Result<String, String> {
        self.site.write("values.json", values);
        let login = format!(
            "--kube-apiserver {} --kube-ca-file k/ca.crt --kube-token of-this-test",
            self.url
        );
        self.site.run(&format!(
            "helm upgrade --install {release} ./chart -n t -f values.json {login}"
        ))
    }
}

#[tokio::test]
#[ignore = ".ci/kubernetes installs what it needs, and runs it"]
async fn the_chart_installs_its_pods_are_admitted_and_mistyped_values_are_refused() {
    let cluster = Cluster::start().await;
    let listeners = ["0.0.0.0:8080", "[::]:8080", "0.0.0.0:80"].map(|at| json!({"address": at}));
    let csi = json!({"csi": {"driver": "csi.cert-manager.io"}});
    for (release, agent) in [
        ("a", json!({})),
        ("b", json!({"kind": "DaemonSet", "pkiVolume": csi})),
        (
            "c",
            json!({"kind": "Deployment", "host": {"listeners": null}}),
        ),
        (&"d".repeat(53), json!({"host": {"listeners": listeners}})),
    ] {
        says(
            cluster.install(release, &json!({"agent": agent})),
            "deployed",
        );
    }
    for workload in [
        "deployments/a-control-plane",
        "statefulsets/a-agent",
        "deployments/c-agent",
        "daemonsets/b-agent",
    ] {
        let found = cluster.get(&format!("apis/apps/v1/namespaces/t/{workload}"));
        let mut pod = found["spec"]["template"]["spec"].clone();
        if found["kind"] == "StatefulSet" {
            let claim = json!({"name": "state", "persistentVolumeClaim": {"claimName": "state"}});
            pod["volumes"].as_array_mut().unwrap().push(claim);
        }
        cluster.post(
            "api/v1/namespaces/t/pods",
            json!({"metadata": {"generateName": "p"}, "spec": pod}),
        );
        assert!(pod["topologySpreadConstraints"].is_array(), "{pod}");
        let command: Vec<String> =
            serde_json::from_value(pod["containers"][0]["args"].clone()).unwrap();
        assert!(command.iter().any(|flag| flag.ends_with("-require-tls")));
        says(cluster.site.run(&(command.join(" ") + " --help")), "Usage");
    }
    // A release that has a Deployment keeps it.
    says(
        cluster.install("c", &json!({"publicMetrics": true})),
        "deployed",
    );
    cluster.get("apis/apps/v1/namespaces/t/deployments/c-agent");
    says(
        cluster.install("f", &example("httproute-values.yaml")),
        "deployed",
    );
    says(
        cluster.install("rampmeter", &example("helm-values.yaml")),
        "deployed",
    );
    cluster.get("api/v1/namespaces/t/services/rampmeter-agent");
    cluster.site.write("ingress.yaml", example("ingress.yaml"));
    cluster.get(
        "apis/networking.k8s.io/v1/namespaces/t/ingresses?fieldValidation=Strict \
         -H content-type:application/yaml --data-binary @ingress.yaml",
    );
    refuses(
        cluster.install("e", &json!({"agent": {"replcas": 3}})),
        "replcas",
    );
    let service = json!({"routes": [], "backends": {"r": {"endpoints": "oops"}}});
    refuses(
        cluster.install("e", &json!({"fleet": {"services": {"s": service}}})),
        "endpoints",
    );
}

#[test]
#[ignore = ".ci/kubernetes installs what it needs, and runs it"]
fn the_chart_checks_the_fleet_file_and_keeps_it_out_of_config_maps_and_exposed_stores() {
    let site = Site::new();
    let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/helm/rampmeter");
    std::os::unix::fs::symlink(chart, site.path("chart")).unwrap();
    let render = |more: &str, flags: &str| {
        let fleet = format!("{FLEET}{more}").replace('\n', "\n  ");
        site.write("values.yaml", format!("fleet:\n  {fleet}"));
        site.run(&format!("helm template ./chart -f values.yaml {flags}"))
    };
    let unusual = "    breaker: {mode: shadow, min_request_volume: '20', overload_throttle: 'no'}";
    let manifests = render(unusual, "").unwrap();
    assert!(!manifests.contains("bootstrap") && !manifests.contains("region_order"));
    refuses(render("    acess: {allow: [10.0.0.0/8]}", ""), "acess");
    refuses(render("    breaker: {mode: shadw}", ""), "mode");
    let plain = "--set controlPlane.store=redis://redis";
    refuses(render("", plain), "has no TLS");
    let trusted = format!("{plain},controlPlane.trustStoreNetwork=true");
    says(render("", &trusted), "--trust-store-network");
}

#[tokio::test]
#[ignore = ".ci/kubernetes installs what it needs, and runs it"]
async fn a_service_account_logs_in() {
    let cluster = Cluster::start().await;
    let accounts = "api/v1/namespaces/t/serviceaccounts";
    cluster.post(accounts, json!({"metadata": {"name": "deploy"}}));
    let token = |audience: &str| {
        let made = cluster.post(
            &format!("{accounts}/deploy/token"),
            json!({"spec": {"audiences": [audience]}}),
        );
        made["status"]["token"].as_str().unwrap().to_owned()
    };
    let Cluster { site, url, .. } = &cluster;
    site.write("token", token(url));
    let flags =
        "--oidc-ca k/ca.crt --oidc-token-file token --oidc-role kubernetes.io.namespace=t=admin";
    let plane = site
        .control_plane(&format!("--pki pki --oidc-issuer {url} {flags}"))
        .await;
    says(
        call(site, &plane, &token("rampmeter"), "whoami"),
        "system:serviceaccount:t:deploy, admin",
    );
    refuses(
        call(site, &plane, &token(url), "whoami"),
        "the token's audience is not",
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = ".ci/kubernetes installs what it needs, and runs it"]
async fn no_request_fails_while_pods_are_replaced_or_scaled_to_zero_or_the_api_server_is_dead() {
    let mut cluster = Cluster::start().await;
    let values = json!({"agent": {"kubernetes": {"region": "east"}}});
    says(cluster.install("a", &values), "deployed");
    let pod =
        &cluster.get("apis/apps/v1/namespaces/t/statefulsets/a-agent")["spec"]["template"]["spec"];
    assert_eq!(pod["automountServiceAccountToken"], true);
    let account = pod["serviceAccountName"].as_str().unwrap();
    let token = cluster.post(
        &format!("api/v1/namespaces/t/serviceaccounts/{account}/token"),
        json!({"spec": {}}),
    );
    let token = token["status"]["token"].as_str().unwrap();
    for beyond in [
        "api/v1/namespaces/t/secrets",
        &SLICES.replace("/t/", "/default/"),
    ] {
        refuses(
            cluster.curl(&format!("{beyond} --oauth2-bearer {token}")),
            "forbidden",
        );
    }

    cluster.site.write(
        "hpa.yaml",
        include_str!("../../../../deploy/autoscaling/hpa.yaml"),
    );
    let hpa = cluster.get(
        "apis/autoscaling/v2/namespaces/t/horizontalpodautoscalers?fieldValidation=Strict \
         -H content-type:application/yaml --data-binary @hpa.yaml",
    );
    assert_eq!(hpa["spec"]["metrics"][0]["type"], "External", "{hpa}");

    // The API server rejects loopback addresses, so all pods use this machine's address. Each pod
    // has its own EndpointSlice, because their ports differ.
    let site = &cluster.site;
    let addresses = site.run("hostname -I").unwrap();
    let address: std::net::Ipv4Addr = addresses
        .split(' ')
        .find_map(|text| text.parse().ok())
        .expect("an address");
    let start_pod = async |cluster: &Cluster, nth: usize| {
        let pod = ScriptedBackend::start((address, 0).into(), &format!("pod{nth}"))
            .await
            .unwrap();
        cluster.apply(slice(pod.name(), Some((&pod, json!({"ready": true})))));
        pod
    };
    let mut pods = std::collections::VecDeque::new();
    for nth in 0..20 {
        pods.push_back(start_pod(&cluster, nth).await);
    }
    let west = ScriptedBackend::local("west").await.unwrap();
    let backends = json!({
        "east": {
            "endpoints": ["http://127.0.0.1:1"],
            "kubernetes": {"service": "t/s", "port": "http"},
            "capacity_rps_per_endpoint": 400,
        },
        "west": {"endpoints": [format!("http://{}", west.address())]},
    });
    let service = json!({
        "routes": [{"path_prefix": "/"}],
        "failover": {"interchangeable": true},
        "backends": backends,
    });
    site.write(
        "fleet.yaml",
        json!({"pops": {"p": {"region_order": ["east", "west"]}}, "services": {"s": service}}),
    );
    site.write("token", token);
    let host =
        cluster.get("api/v1/namespaces/t/configmaps/a-agent")["data"]["host.yaml"].to_string();
    assert!(host.contains("region: east"), "{host}");
    let files = [site.path("k/ca.crt"), site.path("token")];
    let own = json!({"region": "east", "api_server": cluster.url, "ca_file": files[0], "token_file": files[1]});
    site.write("host.yaml", json!({"kubernetes": own}));
    let plane = site.control_plane("").await;
    let flags = format!(
        "--pop p --host-config host.yaml --control-plane http://127.0.0.1:{}",
        plane.port
    );
    let agent = site.agent(&flags).await;
    let lists = |cluster: &Cluster, count| {
        cluster.site.metric(&agent, "agent_discovered_endpoints") == Some(count)
    };
    until("it has the pods", || lists(&cluster, 20)).await;
    let has_capacity = |cluster: &Cluster, rate: u32| {
        let service = cluster
            .site
            .rampctl("http", plane.port, "-o json service s")
            .unwrap();
        service.contains(&format!("\"capacityPerSecond\": {rate}"))
    };
    until("the plan knows their capacity", || {
        has_capacity(&cluster, 8000)
    })
    .await;

    let targets = vec![Target::new("agent", ([127, 0, 0, 1], agent.port).into())];
    let load = Load {
        rate: 200.0,
        ..Load::new(targets)
    }
    .start();
    let remove = async |cluster: &Cluster, pod: ScriptedBackend| {
        let ending = json!({"ready": false, "serving": true, "terminating": true});
        cluster.apply(slice(pod.name(), Some((&pod, ending))));
        let sent = load.next(0).1;
        until("it serves on for a moment", || load.next(sent).0.len() > 40).await;
        cluster.apply(slice(pod.name(), None));
    };
    for nth in 20..40 {
        pods.push_back(start_pod(&cluster, nth).await);
        remove(&cluster, pods.pop_front().unwrap()).await;
    }
    assert_eq!(west.receipts().count(), 0);

    for pod in pods {
        remove(&cluster, pod).await;
    }
    until("the next region serves", || {
        lists(&cluster, 0) && west.receipts().count() > 200
    })
    .await;
    let pod = start_pod(&cluster, 40).await;
    until("the capacity follows", || has_capacity(&cluster, 400)).await;
    let is_back = async || {
        let before = (pod.receipts().count(), west.receipts().count());
        until("requests go on", || pod.receipts().count() > before.0 + 200).await;
        settled(west.receipts().count() == before.1)
    };
    eventually("all traffic is back", Duration::from_secs(60), is_back).await;

    cluster.api.kill();
    let killed = Instant::now();
    let moved = west.receipts().count();
    let is_stale = async || settled(killed.elapsed().as_secs() >= 60 && lists(&cluster, 1));
    eventually("a minute has passed", Duration::from_secs(70), is_stale).await;
    says(
        cluster.site.rampctl("http", plane.port, "status"),
        "uses the last discovered endpoints",
    );
    assert_eq!(west.receipts().count(), moved);
    cluster.api = cluster.site.spawn(&cluster.command);
    cluster.until_ready().await;
    until_problem(&agent, "").await;
    let last = start_pod(&cluster, 41).await;
    remove(&cluster, pod).await;
    until_served_by(&agent, &[&last, &west], &["pod41"]).await;
    let tally = Tally::of(&load.stop().await);
    println!("{tally:?}");
    assert_eq!(tally.served, tally.total());
}
