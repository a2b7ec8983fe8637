use crate::{
    Timestamp,
    rollout::{AgentReport, Evidence, ResponseClass, ResponseTracker, StageEvaluator, Totals},
};

/// The requests that group 0 sends to one agent in each second: first the served ones, then those
/// that get 403. Nine other groups are always served two requests each.
type Rates = [u64; 2];

fn report(has_file: bool, before: Rates, during: Rates) -> AgentReport {
    let (mut tracker, mut totals) = (ResponseTracker::default(), Totals::default());
    for second in 0..90 {
        if second == 60 {
            tracker.begin_stage();
        }
        let own = if second < 60 { before } else { during };
        for (group, [served, denied]) in [own].into_iter().chain([[2, 0]; 9]).enumerate() {
            totals.started += served + denied;
            totals.answers[ResponseClass::Served as usize] += served;
            totals.answers[ResponseClass::ClientError as usize] += denied;
            totals.clients[group].started += served + denied;
            totals.clients[group].served_well += served;
            totals.clients[group].client_errors += denied;
        }
        tracker.observe(&totals, second >= 60, Timestamp::from_millis(1000 * second));
    }
    AgentReport {
        has_file,
        services: vec![("pay".to_owned(), tracker.windows())],
        ..AgentReport::default()
    }
}

fn evidence_of(reports: &[AgentReport]) -> Evidence {
    let mut evidence = Evidence::default();
    evidence.update(reports.iter());
    evidence
}

fn verdict(evidence: &Evidence) -> Option<String> {
    let mut evaluator = StageEvaluator::default();
    evaluator.verdict(evidence, Timestamp::from_millis(0));
    evaluator.verdict(evidence, Timestamp::from_millis(1500))
}

#[test]
fn locking_out_an_established_client_is_a_regression_whatever_its_size() {
    // In the last case, the client shares its group with another one.
    for (before, staged) in [([72, 0], [0, 72]), ([1, 0], [0, 1]), ([6, 0], [2, 4])] {
        let reports = [report(true, before, staged), report(false, before, before)];
        assert!(verdict(&evidence_of(&reports)).is_some(), "{before:?}");
    }
}

#[test]
fn a_small_client_is_protected_without_a_control_group_unless_its_rejection_is_confirmed() {
    let mut evidence = evidence_of(&[report(true, [1, 0], [0, 1])]);
    let why = verdict(&evidence).unwrap();
    assert!(why.contains("client of pay is locked out"), "{why}");
    let service = evidence.services.get_mut("pay").unwrap();
    service.criteria.allows_lock_out = true;
    assert_eq!(verdict(&evidence), None);
}

#[test]
fn a_client_that_is_new_or_fails_with_the_old_file_causes_no_rollback() {
    for (case, before, staged, others, is_unexplained) in [
        ("new", [0, 0], [0, 70], [0, 0], true),
        (
            "new, in a group that is served",
            [2, 0],
            [2, 70],
            [2, 0],
            true,
        ),
        ("already failing", [20, 20], [0, 70], [20, 20], false),
        ("failing everywhere", [40, 0], [0, 40], [0, 40], false),
    ] {
        let evidence = evidence_of(&[report(true, before, staged), report(false, before, others)]);
        assert_eq!(verdict(&evidence), None, "{case}");
        let clients = evidence.services["pay"].clients;
        assert_eq!(clients.has_unexplained_failures(), is_unexplained, "{case}");
    }
}
