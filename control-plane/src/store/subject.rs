//! Abstracts over the two things that the store keeps records of: backends and services. The two
//! differ only in the types of their records, so each store implementation is
//! written once for any [`Subject`].

use std::fmt;

use fleet_rules::{
    BackendName, Steering, Version,
    ids::{NameError, ServiceName},
};
use rampmeter_api::store as stored;

use super::{
    Record,
    codec::{self, Unreadable},
};

/// The subject of a record, an event or a change notification.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum About {
    /// The fleet as a whole, which has events and no record.
    Fleet,
    /// One backend, whose record holds the state of its breaker.
    Backend(BackendName),
    /// One service, whose record holds its failover state.
    Service(ServiceName),
}

impl About {
    /// Returns the subject's name, which is empty for the fleet. Names cannot collide, because a
    /// backend's name contains a slash and a service's does not.
    pub fn as_str(&self) -> &str {
        match self {
            Self::Fleet => "",
            Self::Backend(name) => name.as_str(),
            Self::Service(name) => name.as_str(),
        }
    }

    /// Parses a name produced by [`About::as_str`].
    pub fn parse(name: &str) -> Result<Self, NameError> {
        Ok(match name {
            "" => Self::Fleet,
            _ if name.contains('/') => Self::Backend(BackendName::parse(name)?),
            _ => Self::Service(ServiceName::new(name)?),
        })
    }
}

impl fmt::Display for About {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

impl From<BackendName> for About {
    fn from(name: BackendName) -> Self {
        Self::Backend(name)
    }
}

impl From<ServiceName> for About {
    fn from(name: ServiceName) -> Self {
        Self::Service(name)
    }
}

/// The name of a backend or service. Under each name, the store keeps one record that all replicas
/// share.
pub(super) trait Subject: Clone + Ord + Into<About> + Send {
    /// The type of the record that all replicas share through the store.
    type Record: Clone + PartialEq + Send;

    fn version(record: &Self::Record) -> Version;
    fn set_version(record: &mut Self::Record, version: Version);

    /// Encodes a record without its version, which the store keeps separately.
    fn encode(record: &Self::Record) -> Vec<u8>;
    fn decode(bytes: &[u8], version: Version) -> Result<Self::Record, Unreadable>;
    /// Returns the raw bytes of those fields in an encoded record that only a later version of
    /// Rampmeter understands.
    fn unknown_fields(bytes: &[u8]) -> Vec<u8>;
}

impl Subject for BackendName {
    type Record = Record;

    fn version(record: &Record) -> Version {
        record.breaker.version
    }

    fn set_version(record: &mut Record, version: Version) {
        record.breaker.version = version;
    }

    fn encode(record: &Record) -> Vec<u8> {
        codec::encode_record(record)
    }

    fn decode(bytes: &[u8], version: Version) -> Result<Record, Unreadable> {
        codec::decode_record(bytes, version)
    }

    fn unknown_fields(bytes: &[u8]) -> Vec<u8> {
        codec::unknown_fields::<stored::BackendRecord>(bytes)
    }
}

impl Subject for ServiceName {
    type Record = Steering;

    fn version(record: &Steering) -> Version {
        record.version
    }

    fn set_version(record: &mut Steering, version: Version) {
        record.version = version;
    }

    fn encode(record: &Steering) -> Vec<u8> {
        codec::encode_steering(record)
    }

    fn decode(bytes: &[u8], version: Version) -> Result<Steering, Unreadable> {
        codec::decode_steering(bytes, version)
    }

    fn unknown_fields(bytes: &[u8]) -> Vec<u8> {
        codec::unknown_fields::<stored::ServiceRecord>(bytes)
    }
}
