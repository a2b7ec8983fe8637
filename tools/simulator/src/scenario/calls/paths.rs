//! Gives requests the many different paths of a real site.

use fastrand::Rng;

use super::{Call, Scenario};

/// The words of which paths are made. They have no digits, so agents see no identifiers in them.
const WORDS: [&str; 16] = [
    "amber", "birch", "canal", "delta", "ember", "fjord", "grove", "heath", "inlet", "jetty",
    "knoll", "ledge", "marsh", "north", "oasis", "plain",
];

/// The path of a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Path {
    /// The path of the request's kind, with a numeric identifier.
    OfKind,
    /// One of the scenario's fixed paths. Rank 0 is the most popular.
    Ranked(usize),
    /// A path that contains a name, and that no other request has.
    Named,
    /// A path that a scanner has made up, which shares not even a folder with another.
    Guessed,
}

impl Path {
    /// Returns the path of the request with this `number`, or `None` if its kind defines the path.
    pub(super) fn text(self, number: usize) -> Option<String> {
        match self {
            Self::OfKind => None,
            Self::Ranked(rank) => {
                let folder = WORDS[rank % WORDS.len()];
                Some(format!("/api/{folder}/{}", name(rank / WORDS.len())))
            }
            Self::Guessed => Some(format!("/{}.php", name(number))),
            Self::Named => Some(format!("/products/{}", name(number))),
        }
    }
}

/// Returns a different name for each number, such as `birch-canal`.
fn name(number: usize) -> String {
    let word = WORDS[number % WORDS.len()];
    match number / WORDS.len() {
        0 => word.to_owned(),
        rest => format!("{}-{word}", name(rest)),
    }
}

/// Chooses the path of each request. The popularity of the fixed paths follows Zipf's law.
pub(super) fn assign(scenario: &Scenario, calls: &mut [Call]) {
    // A separate generator leaves the other properties of the requests as they are without paths.
    let mut rng = Rng::with_seed(scenario.seed ^ u64::from_be_bytes(*b"   paths"));
    let mut total = 0.0;
    let bounds = Vec::from_iter((1..=scenario.paths).map(|rank| {
        total += 1.0 / rank as f64;
        total
    }));
    for call in calls
        .iter_mut()
        .filter(|call| call.waits_for().is_none() && call.path == Path::OfKind)
    {
        if rng.f64() < scenario.names {
            call.path = Path::Named;
        } else if scenario.paths > 0 {
            let point = total * rng.f64();
            call.path = Path::Ranked(bounds.partition_point(|bound| *bound < point));
        }
    }
}
