//! Pairs the fleet's problems with their subjects.

use crate::v1::{GetFleetResponse, ProblemSubject};

impl GetFleetResponse {
    /// Returns each problem with what it is about.
    pub fn problems_with_subjects(&self) -> impl Iterator<Item = (&str, ProblemSubject)> {
        let subject = |at| self.problem_subjects.get(at).cloned().unwrap_or_default();
        let problems = self.problems.iter().enumerate();
        problems.map(move |(at, text)| (text.as_str(), subject(at)))
    }
}
