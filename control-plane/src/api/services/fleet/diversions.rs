//! Describes which agents move or reject a backend's requests outside the failover plan, and why.
//! The sentences appear in `rampctl explain` and `rampctl service`.

use std::{cmp::Reverse, collections::BTreeMap};

use fleet_rules::{BackendName, PopId};
use rampmeter_api::v1::DiversionReason;

use crate::{plane::Plane, reporting::outages::moves::words::why, store::DiversionView};

/// The maximum number of sentences about moved or rejected requests in one API response. The
/// sentences that cover the most requests are kept.
const MAX_SENTENCES: usize = 6;

/// The maximum number of POPs that are named in a sentence about moved or rejected requests. The
/// POPs with the most such requests are chosen.
const NAMED_POPS: usize = 5;

/// Describes the requests for `backends` that agents move to another region or reject outside the
/// failover plan. Returns one sentence, with a leading space, for each backend and reason, or an
/// empty string if there are no such requests.
pub(super) fn of<'a>(plane: &Plane, backends: impl IntoIterator<Item = &'a BackendName>) -> String {
    let diversions = &plane.statistics.diversions;
    let now = plane.clock.now();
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
        text.push_str(&format!(
            " Agents move or reject another {rest} requests/s."
        ));
    }
    text
}

/// Rewords a failover plan's summary to say where requests "are planned" to go instead of where
/// they "go". This is used when agents deviate from the plan.
pub(super) fn as_planned(summary: &str) -> String {
    summary.replace(
        "go to their preferred region",
        "are planned for their preferred region",
    )
}

/// The requests that agents moved away from one backend, or rejected, for one reason, summed over
/// all POPs and replicas. Rates are in thousandths of a request per second.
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
            1 => ("1 agent".to_owned(), "moves", "rejects"),
            many => (format!("{many} agents"), "move", "reject"),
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

    /// Lists the POPs where requests are moved or rejected, such as "fra1, iad1 and 3 more". The
    /// POP with the most such requests comes first.
    fn pops(&self) -> String {
        let mut pops: Vec<_> = self.pops.iter().collect();
        pops.sort_by_key(|(_, rate)| Reverse(**rate));
        let named = pops.iter().take(NAMED_POPS);
        let mut words: Vec<_> = named.map(|(pop, _)| pop.to_string()).collect();
        if pops.len() > NAMED_POPS {
            words.push(format!("{} more", pops.len() - NAMED_POPS));
        }
        let last = words.pop().unwrap_or_default();
        if words.is_empty() {
            last
        } else {
            format!("{} and {last}", words.join(", "))
        }
    }
}

/// Formats `milli`, a rate in thousandths of a request per second, as requests per second. Rates
/// below 10 get one decimal place.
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
            " 3 agents at iad1 and fra1 move 40 requests/s away from pay/east and reject 1.0 \
             requests/s: the local breaker is open. 1 agent at fra1 rejects 2.0 requests/s for \
             pay/east: limits.max_concurrency, fleet_concurrency, endpoint_concurrency or \
             max_connections is reached."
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
        let end = ". Agents move or reject another 2.0 requests/s.";
        assert!(text.ends_with(end), "{text}");
    }
}
