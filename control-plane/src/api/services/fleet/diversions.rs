//! "Who moves or refuses its requests apart from the plan, and why?", in sentences.

use std::{cmp::Reverse, collections::BTreeMap};

use breaker_core::{BackendName, PopId};
use rampmeter_api::v1::{DiversionReason, OutageCause};

use crate::{outages::words, plane::Plane, store::DiversionView};

/// Sentences in one answer, those about most requests.
const MAX_SENTENCES: usize = 6;

/// POPs that one sentence names, those with most requests.
const NAMED_POPS: usize = 5;

/// One sentence for each of these backends and each reason, each with a space in front; empty without
/// diversions.
pub(super) fn of<'a>(plane: &Plane, backends: impl IntoIterator<Item = &'a BackendName>) -> String {
    let (diversions, now) = (&plane.figures.diversions, plane.clock.now());
    let views = backends
        .into_iter()
        .flat_map(|name| diversions.of(name, now));
    sentences(&views.collect::<Vec<_>>())
}

fn sentences(views: &[DiversionView]) -> String {
    let mut sums = BTreeMap::<_, Sum<'_>>::new();
    for view in views.iter().filter(|view| view.total_milli() > 0) {
        sums.entry((&view.backend, view.reason))
            .or_default()
            .add(view);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by_key(|(_, sum)| Reverse(sum.total_milli()));
    let (named, rest) = sums.split_at(sums.len().min(MAX_SENTENCES));
    let named = named.iter();
    let mut text: String = named
        .map(|((name, reason), sum)| sum.sentence(name, *reason))
        .collect();
    if !rest.is_empty() {
        let rest = rest.iter().map(|(_, sum)| sum.total_milli());
        let rest = rate(rest.fold(0, u64::saturating_add));
        text.push_str(&format!(" Agents move or refuse {rest} requests/s more."));
    }
    text
}

/// A plan's summary while agents depart from it: it says what is planned, not where requests go.
pub(super) fn as_planned(summary: &str) -> String {
    summary.replace(
        "go to their first region",
        "are planned for their first region",
    )
}

/// One backend and reason over all POPs and replicas; rates in thousandths of a request a second.
#[derive(Default)]
struct Sum<'a> {
    agents: u32,
    moved_milli: u64,
    refused_milli: u64,
    pops: BTreeMap<&'a PopId, u64>,
}

impl<'a> Sum<'a> {
    fn add(&mut self, view: &'a DiversionView) {
        self.agents = self.agents.saturating_add(view.agents);
        self.moved_milli = self.moved_milli.saturating_add(view.moved_milli);
        self.refused_milli = self.refused_milli.saturating_add(view.refused_milli);
        let of_pop = self.pops.entry(&view.pop).or_default();
        *of_pop = of_pop.saturating_add(view.total_milli());
    }

    fn total_milli(&self) -> u64 {
        self.moved_milli.saturating_add(self.refused_milli)
    }

    fn sentence(&self, name: &BackendName, reason: DiversionReason) -> String {
        let (agents, moves, refuses) = match self.agents {
            1 => ("1 agent".to_owned(), "moves", "refuses"),
            many => (format!("{many} agents"), "move", "refuse"),
        };
        let moved = format!("{moves} {} requests/s", rate(self.moved_milli));
        let refused = format!("{refuses} {} requests/s", rate(self.refused_milli));
        let what = match (self.moved_milli, self.refused_milli) {
            (_, 0) => format!("{moved} away from {name}"),
            (0, _) => format!("{refused} for {name}"),
            _ => format!("{moved} away from {name} and {refused}"),
        };
        format!(" {agents} at {} {what}: {}.", self.pops(), why(reason))
    }

    /// "fra1, iad1 and 3 more", the busiest first.
    fn pops(&self) -> String {
        let mut pops: Vec<_> = self.pops.iter().collect();
        pops.sort_by_key(|(_, rate)| Reverse(**rate));
        let named = pops.iter().take(NAMED_POPS);
        let mut words: Vec<_> = named.map(|(pop, _)| pop.to_string()).collect();
        if pops.len() > NAMED_POPS {
            words.push(format!("{} more", pops.len() - NAMED_POPS));
        }
        let last = words.pop().unwrap_or_default();
        match words.is_empty() {
            true => last,
            false => format!("{} and {last}", words.join(", ")),
        }
    }
}

fn why(reason: DiversionReason) -> &'static str {
    match reason {
        DiversionReason::RetryAfter => "it keeps refusing, with a Retry-After",
        DiversionReason::Resets => "connections to all of its endpoints keep breaking",
        DiversionReason::Loaded => "it is a loaded standby, and another one has more room",
        DiversionReason::Slow => "it is much slower than usual from there",
        DiversionReason::Unhealthy => "health checks find none of its endpoints healthy",
        DiversionReason::FailingUrl => "they are for a URL that fails at this backend",
        DiversionReason::LocalOpen => "the local breaker is open",
        DiversionReason::LocalRamp => "the local breaker ramps up after it was open",
        DiversionReason::Limit => words::cause(OutageCause::Limit),
        DiversionReason::AfterRefusal => "it refused them, so they are retried in another region",
        DiversionReason::AfterFailure => "they failed there, so they are retried in another region",
        DiversionReason::Decision => {
            "its breaker for the fleet or the POP, its learned limit, its throttle or an override does not admit them"
        }
        _ => "this control plane is too old to know the reason",
    }
}

/// Requests a second, with a decimal below 10.
fn rate(milli: u64) -> String {
    match milli as f64 / 1000.0 {
        few if few < 9.95 => format!("{:.1}", few.max(0.1)),
        many => format!("{many:.0}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn view(reason: DiversionReason, pop: &str, moved: u64, refused: u64) -> DiversionView {
        DiversionView {
            backend: BackendName::parse("pay/east").expect("a valid name"),
            reason,
            pop: PopId::new(pop).expect("a valid name"),
            agents: 1,
            moved_milli: moved * 1000,
            refused_milli: refused * 1000,
        }
    }

    #[test]
    fn each_reason_is_one_sentence_over_all_replicas_the_busiest_first() {
        assert_eq!(sentences(&[]), "");
        let views = [
            view(DiversionReason::Limit, "fra1", 0, 2),
            view(DiversionReason::LocalOpen, "fra1", 4, 1),
            view(DiversionReason::LocalOpen, "iad1", 30, 0),
            view(DiversionReason::LocalOpen, "fra1", 6, 0),
        ];
        assert_eq!(
            sentences(&views),
            " 3 agents at iad1 and fra1 move 40 requests/s away from pay/east and refuse 1.0 \
             requests/s: the local breaker is open. 1 agent at fra1 refuses 2.0 requests/s for \
             pay/east: limits.max_concurrency, fleet_concurrency or max_connections is reached."
        );
    }

    #[test]
    fn many_pops_and_many_reasons_make_a_short_answer() {
        let at_pop = |n| view(DiversionReason::Slow, &format!("p{n}"), n, 0);
        let text = sentences(&(1..=8).map(at_pop).collect::<Vec<_>>());
        let start = " 8 agents at p8, p7, p6, p5, p4 and 3 more move 36 requests/s";
        assert!(text.starts_with(start), "{text}");
        let reasons = (1..=8).filter_map(|n| DiversionReason::try_from(n).ok());
        let views: Vec<_> = reasons.map(|reason| view(reason, "p", 1, 0)).collect();
        let text = sentences(&views);
        let end = ". Agents move or refuse 2.0 requests/s more.";
        assert!(text.ends_with(end), "{text}");
    }
}
