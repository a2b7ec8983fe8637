//! An entry in the list of problems that `rampctl status` and the dashboard show.

/// One problem, as a sentence.
#[derive(Debug, Default)]
pub(crate) struct Problem {
    pub(crate) text: String,
    /// The service or backend that the problem is about, if there is one.
    pub(crate) name: String,
    /// Whether most clients are served in spite of the problem.
    pub(crate) minor: bool,
}

impl From<String> for Problem {
    fn from(text: String) -> Self {
        Self {
            text,
            ..Self::default()
        }
    }
}
