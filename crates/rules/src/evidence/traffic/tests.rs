use super::*;
use crate::{PopId, reporting::HOT};

const FAILED: End = End::Failed(FailureKind::Http5xx);

fn at(millis: u64) -> Timestamp {
    Timestamp::from_millis(1_000_000 + millis)
}

fn attempt(endpoint: u64, end: End, millis: u64) -> Attempt {
    Attempt {
        endpoint,
        route: 0,
        method: Method::Get,
        status: if end == FAILED { 500 } else { 200 },
        end,
        began: at(millis) - Duration::from_millis(10),
        at: at(millis),
        latency: Some(Duration::from_millis(10)),
        slow: false,
        was_overdue: false,
        url: millis,
        client: millis,
    }
}

fn pop() -> PopId {
    PopId::new("fra").expect("a name")
}

fn subjects(rows: &[Row]) -> Vec<Subject> {
    let mut subjects = Vec::from_iter(rows.iter().map(|row| row.subject));
    subjects.sort();
    subjects
}

const ROUTE: Subject = Subject::Route(0, Method::Get);

#[test]
fn a_fault_is_reported_at_once_with_the_successes_of_its_rows() {
    let mut unreported = Unreported::default();
    unreported.add(&attempt(1, End::Served, 0), 1);
    unreported.add(&attempt(2, End::Served, 0), 1);
    assert!(!unreported.is_urgent(at(10), HOT));
    assert!(unreported.take(at(10), HOT, 1000).is_empty());
    unreported.add(&attempt(1, FAILED, 20), 1);
    assert!(unreported.is_urgent(at(20), HOT));
    let rows = unreported.take(at(20), HOT, 0);
    assert_eq!(subjects(&rows), [Subject::Endpoint(1), ROUTE]);
    assert_eq!(rows[0].summary.statuses(), [(200, 1), (500, 1)]);
    assert!(!unreported.is_awake(at(20)));
    assert!(unreported.is_left_over(at(6000), HOT));
    let rest = unreported.take(at(6000), HOT, 0);
    assert_eq!(subjects(&rest), [Subject::Endpoint(2)]);
}

#[test]
fn a_rare_slow_call_is_not_urgent() {
    let mut unreported = Unreported::default();
    (0..20).for_each(|millis| unreported.add(&attempt(1, End::Served, millis), 1));
    let slow = |endpoint| Attempt {
        slow: true,
        ..attempt(endpoint, End::Served, 30)
    };
    unreported.add(&slow(1), 1);
    assert!(!unreported.is_urgent(at(30), HOT));
    unreported.add(&slow(2), 1);
    let rows = unreported.take(at(30), HOT, 0);
    assert_eq!(subjects(&rows), [Subject::Endpoint(2)]);
}

#[test]
fn a_watched_endpoint_is_reported_promptly_and_its_siblings_once() {
    let mut unreported = Unreported::default();
    unreported.add(&attempt(2, End::Served, 0), 1);
    unreported.watch(&[1], at(10));
    assert_eq!(unreported.take(at(10), HOT, 0).len(), 2);
    unreported.add(&attempt(1, End::Served, 20), 1);
    unreported.add(&attempt(2, End::Served, 20), 1);
    unreported.watch(&[1], at(30));
    assert!(unreported.is_awake(at(30)) && !unreported.is_urgent(at(30), HOT));
    let rows = unreported.take(at(110), HOT, 0);
    assert_eq!(subjects(&rows), [Subject::Endpoint(1)]);
}

#[test]
fn calm_rows_keep_to_their_budget_and_none_is_lost() {
    let (mut unreported, mut table) = (Unreported::default(), Table::default());
    let mut rows = 0;
    for second in 0..200 {
        let now = second * 1000;
        (0..200).for_each(|endpoint| unreported.add(&attempt(endpoint, End::Served, now), 1));
        for row in unreported.take(at(now), HOT, 300) {
            table.add(&pop(), &row, at(now));
            rows += 1;
        }
    }
    assert!(rows * 40 <= 200 * 150, "{rows}");
    assert_eq!(table.endpoints().count(), 200);
    assert!(unreported.is_left_over(at(260_000), HOT));
    for row in unreported.take(at(260_000), HOT, 0) {
        table.add(&pop(), &row, at(260_000));
    }
    for (_, entry) in table.endpoints() {
        assert_eq!(entry.summary(at(0)).statuses(), [(200, 200)]);
    }
}

#[test]
fn old_successes_do_not_hide_a_new_failure() {
    let mut row = Row::new(Subject::Endpoint(1), at(0));
    (0..50).for_each(|second| row.add(&attempt(1, End::Served, second * 1000 + 500), 1));
    row.add(&attempt(1, FAILED, 55_000), 1);
    let mut table = Table::default();
    table.add(&pop(), &row, at(55_000));
    let entry = table.get(row.subject).unwrap();
    let lately = entry.since(at(50_000));
    assert_eq!((lately.served, lately.failed), (0, 1));
    let longer = entry.since(at(40_000));
    assert_eq!(longer.served, 10);
    assert_eq!(longer.mean_latency(), Some(Duration::from_millis(10)));
    assert_eq!(entry.pop(&pop()).unwrap().last_served(), Some(at(49_490)));
    let median = entry.summary(at(0)).quantile(0.5).unwrap();
    assert!((9..=11).contains(&median.as_millis()), "{median:?}");
    table.expire(at(55_000) + HISTORY);
    assert!(table.is_empty());
}

#[test]
fn an_attempt_that_fails_after_it_was_overdue_is_one_fault() {
    let mut table = Table::default();
    table.record(&pop(), &attempt(1, End::Overdue, 0));
    let late = Attempt {
        was_overdue: true,
        ..attempt(1, FAILED, 900)
    };
    table.record(&pop(), &late);
    let entry = table.get(Subject::Endpoint(1)).unwrap();
    let tally = entry.since(at(0));
    assert_eq!((tally.requests(), tally.faults()), (1, 1));
    assert_eq!(entry.pop(&pop()).unwrap().faults().len(), 1);
}

#[test]
fn everything_is_bounded_and_a_failing_endpoint_still_finds_room() {
    let mut table = Table::default();
    (0..5000).for_each(|endpoint| table.record(&pop(), &attempt(endpoint, End::Served, 0)));
    let mut row = Row::new(Subject::Endpoint(7777), at(0));
    for status in 100..600 {
        let attempt = Attempt {
            status,
            ..attempt(7777, FAILED, status.into())
        };
        row.add(&attempt, 1);
        table.record(&pop(), &attempt);
    }
    assert_eq!(table.endpoints().count(), MAX_SUBJECTS);
    let record = table.get(row.subject).unwrap().pop(&pop()).unwrap();
    assert_eq!(record.faults().len(), MAX_FAULTS);
    assert_eq!(row.faults.len(), FAULTS_PER_ROW);
    let statuses = row.summary.statuses();
    assert_eq!(statuses.len(), 16 + 5);
    assert_eq!(statuses.iter().map(|(_, count)| count).sum::<u32>(), 500);
}
