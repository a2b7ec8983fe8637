//! Encodes and decodes one replica's counts of the requests that its agents reroute or reject
//! outside the failover plan.

use fleet_rules::{BackendName, PopId};
use prost::Message;
use rampmeter_api::{store as stored, v1::DiversionReason};

use super::{Decoded, parse};
use crate::store::DiversionView;

pub(in crate::store) fn encode_diversions(views: &[DiversionView]) -> Vec<u8> {
    let mut all = stored::DiversionsRegister::default();
    for view in views {
        let one = stored::DiversionRegister {
            backend: view.backend.to_string(),
            reason: view.reason.into(),
            pop: view.pop.to_string(),
            agents: view.agents,
            moved_milli: view.moved_milli,
            refused_milli: view.refused_milli,
        };
        all.diversions.push(one);
    }
    all.encode_to_vec()
}

pub(in crate::store) fn decode_diversions(bytes: &[u8]) -> Decoded<Vec<DiversionView>> {
    let view = |one: stored::DiversionRegister| {
        Ok(DiversionView {
            backend: BackendName::parse(&one.backend)?,
            // Read a reason that only a later software version knows as `Unspecified` instead of
            // failing, so that the other entries can still be read.
            reason: DiversionReason::try_from(one.reason).unwrap_or_default(),
            pop: PopId::new(&one.pop)?,
            agents: one.agents,
            moved_milli: one.moved_milli,
            refused_milli: one.refused_milli,
        })
    };
    let all: stored::DiversionsRegister = parse("diversions", bytes)?;
    all.diversions.into_iter().map(view).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_diversion_for_a_later_versions_reason_is_read() {
        let later = stored::DiversionRegister {
            backend: "pay/east".into(),
            reason: 99,
            pop: "fra1".into(),
            ..Default::default()
        };
        let mut all = stored::DiversionsRegister::default();
        all.diversions.push(later);
        let views = decode_diversions(&all.encode_to_vec()).unwrap();
        assert_eq!(views[0].reason, DiversionReason::Unspecified);
    }
}
