//! Parses a service's backends and their endpoints.

use std::{
    collections::{BTreeMap, HashSet},
    net::Ipv6Addr,
};

use fleet_rules::ids::{BackendName, RegionName, ServiceName};

use crate::{
    keys::Keys,
    model::{Backend, Endpoint, Scheme},
    read::At,
    routes::{self, is_host},
    slips,
};

/// The maximum number of endpoints of a backend. The number is limited because an agent keeps a
/// connection pool for each endpoint.
const MAX_ENDPOINTS: usize = 1000;

/// Parses a service's backends, and returns a map from each region to the backend's location in the
/// file and the parsed backend. An invalid backend keeps its entry, with the value `None`, so that
/// later checks still know that the service has a backend in that region. `role_port` is the
/// port of the service's role check.
pub(crate) fn read<'a>(
    at: &At<'a>,
    service: &ServiceName,
    role_port: Option<u16>,
) -> BTreeMap<RegionName, (At<'a>, Option<Backend>)> {
    let entries = at.fields().into_iter().flat_map(|fields| fields.named());
    let mut backends = BTreeMap::new();
    for (name, at) in entries {
        match RegionName::new(name) {
            Ok(region) => {
                let name = BackendName::of(service, &region);
                let backend = backend(&at, name, role_port);
                backends.insert(region, (at, backend));
            }
            Err(error) => at.error(error),
        }
    }
    slips::shared_endpoints(&backends);
    backends
}

fn backend(at: &At<'_>, name: BackendName, role_port: Option<u16>) -> Option<Backend> {
    let mut fields = at.fields()?;
    let mut backend = Backend {
        name,
        ..Backend::default()
    };
    Backend::keys(&mut backend, &mut Keys::Read(&mut fields), role_port);
    fields.finish();
    (!backend.endpoints.is_empty()).then_some(backend)
}

/// Parses a list of endpoints. One without a port gets `port`, or else that of its scheme.
pub(crate) fn list(at: &At<'_>, port: Option<u16>) -> Option<Vec<Endpoint>> {
    let items = at.items()?;
    if items.is_empty() || items.len() > MAX_ENDPOINTS {
        at.error(format_args!(
            "{} endpoints: use 1 to {MAX_ENDPOINTS}",
            items.len()
        ));
        return None;
    }
    let mut seen = HashSet::new();
    for item in &items {
        let Some(endpoint) = endpoint(item, port) else {
            continue;
        };
        if !seen.insert(endpoint.clone()) {
            item.error(format_args!("{endpoint} is in the list twice"));
        }
    }
    let mut list: Vec<_> = seen.into_iter().collect();
    list.sort_unstable();
    Some(list)
}

fn endpoint(at: &At<'_>, port: Option<u16>) -> Option<Endpoint> {
    let text = at.text()?;
    let Some((scheme, rest)) = text.split_once("://") else {
        return at.refuse("an endpoint", SHAPE);
    };
    let (scheme, default_port) = match scheme.to_ascii_lowercase().as_str() {
        "http" => (Scheme::Http, 80),
        "https" => (Scheme::Https, 443),
        _ => return at.refuse("an endpoint", SHAPE),
    };
    let authority = rest.strip_suffix('/').unwrap_or(rest).to_ascii_lowercase();
    if let Some((_, path)) = rest.trim_end_matches('/').split_once('/') {
        let shape = format_args!("use http://HOST:PORT, and set path: /{path} on the backend");
        return at.refuse("an endpoint", shape);
    }
    let Some((host, port)) = host_and_port(&authority, port.unwrap_or(default_port)) else {
        return at.refuse("an endpoint", SHAPE);
    };
    slips::port(at, scheme, port);
    Some(Endpoint { scheme, host, port })
}

const SHAPE: &str = "use http://HOST:PORT or https://HOST:PORT, for example http://10.0.0.10:8080";

fn host_and_port(authority: &str, default_port: u16) -> Option<(String, u16)> {
    let (host, port) = routes::host_and_port(authority)?;
    let port = port.unwrap_or(default_port);
    if !is_host(host) || port == 0 {
        return None;
    }
    let inside = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let host = match inside.and_then(|inside| inside.parse::<Ipv6Addr>().ok()) {
        Some(address) => address.to_string(),
        None => host.to_owned(),
    };
    Some((host, port))
}
