//! Identifies a certificate's holder (an agent, a control plane replica or a person) by a URI:
//! `spiffe://FLEET/pop/fra1/agent/edge-1`, `spiffe://FLEET/control-plane/cp-a` or
//! `spiffe://FLEET/role/operator/ana`.
//!
//! The URI's host is the trust domain, which an external CA may choose freely.

use std::fmt;

use fleet_rules::{AgentId, PopId, ids::NameError};

/// The trust domain in the URIs of certificates that Rampmeter issues.
const FLEET: &str = "rampmeter";

/// The maximum length of a replica's or person's name.
const MAX_NAME: usize = 100;

/// The holder of a certificate or a token.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Holder {
    /// An agent. It belongs to the point of presence (POP) named in the token with which it joined
    /// the fleet.
    Agent {
        /// The point of presence (POP) that the agent belongs to.
        pop: PopId,
        /// The agent's ID.
        agent: AgentId,
    },
    /// A replica of the control plane.
    Replica(String),
    /// A person or a script.
    Person {
        /// The role, which determines what the person may do.
        role: Role,
        /// The person's name, which the event log shows for the person's actions.
        name: String,
    },
}

/// A role, which determines what a person may do. Each role includes the permissions of the roles
/// listed before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Role {
    /// May read the fleet's state.
    Viewer,
    /// May do everything a viewer may, and also manage overrides, drains, drills and failover
    /// plans.
    Operator,
    /// May do everything an operator may, and also change the configuration, manage tokens, and
    /// control which agents join the fleet.
    Admin,
}

/// Why a URI does not identify a valid holder.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HolderError {
    /// The URI does not have the form used for an agent, a replica or a person.
    #[error(
        "{0:?} names neither an agent (/pop/POP/agent/ID), a control plane \
         (/control-plane/NAME) nor a person (/role/ROLE/NAME)"
    )]
    Unknown(String),
    /// The POP or agent name in the URI is invalid.
    #[error(transparent)]
    Name(#[from] NameError),
}

impl Role {
    /// All roles, from least to most privileged.
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    /// Returns the role's name.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    /// Parses a role's name.
    pub fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.as_str() == name)
    }
}

/// Returns the trust domain of a certificate's URI.
pub(crate) fn domain_of(uri: &str) -> &str {
    let rest = uri.strip_prefix("spiffe://").unwrap_or_default();
    rest.split('/').next().unwrap_or_default()
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

impl Holder {
    /// Returns a human-readable description, such as `agent edge-1 at POP fra1`.
    pub fn in_words(&self) -> String {
        match self {
            Self::Agent { pop, agent } => format!("agent {agent} at POP {pop}"),
            Self::Replica(name) => format!("control plane {name}"),
            Self::Person { role, name } => format!("{role} {name}"),
        }
    }

    /// Returns the URI that identifies this holder in a certificate.
    pub fn uri(&self) -> String {
        format!("spiffe://{FLEET}{self}")
    }

    /// Parses a certificate's URI.
    ///
    /// # Errors
    /// Fails if the URI does not identify an agent, a replica or a person.
    pub fn from_uri(uri: &str) -> Result<Self, HolderError> {
        let rest = uri.strip_prefix("spiffe://");
        let path = rest.and_then(|rest| rest.find('/').map(|at| &rest[at..]));
        path.unwrap_or(uri).parse()
    }
}

/// Formats the holder as the path of its URI.
impl fmt::Display for Holder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Agent { pop, agent } => write!(f, "/pop/{pop}/agent/{agent}"),
            Self::Replica(name) => write!(f, "/control-plane/{name}"),
            Self::Person { role, name } => write!(f, "/role/{role}/{name}"),
        }
    }
}

impl std::str::FromStr for Holder {
    type Err = HolderError;

    fn from_str(path: &str) -> Result<Self, HolderError> {
        let parts: Vec<_> = path.split('/').collect();
        let unknown = || HolderError::Unknown(path.chars().take(2 * MAX_NAME).collect());
        let fits = |name: &str| {
            let clean = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
            !name.is_empty() && name.len() <= MAX_NAME && name.chars().all(clean)
        };
        match parts[..] {
            ["", "pop", pop, "agent", agent] => Ok(Self::Agent {
                pop: PopId::new(pop)?,
                agent: AgentId::new(agent)?,
            }),
            ["", "control-plane", name] if fits(name) => Ok(Self::Replica(name.to_owned())),
            ["", "role", role, name] if fits(name) => Ok(Self::Person {
                role: Role::parse(role).ok_or_else(unknown)?,
                name: name.to_owned(),
            }),
            _ => Err(unknown()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_uri_names_an_agent_a_replica_or_a_person() {
        let agent = Holder::Agent {
            pop: PopId::new("fra1").expect("a name"),
            agent: AgentId::new("edge-1").expect("a name"),
        };
        let person = Holder::Person {
            role: Role::Operator,
            name: "ana@example.com".to_owned(),
        };
        for (holder, uri) in [
            (agent, "spiffe://rampmeter/pop/fra1/agent/edge-1"),
            (
                Holder::Replica("cp-a".to_owned()),
                "spiffe://rampmeter/control-plane/cp-a",
            ),
            (person, "spiffe://rampmeter/role/operator/ana@example.com"),
        ] {
            assert_eq!(holder.uri(), uri);
            assert_eq!(Holder::from_uri(uri), Ok(holder.clone()));
            let elsewhere = uri.replace("rampmeter", "prod.example.com");
            assert_eq!(Holder::from_uri(&elsewhere), Ok(holder));
        }
    }

    #[test]
    fn other_uris_name_nobody() {
        for uri in [
            "",
            "spiffe://rampmeter",
            "spiffe://rampmeter/",
            "spiffe://rampmeter/pop/fra1/agent/",
            "spiffe://rampmeter/pop/fra1/agent/a/b",
            "spiffe://rampmeter/role/root/ana",
            "spiffe://rampmeter/role/admin/a b",
            "spiffe://rampmeter/ns/default/sa/web",
        ] {
            assert!(Holder::from_uri(uri).is_err(), "{uri}");
        }
    }
}
