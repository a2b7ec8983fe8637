use std::sync::Arc;

use fleet_config::model::Fleet;
use fleet_rules::traffic::Method;

use super::*;
use crate::store::ConfigRecord;

const NOW: Timestamp = Timestamp::from_millis(1_000_000);

fn fleet() -> ActiveConfig {
    let yaml = "pops: {fra: {region_order: [east]}}
services: {pay: {routes: [{path_prefix: /}], backends: {east: {endpoints: ['http://10.0.0.1']}}}}";
    let file = Fleet::parse_lenient(yaml, "test").expect("a good file");
    ActiveConfig::of(ConfigRecord::default(), Arc::new(file))
}

/// Reports one failure for each of `subjects`, given as (key, method).
fn report(to: &FleetTraffic, backend: &str, (agent, pop): (&str, &str), subjects: &[(u64, u32)]) {
    let mut fault = v1::AttemptFault::default();
    fault.set_kind(v1::AttemptFaultKind::Reset);
    let mut report = v1::AttemptsReport {
        backend: backend.to_owned(),
        urgent: true,
        ..Default::default()
    };
    for subject in subjects {
        let mut row = v1::AttemptsRow::default();
        (row.key, row.method) = *subject;
        row.failed = 1;
        row.faults.push(fault);
        report.rows.push(row);
    }
    let agent = AgentId::new(agent).expect("a name");
    let pop = PopId::new(pop).expect("a name");
    to.record(&fleet(), (&agent, &pop), vec![report], NOW);
}

#[test]
fn all_replicas_count_each_failure_once_and_know_who_saw_it() {
    let replicas = [(); 2].map(|()| FleetTraffic::default());
    let exchange = || {
        for (from, to) in [(0, 1), (1, 0)] {
            let reports = replicas[from].take_unforwarded(true, NOW).reports;
            replicas[to].learn(&fleet(), &reports, NOW);
        }
    };
    exchange();
    report(&replicas[0], "pay/east", ("a", "fra"), &[(7, 0)]);
    report(&replicas[1], "pay/east", ("b", "fra"), &[(7, 0)]);
    report(&replicas[1], "pay/east", ("c", "ams"), &[(7, 0)]);
    (0..3).for_each(|_| exchange());
    let name = BackendName::parse("pay/east").unwrap();
    for replica in &replicas {
        assert_eq!(replica.take_changed(), BTreeSet::from([name.clone()]));
        let table = replica.read(&name, Table::clone).unwrap();
        let entry = table.get(Subject::Endpoint(7)).unwrap();
        let faults = entry.pops().flat_map(|(_, record)| record.faults());
        let agents = BTreeSet::from_iter(faults.map(|fault| fault.agent));
        assert_eq!(entry.since(NOW).failed, 3);
        assert_eq!((entry.pops().count(), agents.len()), (2, 3));
    }
}

#[test]
fn only_backends_and_routes_of_the_fleet_file_are_kept() {
    let traffic = FleetTraffic::default();
    let route = *fleet().route_keys.iter().next().unwrap();
    report(&traffic, "made/up", ("a", "fra"), &[(route, 1)]);
    report(&traffic, "pay/east", ("a", "fra"), &[(route, 1), (5, 1)]);
    let state = traffic.state.lock();
    let routes = state.services.values().flat_map(Table::routes);
    let routes = Vec::from_iter(routes.map(|(route, _)| route));
    assert_eq!(routes, [(route, Method::Get)]);
}
