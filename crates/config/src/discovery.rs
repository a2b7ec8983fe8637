//! Parses a backend's service discovery settings (Kubernetes or DNS SRV records), and the names of
//! its Envoy clusters.

use std::{collections::BTreeMap, fmt};

use crate::{
    diff::{Shown, given, leaf},
    model::{Backend, Scheme},
    read::{At, Fields},
    routes::is_host,
    tree::Value,
    values::{count, list, one_of, positive_number},
};

fn envoy_weights(at: &At<'_>) -> Option<BTreeMap<String, u32>> {
    let weights = at
        .fields()?
        .named()
        .map(|(name, at)| Some((name.to_owned(), count(0..=1_000_000)(&at)?)));
    let weights: BTreeMap<_, _> = weights.collect::<Option<_>>()?;
    if !weights.is_empty() && weights.values().all(|weight| *weight == 0) {
        at.error("all weights are 0: give at least one cluster a weight above 0");
    }
    Some(weights)
}

/// A Kubernetes Service from which a backend's endpoints are discovered.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KubernetesService {
    /// The namespace of the Kubernetes Service.
    pub namespace: String,
    /// The name of the Kubernetes Service.
    pub name: String,
    /// The port to connect to, given as the name of a Kubernetes Service port or as a port number
    /// on the pods. `None` selects the Service's only port.
    pub port: Option<String>,
    /// The scheme (HTTP or HTTPS) used to connect to the pods.
    pub scheme: Scheme,
}

impl fmt::Display for KubernetesService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

const SCHEMES: [(&str, Scheme); 2] = [("http", Scheme::Http), ("https", Scheme::Https)];

impl Backend {
    /// Parses the discovery settings. The backend's `endpoints` must already be parsed, because
    /// their schemes are checked here.
    pub(crate) fn read_discovery(&mut self, fields: &mut Fields<'_>) {
        self.capacity_rps_per_endpoint =
            fields.optional("capacity_rps_per_endpoint", positive_number(1e9));
        self.kubernetes = fields.optional("kubernetes", kubernetes);
        self.srv = fields.optional("srv", srv);
        if self
            .srv
            .as_ref()
            .is_some_and(|name| name.starts_with("_https."))
        {
            self.srv_scheme = Scheme::Https;
        }
        if fields.read("scheme", &mut self.srv_scheme, one_of(&SCHEMES)) && self.srv.is_none() {
            fields.at.error(
                "scheme applies only to the targets of srv, which is not set; `endpoints` and \
                 `kubernetes` set their own scheme",
            );
        }
        fields.read("envoy_weights", &mut self.envoy_weights, envoy_weights);
        fields.read("envoy_clusters", &mut self.envoy_clusters, |at| {
            list(at, |item: &At<'_>| item.text().map(str::to_owned))
        });
        let at = &fields.at;
        if self.kubernetes.is_some() && self.srv.is_some() {
            at.error("kubernetes and srv are both given: use one of them");
        }
        let scheme = self.kubernetes.as_ref().map(|service| service.scheme);
        let best = self.endpoints.iter().map(|one| one.scheme).max();
        if scheme.unwrap_or(self.srv_scheme) == Scheme::Https && best == Some(Scheme::Http) {
            at.error(
                "discovered endpoints use TLS, but every entry in `endpoints` uses http://; add \
                 an https:// entry to `endpoints`",
            );
        }
    }

    pub(crate) fn show_discovery(&self) -> [(&'static str, Option<Shown>); 5] {
        let kubernetes = self.kubernetes.as_ref().map(|service| {
            given([
                ("service", Some(leaf(service))),
                ("port", service.port.as_ref().map(leaf)),
                ("scheme", Some(leaf(service.scheme))),
            ])
        });
        [
            ("kubernetes", kubernetes),
            (
                "envoy_clusters",
                (!self.envoy_clusters.is_empty()).then(|| leaf(self.envoy_clusters.join(", "))),
            ),
            (
                "envoy_weights",
                (!self.envoy_weights.is_empty()).then(|| {
                    leaf(
                        Vec::from_iter(
                            self.envoy_weights
                                .iter()
                                .map(|(name, weight)| format!("{name} {weight}")),
                        )
                        .join(", "),
                    )
                }),
            ),
            ("srv", self.srv.as_ref().map(leaf)),
            (
                "capacity_rps_per_endpoint",
                self.capacity_rps_per_endpoint.map(leaf),
            ),
        ]
    }
}

fn kubernetes(at: &At<'_>) -> Option<KubernetesService> {
    let mut fields = at.fields()?;
    let service = fields.required("service", "service: shop/payments", |at| {
        match at.text()?.split_once('/') {
            Some((namespace, name)) if is_label(namespace) && is_label(name) => {
                Some((namespace.to_owned(), name.to_owned()))
            }
            _ => at.refuse(
                "a Kubernetes Service",
                "use NAMESPACE/NAME in lower case, for example shop/payments",
            ),
        }
    });
    let port = fields.optional("port", |at| match at.value {
        Value::Text(name) if is_label(name) => Some(name.clone()),
        Value::Text(_) => at.refuse(
            "a port",
            "use the port's name in the Service, or its number on the pods",
        ),
        _ => count(1..=65_535)(at).map(|number| number.to_string()),
    });
    let scheme = fields.optional("scheme", one_of(&SCHEMES));
    fields.finish();
    let (namespace, name) = service?;
    Some(KubernetesService {
        namespace,
        name,
        port,
        scheme: scheme.unwrap_or(Scheme::Http),
    })
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=63).contains(&text.len()) && text.bytes().all(is_allowed)
}

fn srv(at: &At<'_>) -> Option<String> {
    let name = at.text()?.to_ascii_lowercase();
    if is_host(&name) {
        Some(name)
    } else {
        at.refuse("a DNS name", "use one such as payments.service.consul")
    }
}
