//! Validated names for agents, POPs, services, regions and backends.
//!
//! A name has 1 to 63 characters from `[A-Za-z0-9._-]`, so that `service/region` splits
//! unambiguously and metric labels need no escaping.

use std::{fmt, sync::Arc};

/// The reason why a name is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum NameError {
    /// The name is empty or too long.
    #[error("{what} {name:?} must have 1 to 63 characters")]
    Length {
        /// The kind of name, such as "service" or "region".
        what: &'static str,
        /// The invalid name, truncated to 80 characters.
        name: String,
    },
    /// The name contains a character that is not allowed.
    #[error(
        "{what} {name:?} contains the invalid character {found:?}: use only letters, digits, \
         '.', '_' and '-'"
    )]
    Character {
        /// The kind of name, such as "service" or "region".
        what: &'static str,
        /// The invalid name.
        name: String,
        /// The first character that is not allowed.
        found: char,
    },
    /// The backend name does not have the form `SERVICE/REGION`.
    #[error("backend {name:?} must be SERVICE/REGION, for example \"payments/us-east\"")]
    Shape {
        /// The invalid name, truncated to 80 characters.
        name: String,
    },
}

fn check(what: &'static str, name: &str) -> Result<(), NameError> {
    if name.is_empty() || name.len() > 63 {
        let name = name.chars().take(80).collect();
        return Err(NameError::Length { what, name });
    }
    let allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '_' | '-');
    match name.chars().find(|c| !allowed(*c)) {
        None => Ok(()),
        Some(found) => Err(NameError::Character {
            what,
            name: name.to_owned(),
            found,
        }),
    }
}

macro_rules! name {
    ($(#[$doc:meta])* $type:ident, $what:literal) => {
        $(#[$doc])*
        #[derive(Clone, Eq, PartialOrd, Ord)]
        pub struct $type(Arc<str>);

        impl PartialEq for $type {
            /// Compares two names for equality. Pointers are compared first, so that clones match
            /// without reading the text, which is rarely in the CPU cache.
            #[inline]
            fn eq(&self, other: &Self) -> bool {
                Arc::ptr_eq(&self.0, &other.0) || self.0 == other.0
            }
        }

        impl std::hash::Hash for $type {
            fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
                self.0.hash(state);
            }
        }

        impl $type {
            /// Validates `name` and stores a copy of it.
            pub fn new(name: &str) -> Result<Self, NameError> {
                check($what, name)?;
                Ok(Self(name.into()))
            }

            /// Returns the name as a string slice.
            pub fn as_str(&self) -> &str {
                &self.0
            }
        }

        impl fmt::Debug for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Debug::fmt(&self.0, f)
            }
        }

        impl fmt::Display for $type {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str(&self.0)
            }
        }

        impl std::borrow::Borrow<str> for $type {
            fn borrow(&self) -> &str {
                &self.0
            }
        }
    };
}

name!(
    /// The name of one agent (a gateway instance).
    AgentId,
    "agent"
);
name!(
    /// The name of a POP (point of presence): an edge location whose agents vote together on a
    /// backend's health.
    PopId,
    "POP"
);
name!(
    /// The name of a service that clients call.
    ServiceName,
    "service"
);
name!(
    /// The name of a region in which a copy of a service runs.
    RegionName,
    "region"
);

/// The name of a backend: one service in one region, such as `payments/us-east`. Each backend has
/// its own breaker.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct BackendName {
    name: Arc<str>,
    /// Length of the service's name, which ends at the slash.
    slash: usize,
}

impl BackendName {
    /// Creates a backend name from a service and a region.
    pub fn of(service: &ServiceName, region: &RegionName) -> Self {
        Self {
            name: format!("{service}/{region}").into(),
            slash: service.as_str().len(),
        }
    }

    /// Parses a name of the form `service/region`.
    pub fn parse(name: &str) -> Result<Self, NameError> {
        let (service, region) = name.split_once('/').ok_or_else(|| NameError::Shape {
            name: name.chars().take(80).collect(),
        })?;
        check("service", service)?;
        check("region", region)?;
        Ok(Self {
            name: name.into(),
            slash: service.len(),
        })
    }

    /// Returns the full name, `service/region`.
    pub fn as_str(&self) -> &str {
        &self.name
    }

    /// Returns the service name, which is the part before the slash.
    pub fn service(&self) -> &str {
        &self.name[..self.slash]
    }

    /// Returns the region name, which is the part after the slash.
    pub fn region(&self) -> &str {
        &self.name[self.slash + 1..]
    }
}

impl fmt::Debug for BackendName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&self.name, f)
    }
}

impl fmt::Display for BackendName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name)
    }
}

/// Hashes only the text of the backend name, so that a hash map keyed by backend name can be
/// queried with a `str`.
impl std::hash::Hash for BackendName {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

impl std::borrow::Borrow<str> for BackendName {
    fn borrow(&self) -> &str {
        &self.name
    }
}

#[cfg(test)]
#[allow(clippy::disallowed_types, reason = "nothing iterates")]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn a_hash_map_finds_a_name_by_its_text() {
        let backends = HashSet::from([BackendName::parse("pay/us-east").unwrap()]);
        assert!(backends.contains("pay/us-east"));
        assert!(HashSet::from([ServiceName::new("pay").unwrap()]).contains("pay"));
    }
}
