//! Tests the division of concurrency slots between two replicas and their agents, with shifting
//! demand and delayed messages.

use fleet_rules::{AgentId, PopId};
use rampmeter_api::store::UsageSnapshot;

use super::*;
use crate::state::sessions::{AgentIdentity, DeliveryStatus, Sessions};

const LIMIT: u32 = 6;

struct Agent {
    session: Arc<Session>,
    grant: v1::SlotGrant,
    in_flight: u32,
}

struct Replica {
    name: ReplicaId,
    slots: Slots,
    agents: Vec<Agent>,
    /// The snapshot that this replica last wrote. `others` holds the snapshots that it last read.
    snapshot: UsageSnapshot,
    others: Vec<(ReplicaId, UsageSnapshot)>,
}

fn replica(name: &str, count: usize) -> Replica {
    let all = Sessions::default();
    let agent = |n| {
        let who = AgentIdentity {
            agent: AgentId::new(&format!("{name}{n}")).unwrap(),
            instance: "1".to_owned(),
            pop: PopId::new("p").unwrap(),
            version: fleet_config::features::version_with_level("1"),
            address: String::new(),
        };
        Agent {
            session: all
                .join(who, DeliveryStatus::default(), Timestamp::default())
                .unwrap()
                .0,
            grant: v1::SlotGrant::default(),
            in_flight: 0,
        }
    };
    Replica {
        name: ReplicaId::new(name),
        slots: Slots::default(),
        agents: (0..count).map(agent).collect(),
        snapshot: UsageSnapshot::default(),
        others: Vec::new(),
    }
}

/// Runs one pass on a randomly chosen replica. Each of its agents then either reads its grant,
/// serves requests and reports, or is delayed.
fn step(
    pair: &mut [Replica; 2],
    step: u64,
    rng: &mut fastrand::Rng,
    wanted: impl Fn(usize, usize) -> u32,
) {
    let at = rng.usize(..2);
    let other = (pair[1 - at].name.clone(), pair[1 - at].snapshot.clone());
    let this = &mut pair[at];
    let sessions: Vec<_> = this.agents.iter().map(|a| a.session.clone()).collect();
    let round = Round {
        me: &this.name,
        sessions: &sessions,
        agents_known: 0,
        is_partitioned: false,
        now: Timestamp::from_millis(50 * step),
    };
    let limits = [(BackendName::parse("db/east").unwrap(), LIMIT)];
    this.snapshot.slots = this.slots.claim(&limits, &round, &this.others);
    this.others = vec![other];
    this.slots.grant(&round, Some(&this.others));
    for (n, agent) in this.agents.iter_mut().enumerate() {
        if rng.bool()
            && let Some(mut allowances) = agent.session.allowances.take()
        {
            agent.grant = allowances.slots.remove(0);
        }
        let staying = agent.in_flight.saturating_sub(rng.u32(..2));
        agent.in_flight = staying.max(wanted(at, n).min(agent.grant.slots));
        let report = v1::SlotsReport {
            backend: "db/east".to_owned(),
            sequence: agent.grant.sequence,
            wanted: wanted(at, n).max(agent.in_flight),
            in_flight: agent.in_flight,
            ..Default::default()
        };
        if rng.bool() {
            this.slots.record(&agent.session, &report);
        }
    }
    let in_flight = sum(pair.iter().flat_map(|r| &r.agents).map(|a| a.in_flight));
    assert!(in_flight <= LIMIT, "{in_flight} in flight at step {step}");
}

#[test]
fn the_limit_holds_and_all_slots_follow_the_demand() {
    for agents in [1, 2, 50] {
        let mut pair = [replica("a", agents), replica("b", agents)];
        let mut rng = fastrand::Rng::with_seed(8);
        for phase in 0..30 {
            let busy = (rng.usize(..2), rng.usize(..agents));
            for n in 0..100 {
                let wanted = |at, agent| if (at, agent) == busy { 20 } else { 0 };
                step(&mut pair, 100 * phase + n, &mut rng, wanted);
            }
            assert_eq!(
                pair[busy.0].agents[busy.1].in_flight, LIMIT,
                "{agents} agents, phase {phase}"
            );
        }
    }
}

#[test]
fn more_agents_than_slots_take_turns() {
    let mut pair = [replica("a", 5), replica("b", 5)];
    let mut rng = fastrand::Rng::with_seed(8);
    let mut served = [0; 10];
    for n in 0..3000 {
        step(&mut pair, n, &mut rng, |_, _| 3);
        for (served, agent) in served.iter_mut().zip(pair.iter().flat_map(|r| &r.agents)) {
            *served += agent.in_flight;
        }
    }
    assert!(
        served.iter().all(|slots| *slots > 900),
        "{served:?} of 1800 each"
    );
}

#[test]
fn a_replica_that_stops_keeps_only_the_slots_in_use() {
    let mut pair = [replica("a", 1), replica("b", 0)];
    let mut rng = fastrand::Rng::with_seed(8);
    for n in 0..100 {
        step(&mut pair, n, &mut rng, |_, _| 2);
    }
    assert_eq!(pair[0].snapshot.slots[0].claimed, LIMIT);
    pair[0].snapshot.slots = pair[0].slots.release();

    // The stopped replica's agent moves to the other replica, which reads the final snapshot.
    let others = [(pair[0].name.clone(), pair[0].snapshot.clone())];
    let mut next = replica("b", 1);
    let sessions = [next.agents[0].session.clone()];
    let round = Round {
        me: &next.name,
        sessions: &sessions,
        agents_known: 1,
        is_partitioned: false,
        now: Timestamp::from_millis(5000),
    };
    let limits = [(BackendName::parse("db/east").unwrap(), LIMIT)];
    next.slots.claim(&limits, &round, &others);
    next.slots.grant(&round, Some(&others));
    let granted = sessions[0].allowances.take().unwrap().slots.remove(0);
    assert_eq!(granted.slots, LIMIT - 2);
}
