//! Encodes and decodes one replica's record of how much its agents use of the limits that the whole
//! fleet shares, such as quotas and concurrency limits.

use prost::Message;
use rampmeter_api::store::UsageSnapshot;

use super::{Decoded, finite, parse};

pub(in crate::store) fn encode_usage(snapshot: &UsageSnapshot) -> Vec<u8> {
    snapshot.encode_to_vec()
}

pub(in crate::store) fn decode_usage(bytes: &[u8]) -> Decoded<UsageSnapshot> {
    let snapshot: UsageSnapshot = parse("usage", bytes)?;
    let quotas = snapshot.quotas.iter().flat_map(|q| [q.wanted, q.admitted]);
    let loads = snapshot.loads.iter();
    let loads = loads.flat_map(|l| [l.load, l.answers_rps, l.limit_rps.unwrap_or_default()]);
    let callers = snapshot.callers.iter().flat_map(|origin| {
        let callers = origin.callers.iter().map(|caller| caller.requests);
        callers.chain(origin.requests.iter().copied())
    });
    for figure in quotas.chain(loads).chain(callers) {
        finite("a usage value", figure)?;
    }
    Ok(snapshot)
}
