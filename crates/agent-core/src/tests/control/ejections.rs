//! Tests the ejections that an agent decides by itself, and those that it gets from the control plane.

use fleet_rules::{endpoints::ejection::EjectionReason, traffic::Method};
use rampmeter_api::convert::duration;

use super::*;
use crate::{addresses::Addresses, clock};

const FOUR: &str =
    "'http://10.0.0.1:80', 'http://10.0.0.2:80', 'http://10.0.0.3:80', 'http://10.0.0.4:80'";

fn four_endpoints() -> String {
    fleet("").replace("'http://127.0.0.1:1'", FOUR)
}

fn ejected(addresses: &Addresses, now: Instant) -> Vec<usize> {
    let targets = addresses.targets();
    Vec::from_iter((0..targets.len()).filter(|at| addresses.is_ejected(&targets[*at], now)))
}

/// Builds the control plane's entry for the endpoint with the index `at`.
fn entry(at: u8, trial: u64, returns_in: Option<Duration>) -> v1::EjectedEndpoint {
    v1::EjectedEndpoint {
        key: fleet_rules::endpoints::key_of(([10, 0, 0, at + 1], 80).into()).bits(),
        reason: EjectionReason::SlowerThanSiblings.as_str().to_owned(),
        trial,
        returns_in: returns_in.map(duration),
    }
}

fn tell(control: &mut Control, endpoints: Vec<v1::EjectedEndpoint>) {
    let backend = v1::BackendEjections {
        backend: BACKEND.to_owned(),
        endpoints,
    };
    let message = v1::Ejections {
        backends: vec![backend],
        valid_for: Some(duration(secs(30))),
        ..Default::default()
    };
    let now = control.clock.now();
    control.take_ejections(&message, now);
}

fn install(control: &mut Control) {
    let text = FleetText::read(1, four_endpoints());
    let now = control.clock.now();
    let installed = control.install_text(ConfigSource::ControlPlane, text, now);
    installed.expect("a good configuration");
}

#[tokio::test(start_paused = true)]
async fn an_agent_needs_as_few_errors_with_sixteen_cores_as_with_one() {
    let mut needed = Vec::new();
    for cores in [1, 16] {
        let mut control = Control::new(identity(), cores);
        install(&mut control);
        let gates = control.gates();
        let service = control.table.load().services["pay"].clone();
        let shared = control.backends[BACKEND].backend.shared.clone();
        let targets = shared.addresses.targets();
        let mut sent = 0;
        while ejected(&shared.addresses, clock::instant()).is_empty() && sent < 400 {
            let now = clock::instant();
            let info = RequestInfo::default();
            let permit = gates[sent / 3 % cores].admit_at(&service, &info, now, &|_| false);
            let mut permit = permit.expect("admitted");
            permit.sending(&targets[sent % 4], 0, Method::Get, now);
            let class = match sent % 4 {
                2 => OutcomeClass::Overload,
                _ => OutcomeClass::Success,
            };
            permit.finish(class, None);
            tokio::time::advance(millis(20)).await;
            let now = control.clock.now();
            control.turn(now);
            sent += 1;
        }
        assert_eq!(ejected(&shared.addresses, clock::instant()), [2]);
        needed.push(sent / 4);
    }
    assert!(needed[0] == needed[1] && needed[0] <= 8, "{needed:?}");
}

#[test]
fn the_fleet_s_ejections_apply_to_a_later_configuration_and_expire() {
    let mut control = Control::new(identity(), 1);
    tell(&mut control, vec![entry(1, 0, None)]);
    install(&mut control);
    let addresses = &control.backends[BACKEND].backend.shared.addresses;
    let now = clock::instant();
    assert_eq!(ejected(addresses, now), [1]);
    let reason = addresses.ejected_because(&addresses.targets()[1], now);
    assert_eq!(reason, Some(EjectionReason::SlowerThanSiblings));
    assert_eq!(ejected(addresses, now + secs(30)), [0; 0]);
}

#[test]
fn a_trial_is_one_request_however_often_it_is_announced() {
    let mut rig = Rig::of(four_endpoints());
    let shared = rig.backend_state().backend.shared.clone();
    let mut after = |id| {
        tell(&mut rig.control, vec![entry(0, id, None)]);
        shared.addresses.trial(&shared.addresses.targets()[0])
    };
    let before = clock::instant();
    let trial = after(7).expect("a trial");
    assert!(trial.is_open_to(true, before) && !trial.is_open_to(false, before));
    assert!(trial.is_open_to(false, clock::instant() + secs(1)));
    assert!(trial.take());
    assert!(!after(7).expect("the same trial").take());
    assert!(after(8).expect("the next trial").take());
    assert!(after(0).is_none());
}

#[test]
fn only_a_passed_trial_ends_the_agent_s_own_ejection() {
    for (next, stays) in [
        (vec![], vec![0]),
        (vec![entry(0, 0, Some(secs(10)))], vec![]),
    ] {
        let mut rig = Rig::of(four_endpoints());
        let shared = rig.backend_state().backend.shared.clone();
        let target = &shared.addresses.targets()[0];
        (0..5).for_each(|_| shared.count_failure(target));
        tell(&mut rig.control, vec![entry(0, 0, None)]);
        tell(&mut rig.control, next.clone());
        assert_eq!(ejected(&shared.addresses, clock::instant()), stays);
        // An agent that still cannot use the endpoint ejects it again, whatever the fleet repeats.
        (0..5).for_each(|_| shared.count_failure(target));
        tell(&mut rig.control, next);
        assert_eq!(ejected(&shared.addresses, clock::instant()), [0]);
    }
}

#[test]
fn the_fleet_s_ejections_count_towards_the_agent_s_limit() {
    let mut rig = Rig::of(four_endpoints());
    let shared = rig.backend_state().backend.shared.clone();
    tell(&mut rig.control, vec![entry(0, 0, None), entry(1, 0, None)]);
    (0..9).for_each(|_| shared.count_failure(&shared.addresses.targets()[2]));
    assert_eq!(ejected(&shared.addresses, clock::instant()), [0, 1]);
}

#[test]
fn the_answer_about_a_suspected_endpoint_does_not_delay_the_report_of_a_failure() {
    let mut rig = Rig::connected();
    let targets = rig.backend_state().backend.shared.addresses.targets();
    let send = |rig: &mut Rig, class| {
        let mut permit = rig.ask(true).expect("admitted");
        permit.sending(&targets[0], 0, Method::Get, permit.started);
        permit.finish(class, None);
        rig.pass(millis(2));
    };
    for _ in 0..5 {
        send(&mut rig, OutcomeClass::Success);
    }
    rig.sent();
    let bytes = rig.control.status.report_bytes;
    let question = v1::Ejections {
        valid_for: Some(duration(secs(30))),
        suspected: vec![BACKEND.to_owned()],
        ..Default::default()
    };
    let now = rig.now();
    rig.control.take_ejections(&question, now);
    rig.pass(millis(2));
    // The rig does not receive a message that has only rows.
    assert!(rig.control.status.report_bytes > bytes && rig.sent().is_empty());

    send(&mut rig, FAILED);
    let reports = rig.reports();
    let slots = reports.iter().flat_map(|report| &report.slots);
    assert_eq!(slots.map(|slot| slot.failures).sum::<u32>(), 1);
}
