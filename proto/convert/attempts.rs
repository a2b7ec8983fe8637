//! Converts the statistics by endpoint and route. Times travel as ages, because the clocks of two
//! hosts are never compared.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use fleet_rules::{
    FailureKind, Timestamp,
    endpoints::key_of,
    traffic::{End, FAULTS_PER_ROW, Fault, Method, Row, Subject, Tally},
};

use crate::v1::{self, AttemptFaultKind as Kind};

/// The largest count that is believed of one row. No agent makes more attempts between two reports,
/// and the sums over a fleet stay far from overflowing.
const MAX_COUNT: u32 = 100_000_000;

/// The largest mean latency that is believed, in microseconds.
const MAX_LATENCY_US: u64 = 3_600_000_000;

const KINDS: [(Kind, End); 8] = [
    (Kind::Connect, End::Failed(FailureKind::Connect)),
    (Kind::Timeout, End::Failed(FailureKind::Timeout)),
    (Kind::Reset, End::Failed(FailureKind::Reset)),
    (Kind::HttpStatus, End::Failed(FailureKind::Http5xx)),
    (Kind::GrpcStatus, End::Failed(FailureKind::Grpc)),
    (Kind::Refused, End::Refused),
    (Kind::Overdue, End::Overdue),
    (Kind::Slow, End::Served),
];

/// Builds the report of a backend's rows, or returns `None` if there are none.
pub fn report(
    backend: &str,
    rows: &[Row],
    urgent: bool,
    now: Timestamp,
) -> Option<v1::AttemptsReport> {
    (!rows.is_empty()).then(|| v1::AttemptsReport {
        backend: backend.to_owned(),
        rows: rows.iter().map(|row| to_row(row, now)).collect(),
        urgent,
        ..Default::default()
    })
}

/// Returns the hash that stands for a service in `baggage` and in `CallsRow`. It is never 0.
pub fn service_tag(service: &str) -> u32 {
    let hash = fleet_rules::shed::ShedKey::of(service.as_bytes()).bits();
    ((hash ^ (hash >> 32)) as u32).max(1)
}

/// Builds the report of a service's rows by route, or returns `None` if there are none.
pub fn report_of_service(
    service: &str,
    rows: &[Row],
    now: Timestamp,
) -> Option<v1::AttemptsReport> {
    let mut report = report("", rows, false, now)?;
    report.service = service.to_owned();
    Some(report)
}

fn to_row(row: &Row, now: Timestamp) -> v1::AttemptsRow {
    let (key, method) = match row.subject {
        Subject::Endpoint(_) if row.address.is_some() => (0, 0),
        Subject::Endpoint(key) => (key, 0),
        Subject::Route(key, method) => (key, method as u32 + 1),
    };
    let flat = |pairs: &[(u16, u32)]| {
        let pairs = pairs.iter().flat_map(|&(key, count)| [key.into(), count]);
        pairs.collect()
    };
    let fault = |fault: &Fault| {
        let (kind, _) = KINDS.iter().find(|(_, end)| *end == fault.end)?;
        Some(v1::AttemptFault {
            kind: (*kind).into(),
            age_ms: millis(fault.at, now),
            lasted_ms: millis(fault.began, fault.at),
            client: fault.client,
            url: fault.url,
        })
    };
    let tally = row.summary.tally;
    v1::AttemptsRow {
        address: row.address.map(to_address).unwrap_or_default(),
        key,
        method,
        age_ms: millis(row.last, now),
        covers_ms: millis(row.first, row.last),
        served_before_ms: row.last_served.map(|served| millis(served, row.last)),
        served: tally.served,
        latency_us: tally.latency_us,
        statuses: flat(row.summary.statuses()),
        latencies: flat(row.summary.latencies()),
        client_errors: tally.client_errors,
        failed: tally.failed,
        refused: tally.refused,
        abandoned: tally.abandoned,
        faults: row.faults.iter().filter_map(fault).collect(),
        overdue: tally.overdue,
        slow: tally.slow,
        late: tally.late,
        served_to: row
            .served_to
            .map_or(Vec::new(), |(client, url)| vec![client, url]),
    }
}

/// Reads a row that arrived at `now` from the agent whose name has the hash `agent`. Implausible
/// values are capped. Returns `None` if the row's subject cannot be read.
pub fn from_row(wire: &v1::AttemptsRow, agent: u64, now: Timestamp) -> Option<Row> {
    let (subject, address) = match wire.method.checked_sub(1) {
        Some(method) => {
            let method = Method::ALL.get(method as usize)?;
            (Subject::Route(wire.key, *method), None)
        }
        None if wire.address.is_empty() => (Subject::Endpoint(wire.key), None),
        None => {
            let address = from_address(&wire.address)?;
            (Subject::Endpoint(key_of(address).bits()), Some(address))
        }
    };
    let last = before(now, wire.age_ms);
    let mut row = Row::new(subject, last);
    row.address = address;
    row.first = before(last, wire.covers_ms);
    row.last_served = wire.served_before_ms.map(|ms| before(last, ms));
    row.served_to = wire
        .served_to
        .first_chunk()
        .map(|&[client, url]| (client, url));
    let [served, failed, refused] = [wire.served, wire.failed, wire.refused].map(capped);
    row.summary.tally = Tally {
        served,
        client_errors: capped(wire.client_errors),
        failed,
        refused,
        abandoned: capped(wire.abandoned),
        overdue: capped(wire.overdue),
        slow: wire.slow.min(served),
        late: wire.late.min(failed + refused),
        latency_us: wire.latency_us.min(u64::from(served) * MAX_LATENCY_US),
    };
    pairs(&wire.statuses).for_each(|(status, count)| row.summary.add_status(status, count));
    pairs(&wire.latencies).for_each(|(bucket, count)| row.summary.add_latency(bucket, count));
    let faults = wire.faults.iter().filter_map(|fault| {
        let (_, end) = KINDS.iter().find(|(kind, _)| *kind == fault.kind())?;
        let at = before(now, fault.age_ms);
        Some(Fault {
            at,
            began: before(at, fault.lasted_ms),
            end: *end,
            agent,
            client: fault.client,
            url: fault.url,
        })
    });
    let counted = row.summary.tally.faults() as usize;
    row.faults.extend(faults.take(counted.min(FAULTS_PER_ROW)));
    Some(row)
}

fn capped(count: u32) -> u32 {
    count.min(MAX_COUNT)
}

fn pairs(flat: &[u32]) -> impl Iterator<Item = (u16, u32)> {
    let (pairs, _) = flat.as_chunks();
    pairs
        .iter()
        .filter_map(|&[key, count]| Some((key.try_into().ok()?, capped(count))))
}

fn millis(from: Timestamp, to: Timestamp) -> u32 {
    to.since(from).as_millis().try_into().unwrap_or(u32::MAX)
}

fn before(time: Timestamp, millis: u32) -> Timestamp {
    time - Duration::from_millis(millis.into())
}

fn to_address(address: SocketAddr) -> Vec<u8> {
    let port = address.port().to_be_bytes();
    match address.ip() {
        IpAddr::V4(ip) => [&ip.octets()[..], &port].concat(),
        IpAddr::V6(ip) => [&ip.octets()[..], &port].concat(),
    }
}

fn from_address(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = bytes.split_last_chunk()?;
    let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
    let ip = v4.or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from));
    Some(SocketAddr::new(ip.ok()?, u16::from_be_bytes(*port)))
}

#[cfg(test)]
mod tests {
    use fleet_rules::traffic::Attempt;

    use super::*;

    const NOW: Timestamp = Timestamp::from_millis(1_000_000);

    #[test]
    fn a_row_survives_the_wire() {
        let addresses = ["10.0.0.1:80", "[2001:db8::1]:8080"].map(|text| text.parse().unwrap());
        let by_address = addresses.map(|at| (Subject::Endpoint(key_of(at).bits()), Some(at)));
        let by_key = [Subject::Endpoint(7), Subject::Route(7, Method::Other)];
        for (subject, address) in by_address.into_iter().chain(by_key.map(|key| (key, None))) {
            let mut row = Row::new(subject, before(NOW, 900));
            row.address = address;
            let ends = KINDS.map(|(_, end)| end).into_iter();
            for (nth, end) in (0..).zip(ends.chain([End::Served, End::ClientError])) {
                let attempt = Attempt {
                    endpoint: 7,
                    route: 7,
                    method: Method::Other,
                    status: 200 + nth as u16,
                    end,
                    began: before(NOW, 950 - nth),
                    at: before(NOW, 900 - nth),
                    latency: Some(Duration::from_millis(50)),
                    slow: nth < 8,
                    was_overdue: false,
                    url: 3,
                    client: 4,
                };
                row.add(&attempt, 1);
            }
            assert_eq!(from_row(&to_row(&row, NOW), 0, NOW), Some(row));
        }
    }

    #[test]
    fn implausible_rows_are_capped_or_dropped() {
        let mut wire = v1::AttemptsRow {
            served: u32::MAX,
            late: 5,
            covers_ms: u32::MAX,
            statuses: (0..100_001).collect(),
            latencies: (0..100_001).collect(),
            faults: vec![v1::AttemptFault::default(); 100],
            ..Default::default()
        };
        let row = from_row(&wire, 1, NOW).unwrap();
        assert_eq!((row.summary.tally.served, row.faults.len()), (MAX_COUNT, 0));
        assert!(row.summary.statuses().len() < 32 && row.summary.latencies().len() <= 128);
        wire.address = vec![1; 7];
        assert_eq!(from_row(&wire, 1, NOW), None);
        wire.method = 9;
        assert_eq!(from_row(&wire, 1, NOW), None);
    }
}
