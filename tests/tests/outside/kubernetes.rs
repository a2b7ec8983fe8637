//! A real API server: it judges the chart, and issues tokens. No container runs.

use std::time::Duration;

use e2e::{Process, eventually};
use serde_json::{Value, json};
use test_support::free_port;

use crate::{
    issuer::{Issuer, LATER},
    logins::call,
    site::{Site, refuses, says},
};

struct Cluster {
    _servers: [Process; 2],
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
        let (url, store) = (
            format!("https://127.0.0.1:{port}"),
            format!("http://127.0.0.1:{clients}"),
        );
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
        let _servers = [site.serve(&etcd, clients).await, site.spawn(&api)];
        let cluster = Self {
            _servers,
            site,
            url,
        };
        eventually(
            "the API server is ready",
            Duration::from_secs(120),
            async || cluster.curl("readyz").ok(),
        )
        .await;
        let labels = json!({"pod-security.kubernetes.io/enforce": "restricted"});
        cluster.post(
            "api/v1/namespaces",
            json!({"metadata": {"name": "t", "labels": labels}}),
        );
        cluster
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

    fn install(&self, release: &str, values: &Value) -> Result<String, String> {
        self.site.write("values.json", values);
        let login = format!(
            "--kube-apiserver {} --kube-ca-file k/ca.crt --kube-token of-this-test",
            self.url
        );
        self.site.run(&format!(
            "helm install {release} ./chart -n t -f values.json {login}"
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
            json!({"kind": "StatefulSet", "host": {"listeners": null}}),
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
        "deployments/a-agent",
        "daemonsets/b-agent",
    ] {
        let found = cluster.get(&format!("apis/apps/v1/namespaces/t/{workload}"));
        let pod = &found["spec"]["template"]["spec"];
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
    refuses(call(site, &plane, &token(url), "whoami"), "is not for");
}
