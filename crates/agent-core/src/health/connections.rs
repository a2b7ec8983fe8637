//! Holds the connection checks that the control plane has assigned to this agent, and their results.
//! The results only go to the control plane, and never affect this agent's requests.

use std::{collections::BTreeMap, time::Duration};

use fleet_rules::Timestamp;
use rampmeter_api::v1;

/// The minimum time between two reports, each of which has all results.
const REPORT_EVERY: Duration = Duration::from_millis(500);

/// The maximum number of different errors in a report. Further checks get [`OTHER_ERROR`].
const MAX_ERRORS: usize = 64;

const OTHER_ERROR: &str = "cannot connect";

/// This agent's connection checks.
#[derive(Debug, Default)]
pub struct ConnectionChecks {
    assigned: BTreeMap<u64, v1::ConnectionCheck>,
    /// The error of each check that has a result, or an empty string if the check passes.
    results: BTreeMap<u64, String>,
    has_news: bool,
    reported: Timestamp,
}

impl ConnectionChecks {
    /// Returns the checks to run, by ID.
    pub fn assigned(&self) -> &BTreeMap<u64, v1::ConnectionCheck> {
        &self.assigned
    }

    /// Replaces the checks, and keeps the results of those that remain.
    pub(crate) fn assign(&mut self, checks: Vec<v1::ConnectionCheck>) {
        self.assigned = checks.into_iter().map(|check| (check.id, check)).collect();
        let before = self.results.len();
        self.results.retain(|id, _| self.assigned.contains_key(id));
        self.has_news |= self.results.len() < before;
    }

    /// Sets the result of a check. `None` means that this agent does not know the result.
    pub fn set_result(&mut self, id: u64, result: Option<Result<(), String>>) {
        let error = result
            .filter(|_| self.assigned.contains_key(&id))
            .map(|result| result.err().unwrap_or_default());
        let before = match error.clone() {
            Some(error) => self.results.insert(id, error),
            None => self.results.remove(&id),
        };
        self.has_news |= before != error;
    }

    /// Returns all results if any has changed since the last report.
    pub(crate) fn report(&mut self, now: Timestamp) -> Option<v1::ConnectionResults> {
        if !self.has_news || now.since(self.reported) < REPORT_EVERY {
            return None;
        }
        (self.has_news, self.reported) = (false, now);
        let mut by_error = BTreeMap::<&str, Vec<u64>>::new();
        for (id, error) in &self.results {
            let fits =
                error.is_empty() || by_error.len() < MAX_ERRORS || by_error.contains_key(&**error);
            let error = if fits { error } else { OTHER_ERROR };
            by_error.entry(error).or_default().push(*id);
        }
        let mut report = v1::ConnectionResults::default();
        for (error, checks) in by_error {
            let mut result = v1::ConnectionResult::default();
            (result.error, result.checks) = (error.to_owned(), checks);
            report.results.push(result);
        }
        Some(report)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_reported_only_when_they_change() {
        let check = |id| v1::ConnectionCheck {
            id,
            ..Default::default()
        };
        let mut now = Timestamp::default();
        let mut report = |checks: &mut ConnectionChecks| {
            now = now + REPORT_EVERY;
            let results = checks.report(now)?.results.into_iter();
            let lines = results.map(|one| format!("{:?}{}", one.checks, one.error));
            Some(Vec::from_iter(lines).join(" "))
        };
        let mut checks = ConnectionChecks::default();
        checks.assign(vec![check(1), check(2)]);
        checks.set_result(3, Some(Ok(())));
        assert_eq!(report(&mut checks), None);
        for expected in [Some("[1] [2]refused"), None] {
            checks.set_result(1, Some(Ok(())));
            checks.set_result(2, Some(Err("refused".to_owned())));
            assert_eq!(report(&mut checks).as_deref(), expected);
        }
        checks.assign(vec![check(2)]);
        assert_eq!(report(&mut checks).as_deref(), Some("[2]refused"));
        checks.set_result(2, None);
        assert_eq!(report(&mut checks).as_deref(), Some(""));
    }
}
