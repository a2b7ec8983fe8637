//! Decides which servers of a region a role check asks, and whether the region claims the role.
//!
//! The server that passed last is the holder. While there is one, only its own response can deny
//! the role, because the region's other servers may be replicas.

/// The maximum number of servers that one round asks besides the holder.
const OTHERS: usize = 8;

/// The maximum number of rounds that run at once in one region.
const OVERLAP: usize = 4;

/// What a region says about its role.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stance {
    /// The first checks have had no result yet.
    Unknown,
    Claims,
    Denies,
    /// The region has not responded for `fall` rounds.
    Silent,
}

/// The servers that one round asks.
#[derive(Debug)]
pub(super) struct Round<S> {
    pub(super) number: u64,
    pub(super) holder: Option<S>,
    pub(super) others: Vec<S>,
}

/// The result of a round. A failure comes with its reason.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Outcome<S> {
    Passed(S),
    Denied(String),
    NoResponse(String),
}

impl<S> Outcome<S> {
    pub(super) fn reason(&self) -> &str {
        match self {
            Self::Passed(_) => "",
            Self::Denied(why) | Self::NoResponse(why) => why,
        }
    }
}

/// The state of one region's role check.
#[derive(Debug)]
pub(super) struct Claim<S> {
    stance: Stance,
    holder: Option<S>,
    /// The number of rounds in a row without a response.
    missed: u32,
    /// The position at which the rotation through the other servers continues.
    next: usize,
    begun: u64,
    running: usize,
    /// The latest round that had a response. Rounds overlap, so they can end out of order.
    responded_in: u64,
    /// The latest round in which a holder denied the role.
    resigned_in: u64,
}

impl<S> Default for Claim<S> {
    fn default() -> Self {
        Self {
            stance: Stance::Unknown,
            holder: None,
            missed: 0,
            next: 0,
            begun: 0,
            running: 0,
            responded_in: 0,
            resigned_in: 0,
        }
    }
}

impl<S: Clone + PartialEq> Claim<S> {
    pub(super) const fn stance(&self) -> Stance {
        self.stance
    }

    /// Begins a round among the region's `servers`, unless too many are running.
    pub(super) fn begin(&mut self, servers: &[S]) -> Option<Round<S>> {
        if self.running >= OVERLAP {
            return None;
        }
        self.running += 1;
        self.begun += 1;
        let is_holder = |server: &&S| self.holder.as_ref() == Some(*server);
        let (holder, mut others): (Vec<_>, Vec<_>) = servers.iter().partition(is_holder);
        self.holder = holder.first().copied().cloned();
        let first = self.next.checked_rem(others.len()).unwrap_or(0);
        others.rotate_left(first);
        self.next = first + OTHERS;
        Some(Round {
            number: self.begun,
            holder: self.holder.clone(),
            others: others.into_iter().take(OTHERS).cloned().collect(),
        })
    }

    /// Takes the outcome of a round, unless a later round has overtaken it.
    pub(super) fn end(&mut self, round: &Round<S>, outcome: Outcome<S>, fall: u32) {
        self.running = self.running.saturating_sub(1);
        let is_current = round.holder == self.holder && round.number > self.responded_in;
        match outcome {
            Outcome::Passed(server) if round.number > self.resigned_in => {
                self.holder = Some(server);
                self.respond(round, Stance::Claims);
            }
            Outcome::Denied(_) if is_current => {
                if self.holder.take().is_some() {
                    self.resigned_in = round.number;
                }
                self.respond(round, Stance::Denies);
            }
            Outcome::NoResponse(_) if is_current => {
                self.missed = self.missed.saturating_add(1);
                if self.missed >= fall {
                    self.stance = Stance::Silent;
                }
            }
            _ => {}
        }
    }

    fn respond(&mut self, round: &Round<S>, stance: Stance) {
        self.stance = stance;
        self.missed = 0;
        self.responded_in = self.responded_in.max(round.number);
    }
}

/// Returns whether a check that has just started knows enough for its first report. A region that
/// is missing from a report loses its writes, so the report waits for every region. It waits only
/// for one interval if some region claims the role.
pub(super) fn are_known(stances: impl Iterator<Item = Stance> + Clone, has_waited: bool) -> bool {
    let has = |wanted| stances.clone().any(|stance| stance == wanted);
    !has(Stance::Unknown) || (has_waited && has(Stance::Claims))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::{Outcome::Passed, Stance::*, *};

    const DENIED: Outcome<u8> = Outcome::Denied(String::new());
    const NO_RESPONSE: Outcome<u8> = Outcome::NoResponse(String::new());

    #[test]
    fn a_denial_ends_a_claim_at_once_and_silence_after_fall_rounds() {
        let mut claim = Claim::default();
        for (nth, (outcome, expected)) in [
            (NO_RESPONSE, Unknown),
            (Passed(1), Claims),
            (NO_RESPONSE, Claims),
            (Passed(1), Claims),
            (NO_RESPONSE, Claims),
            (NO_RESPONSE, Silent),
            (Passed(2), Claims),
            (DENIED, Denies),
            (NO_RESPONSE, Denies),
            (NO_RESPONSE, Silent),
        ]
        .into_iter()
        .enumerate()
        {
            let round = claim.begin(&[1, 2]).unwrap();
            claim.end(&round, outcome, 2);
            assert_eq!(claim.stance(), expected, "round {nth}");
        }
    }

    #[test]
    fn rounds_ask_the_holder_while_it_is_listed_and_the_others_in_rotation() {
        let (mut claim, servers) = (Claim::default(), Vec::from_iter(0..20));
        let first = claim.begin(&servers).unwrap();
        claim.end(&first, Passed(3), 3);
        let mut asked = BTreeSet::new();
        for _ in 0..3 {
            let round = claim.begin(&servers).unwrap();
            assert_eq!((round.holder, round.others.len()), (Some(3), OTHERS));
            asked.extend(round.others);
        }
        assert_eq!((asked.len(), asked.contains(&3)), (19, false));
        assert_eq!(claim.begin(&servers[4..]).unwrap().holder, None);
        assert!(claim.begin(&servers).is_none(), "four rounds are running");
    }

    #[test]
    fn a_round_that_was_overtaken_changes_nothing() {
        let after = |holds: bool, ends: [(usize, Outcome<u8>); 2]| {
            let mut claim = Claim::default();
            let first = claim.begin(&[1, 2]).unwrap();
            claim.end(&first, if holds { Passed(1) } else { DENIED }, 1);
            let rounds = [(); 2].map(|()| claim.begin(&[1, 2]).unwrap());
            for (nth, outcome) in ends {
                claim.end(&rounds[nth], outcome, 1);
            }
            claim.stance()
        };
        assert_eq!(after(true, [(1, Passed(1)), (0, NO_RESPONSE)]), Claims);
        assert_eq!(after(true, [(1, Passed(1)), (0, DENIED)]), Claims);
        assert_eq!(after(true, [(1, DENIED), (0, Passed(1))]), Denies);
        // Without a holder, the two rounds may have asked different servers.
        assert_eq!(after(false, [(1, DENIED), (0, Passed(1))]), Claims);
        assert_eq!(after(false, [(0, Passed(1)), (1, DENIED)]), Claims);
    }

    #[test]
    fn the_first_report_waits_for_a_region_that_may_claim_the_role() {
        let known = |stances: [Stance; 2], has_waited| are_known(stances.into_iter(), has_waited);
        assert!(known([Silent, Denies], false));
        assert!(!known([Unknown, Denies], true));
        assert!(!known([Unknown, Claims], false));
        assert!(known([Unknown, Claims], true));
    }
}
