//! Derives an Envoy's agent name and POP from its `node` message and its token or certificate.

use std::sync::Arc;

use bytes::Bytes;
use fleet_config::Kind;
use fleet_rules::{AgentId, PopId, shed::ShedKey};
use identity::Holder;
use prost::Message as _;
use rampmeter_api::envoy::Node;
use tonic::Status;

use super::Caller;
use crate::{
    agent_streams::{
        StreamContext,
        adapters::{Adapters, Message, proxy::Proxy},
    },
    auth::Known,
    grpc_errors,
    state::{config::ActiveConfig, sessions::AgentIdentity},
};

/// The maximum number of characters that are read from a node ID.
const ID_LIMIT: usize = 256;

/// The maximum length of an agent name, and the length to which an Envoy's node ID is truncated to
/// leave room for a hash suffix in that name.
const MAX_NAME_CHARS: usize = 63;
const MAX_CHARS_BEFORE_HASH: usize = 54;

pub(super) fn decode(adapters: &Adapters, bytes: Bytes) -> Result<Node, Status> {
    let mut node = Node::decode(bytes).map_err(|error| {
        adapters.count(Kind::Envoy, Message::Malformed);
        grpc_errors::invalid("node", error.to_string())
    })?;
    node.id = node.id.chars().take(ID_LIMIT).collect();
    Ok(node)
}

/// Registers an Envoy as an agent, normally named after its node ID. If that name is already in
/// use, a hash is appended, because many fleets give all their Envoys the same node ID or an empty
/// one.
pub(super) fn join(
    ctx: &Arc<StreamContext>,
    fleet: &ActiveConfig,
    node: &Node,
    caller: &Caller,
) -> Result<Proxy, Status> {
    let pop = pop(fleet, node, caller)
        .inspect_err(|_| ctx.adapters.count(Kind::Envoy, Message::Forbidden))?;
    let instance = caller
        .connection()
        .map_or_else(|| node.id.clone(), |at| at.to_string());
    let names = match &caller.known {
        Some(Known {
            holder: Holder::Agent { agent, .. },
            token: None,
            ..
        }) => vec![agent.clone()],
        _ => Vec::from_iter(
            [None, Some(instance.as_str())]
                .into_iter()
                .filter_map(|twin| name(&node.id, twin)),
        ),
    };
    let version = node
        .user_agent_build_version
        .as_ref()
        .and_then(|build| build.version.as_ref());
    let version = version.map(|v| format!("{}.{}.{}", v.major_number, v.minor_number, v.patch));
    let ip = caller.peer.as_ref().and_then(|peer| peer.ip());
    let join = |agent: AgentId| {
        let who = AgentIdentity {
            agent,
            instance: instance.clone(),
            pop: pop.clone(),
            version: Kind::Envoy.version(version.as_deref().unwrap_or_default()),
            address: ip.map(|ip| ip.to_string()).unwrap_or_default(),
        };
        Proxy::join(ctx, who, ip).ok()
    };
    names.into_iter().find_map(join).ok_or_else(|| {
        Status::already_exists("another connected agent already has this Envoy's name")
    })
}

/// Returns a copy of the Envoy's credential with the Envoy's agent name as its holder, so that
/// revoking that name disconnects the Envoy.
pub(super) fn proof(caller: &Caller, who: &AgentIdentity) -> Option<Known> {
    let holder = Holder::Agent {
        pop: who.pop.clone(),
        agent: who.agent.clone(),
    };
    Some(Known {
        holder,
        ..caller.known.clone()?
    })
}

/// Converts an Envoy's node ID to a valid agent name. To distinguish Envoys with the same ID, pass
/// a string that is unique to this Envoy as `twin`. A hash that includes `twin` is then appended to
/// the name.
fn name(id: &str, twin: Option<&str>) -> Option<AgentId> {
    let allowed = |c: char| {
        if c.is_ascii_alphanumeric() || "._-".contains(c) {
            c
        } else {
            '-'
        }
    };
    let mut name: String = if id.is_empty() { "envoy" } else { id }
        .chars()
        .map(allowed)
        .collect();
    if twin.is_some() || name.len() > MAX_NAME_CHARS {
        let hash = ShedKey::of([id, twin.unwrap_or_default()].concat().as_bytes()).bits();
        name.truncate(MAX_CHARS_BEFORE_HASH);
        name.push_str(&format!("-{:08x}", hash as u32));
    }
    AgentId::new(&name).ok()
}

/// Determines an Envoy's POP, using the first of these that applies:
///
/// 1. The POP in its token or certificate.
/// 2. The fleet's only POP, if there is just one.
/// 3. The node's region, zone or cluster, whichever is the first to match a POP name.
fn pop(fleet: &ActiveConfig, node: &Node, caller: &Caller) -> Result<PopId, Status> {
    let locality = node.locality.clone().unwrap_or_default();
    let pops = &fleet.file.pops;
    let named = match caller.known.as_ref().map(|known| &known.holder) {
        Some(Holder::Agent { pop, .. }) => vec![pop.as_str()],
        _ if pops.len() == 1 => pops.keys().map(PopId::as_str).collect(),
        _ => vec![locality.region.as_str(), &locality.zone, &node.cluster],
    };
    let found = named.iter().find_map(|name| pops.get_key_value(*name));
    found.map(|(pop, _)| pop.clone()).ok_or_else(|| {
        let given: String = named[0].chars().take(MAX_NAME_CHARS).collect();
        let known = grpc_errors::few(&given, pops.keys().map(PopId::as_str));
        grpc_errors::invalid(
            "node.locality.region",
            format!("{given:?} is not a POP in the configuration; the POPs are {known}"),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_id_becomes_a_name_of_its_own() {
        let name = |id: &str, twin| name(id, twin).unwrap().to_string();
        assert_eq!(name("edge-7.fra1", None), "edge-7.fra1");
        assert_eq!(name("", None), "envoy");
        assert_eq!(
            name("sidecar~10.0.0.1~pod ü", None),
            "sidecar-10.0.0.1-pod--"
        );
        assert_ne!(
            name("envoy", Some("10.0.0.1:1")),
            name("envoy", Some("10.0.0.2:1"))
        );
        let long = "x".repeat(100);
        assert_ne!(
            name(&format!("{long}1"), None),
            name(&format!("{long}2"), None)
        );
    }
}
