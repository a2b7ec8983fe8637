//! Parses a backend's service discovery settings (Kubernetes or DNS SRV records), and the names of
//! its Envoy clusters.

use std::{collections::BTreeMap, fmt};

use crate::{
    diff::leaf,
    keys::kind::{Kind, custom, one_of, plain},
    model::{Backend, SCHEMES, Scheme},
    read::{At, Fields},
    routes::is_host,
    tree::Value,
    values::count,
};

pub(crate) fn envoy_weights<'k>() -> Kind<'k, BTreeMap<String, u32>> {
    let schema = r#""type": "object", "additionalProperties": {"type": "integer", "minimum": 0, "maximum": 1000000}"#;
    let show = |all: &BTreeMap<String, u32>| {
        Some(leaf(
            Vec::from_iter(all.iter().map(|(name, weight)| format!("{name} {weight}"))).join(", "),
        ))
    };
    custom(weights, schema).shown(show).shown_if_set()
}

fn weights(at: &At<'_>) -> Option<BTreeMap<String, u32>> {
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

section! {
    /// A Kubernetes Service from which a backend's endpoints are discovered.
    #[derive(Debug, Clone, PartialEq, Eq)]
    pub struct KubernetesService(s, k) {
        service, in *s => plain(service, r#""type": "string", "pattern": "^[a-z0-9-]{1,63}/[a-z0-9-]{1,63}$""#)
            .required("give it, for example service: shop/payments"), NeedsGrant,
            "The Kubernetes Service, written as `NAMESPACE/NAME`.";
        port: Option<String> = None => plain(port, r#""type": ["string", "integer"]"#).optional(), Confined,
            "The name of a port in the Service, or the port number on the pods. Default: the Service's only port.";
        scheme: Scheme = Scheme::Http => one_of(&SCHEMES), Confined,
            "The scheme used to connect to the pods. Default: http.";
    }
    derived {
        /// The namespace of the Kubernetes Service.
        pub namespace: String = String::new(),
        /// The name of the Kubernetes Service.
        pub name: String = String::new(),
    }
}

impl fmt::Display for KubernetesService {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.namespace, self.name)
    }
}

impl Backend {
    /// Derives the scheme of the SRV targets, and checks that the keys for discovery fit together.
    pub(crate) fn settle_discovery(&mut self, fields: &Fields<'_>) {
        let at = &fields.at;
        match (&self.srv, fields.is_set("scheme")) {
            (Some(name), false) if name.starts_with("_https.") => self.srv_scheme = Scheme::Https,
            (None, true) => at.error(
                "scheme applies only to the targets of srv, which is not set; `endpoints` and \
                 `kubernetes` set their own scheme",
            ),
            _ => {}
        }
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
}

fn service(at: &At<'_>) -> Option<KubernetesService> {
    match at.text()?.split_once('/') {
        Some((namespace, name)) if is_label(namespace) && is_label(name) => {
            Some(KubernetesService {
                namespace: namespace.to_owned(),
                name: name.to_owned(),
                ..KubernetesService::default()
            })
        }
        _ => at.refuse(
            "a Kubernetes Service",
            "use NAMESPACE/NAME in lower case, for example shop/payments",
        ),
    }
}

fn port(at: &At<'_>) -> Option<String> {
    match at.value {
        Value::Text(name) if is_label(name) => Some(name.clone()),
        Value::Text(_) => at.refuse(
            "a port",
            "use the port's name in the Service, or its number on the pods",
        ),
        _ => count(1..=65_535)(at).map(|number| number.to_string()),
    }
}

fn is_label(text: &str) -> bool {
    let is_allowed = |byte: u8| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-');
    (1..=63).contains(&text.len()) && text.bytes().all(is_allowed)
}

pub(crate) fn srv(at: &At<'_>) -> Option<String> {
    let name = at.text()?.to_ascii_lowercase();
    if is_host(&name) {
        Some(name)
    } else {
        at.refuse("a DNS name", "use one such as payments.service.consul")
    }
}
