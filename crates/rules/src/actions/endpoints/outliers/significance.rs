//! Decides whether the difference between an endpoint and its siblings is too large to be chance.
//!
//! There are two tests, and either suffices. One compares the shares of faults. The other asks
//! whether the faults gather at the endpoint more than its share of the traffic explains, which
//! needs no exact count of successes. All strengths of evidence are log-likelihood ratios.

use super::{
    LEAST_SHARE, Successes,
    counts::{self, Seen},
    is_clearly_worse,
};
use crate::{
    Timestamp,
    diagnosis::comparison::{CONFIRMING, Share},
    rules::Exception,
};

/// The evidence needed if the siblings have had no fault for minutes. Five failures in a row at one
/// of six endpoints reach it.
const WHEN_CLEAN: f64 = 7.0;

/// The evidence needed if the siblings have faults too, before the logarithm of their number is
/// added. Every fault may begin an unlucky series, so the sum keeps false ejections to about one in
/// several years at any request rate.
const WHEN_NOISY: f64 = 13.0;

/// How much less evidence makes an endpoint a suspect.
const SUSPECTED_EARLIER_BY: f64 = 10.0;

/// One endpoint's part in a comparison.
#[derive(Clone, Copy)]
struct Part {
    period: Share,
    lately: Share,
    /// Whether the successes in `period` are counted, and not estimated.
    is_counted: bool,
}

/// The sum of several endpoints.
struct Group {
    size: f64,
    period: Share,
    lately: Share,
    is_counted: bool,
}

impl Group {
    fn of(parts: &[Part]) -> Self {
        Self {
            size: parts.len() as f64,
            period: counts::sum(parts.iter().map(|part| part.period)),
            lately: counts::sum(parts.iter().map(|part| part.lately)),
            is_counted: parts.iter().all(|part| part.is_counted),
        }
    }

    /// Returns the strength of the evidence that this group is worse than `rest`.
    fn against(&self, rest: &Self, successes: Successes) -> f64 {
        let even = self.size / (self.size + rest.size);
        let traffic = match successes {
            Successes::Known => {
                let own = self.lately.all + self.size;
                even.max(own / (own + rest.lately.all + rest.size))
            }
            Successes::Missing => even,
        };
        let gathered = Share {
            bad: self.period.bad,
            all: self.period.bad + rest.period.bad,
        };
        let by_shares = self
            .is_counted
            .then(|| self.period.evidence(rest.period, 0.0));
        surprise(gathered, traffic).max(by_shares.unwrap_or_default())
    }

    /// Returns the evidence that is needed against this group of siblings.
    fn demands(&self) -> f64 {
        let noise = self.lately.bad.ln_1p();
        (WHEN_CLEAN + 3.0 * noise).min(WHEN_NOISY + noise)
    }
}

/// Returns the faults and requests of the siblings that do significantly better than `own`, or
/// `None` if there are none.
///
/// Up to half of the endpoints may be bad together. The worst siblings then join the endpoint in a
/// group, and the evidence is reduced by the number of groups that could have been picked.
pub(super) fn better_siblings<'a>(
    seen: &Seen<'_>,
    own: Share,
    siblings: impl Iterator<Item = &'a Seen<'a>>,
    onset: Timestamp,
    successes: Successes,
) -> Option<Share> {
    let is_known = successes == Successes::Known;
    let siblings = siblings.filter(|one| !is_known || one.is_active(onset));
    let mut parts = vec![Part {
        period: own,
        lately: seen.lately(),
        is_counted: seen.is_counted(onset),
    }];
    parts.extend(siblings.map(|one| Part {
        period: one.at_worst(onset),
        lately: one.lately(),
        is_counted: one.is_counted(onset),
    }));
    if parts.len() == 1 {
        // The siblings may exist, but have not been reported yet.
        return (!is_known).then(|| counts::sum([]));
    }
    parts[1..].sort_by(|a, b| b.period.bad.total_cmp(&a.period.bad));
    let margin = if is_known { 0.0 } else { SUSPECTED_EARLIER_BY };
    let alone = Group::of(&parts[..1]);
    let mut choices = 0.0;
    for size in 1..=parts.len() / 2 {
        if parts[size - 1].period.rate() < LEAST_SHARE
            && (size > 1 || Exception::RareFaults.is_on())
        {
            break;
        }
        choices += ((parts.len() + 1 - size) as f64 / size as f64).ln();
        let (group, rest) = (Group::of(&parts[..size]), Group::of(&parts[size..]));
        if (!is_known || is_clearly_worse(own, rest.period))
            && group.against(&rest, successes) - choices + margin >= rest.demands()
            && alone.against(&rest, successes) + margin >= CONFIRMING
        {
            return Some(rest.period);
        }
    }
    None
}

/// Returns the strength of the evidence that the rate of `share` is above `expected`.
pub(super) fn surprise(share: Share, expected: f64) -> f64 {
    let rate = share.rate();
    let term = |count: f64, ratio: f64| if count > 0.0 { count * ratio.ln() } else { 0.0 };
    if rate <= expected {
        return 0.0;
    }
    term(share.bad, rate / expected) + term(share.all - share.bad, (1.0 - rate) / (1.0 - expected))
}

/// Returns the backend's overall share of faults, kept within bounds at which it still ranks
/// endpoints.
pub(super) fn usual_share(all: &[Seen<'_>]) -> f64 {
    counts::sum(all.iter().map(Seen::lately))
        .rate()
        .clamp(0.001, 0.5)
}
