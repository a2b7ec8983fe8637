//! Picks a request's region according to the failover plan, using only arithmetic on values
//! prepared when the plan arrives.
//!
//! Each request has a position from 0 to 1 in the shedding order (see [`crate::shed`]). Regions own
//! consecutive ranges (bands) of that order, the most preferred region first. The most important
//! requests therefore stay in the preferred region, others fail over, and requests beyond all bands
//! are shed.
//!
//! A region may still reject a request, because the plan is slightly out of date or this agent sees
//! a fault that the fleet does not. Such requests are spread over the other regions' spare capacity
//! in the same way, so that no region is overloaded.

/// The tolerance for floating-point error when checking whether the regions' traffic shares add up
/// to 1.
const ROUNDING: f64 = 1e-9;

/// The failover plan for one group of points of presence, in a form that is quick to apply to a
/// request. Each request has a position from 0 to 1, with the most important requests first. Each
/// region gets one range (band) of those positions.
#[derive(Debug, Clone, PartialEq)]
pub struct Bands(Box<[Band]>);

/// The range of request positions that a failover plan assigns to one region. Positions run from 0
/// to 1, with the most important requests first.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Band {
    /// The share of the demand that goes to this region, from 0 to 1.
    pub share: f64,
    /// The additional share of the demand that this region could accept, from 0 to 1.
    pub headroom: f64,
    /// The region gets the requests whose position is between `from` and `to`. Positions run from 0
    /// to 1, most important requests first. An end of 1 is stored as infinity, so that rounding
    /// errors cannot leave a request without a region.
    from: f64,
    to: f64,
}

/// The region that the failover plan assigns to a request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct AssignedRegion {
    /// The index of the region in the order of preference.
    pub region: usize,
    /// The request's position, in [0, 1), among the requests assigned to this region. If the region
    /// admits only some requests, higher positions are rejected first.
    pub within: f64,
}

impl Bands {
    /// Prepares a failover plan for routing requests. `regions` holds one pair per region, in order
    /// of preference: first the share of the demand that the region gets, then the additional share
    /// that it could accept.
    pub fn new(regions: impl IntoIterator<Item = (f64, f64)>) -> Self {
        let mut from = 0.0;
        let band = |(share, headroom): (f64, f64)| {
            let band = Band {
                share,
                headroom,
                from,
                to: endless(from + share),
            };
            from += share;
            band
        };
        Self(regions.into_iter().map(band).collect())
    }

    /// Returns the traffic distribution for a failover plan that the control plane no longer
    /// confirms. All requests go to the region at index `home` first. Each other region takes
    /// requests that `home` rejects, up to its last planned share plus its spare capacity.
    pub fn stale(&self, home: usize) -> Self {
        let part = |(at, band): (usize, &Band)| {
            if at == home {
                (1.0, 0.0)
            } else {
                (0.0, (band.share + band.headroom).min(1.0))
            }
        };
        Self::new(self.0.iter().enumerate().map(part))
    }

    /// Returns the part of the traffic that the failover plan assigns to each region, in order of
    /// preference.
    #[inline]
    pub fn regions(&self) -> &[Band] {
        &self.0
    }

    /// Returns the share of the demand that the failover plan assigns to no region and that is
    /// therefore rejected, from 0 to 1.
    pub fn shed(&self) -> f64 {
        let admitted: f64 = self.0.iter().map(|band| band.share).sum();
        let shed = 1.0 - admitted;
        if shed > ROUNDING { shed } else { 0.0 }
    }

    /// Returns the index of the region to which the failover plan sends all traffic, or `None` if
    /// no single region gets it all.
    #[inline]
    pub fn whole(&self) -> Option<usize> {
        let whole = |band: &Band| band.from <= 0.0 && band.to.is_infinite() && band.share > 0.0;
        self.0.iter().position(whole)
    }

    /// Returns the region for the request at position `x`, or `None` if the request is shed.
    /// Positions run from 0 to 1, and the most important requests have the lowest positions and get
    /// the most preferred region.
    #[inline]
    pub fn position(&self, x: f64) -> Option<AssignedRegion> {
        let region = self.0.iter().position(|band| x < band.to)?;
        let band = self.0[region];
        Some(AssignedRegion {
            region,
            within: ((x - band.from) / band.share).clamp(0.0, 1.0),
        })
    }

    /// Returns another region with spare capacity for a request that its planned region rejected.
    ///
    /// `placed.within` is the request's position among the requests that its region rejects, in [0,
    /// 1). `refused` returns the share of requests that a region rejects, from 0 to 1. Only regions
    /// that reject nothing are eligible.
    pub fn alternate(
        &self,
        placed: AssignedRegion,
        refused: impl Fn(usize) -> f64,
    ) -> Option<usize> {
        let mass = |at: usize| self.0[at].share * refused(at);
        // Rank this request among all rejected requests, to decide which of them get the spare
        // capacity. Requests rejected by more preferred regions rank first.
        let before: f64 = (0..placed.region).map(mass).sum();
        let rank = before + placed.within * mass(placed.region);
        let mut to = 0.0;
        let takes = |(at, band): &(usize, &Band)| {
            *at != placed.region && band.headroom > 0.0 && refused(*at) <= 0.0
        };
        let mut others = self.0.iter().enumerate().filter(takes);
        let found = others.find(|(_, band)| {
            to += band.headroom;
            rank < endless(to)
        });
        found.map(|(at, _)| at)
    }
}

#[inline]
fn endless(to: f64) -> f64 {
    if to >= 1.0 - ROUNDING {
        f64::INFINITY
    } else {
        to
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const REQUESTS: usize = 1000;

    /// Returns evenly spaced request positions between 0 and 1.
    fn positions() -> impl Iterator<Item = f64> {
        (0..REQUESTS).map(|n| (n as f64 + 0.5) / REQUESTS as f64)
    }

    /// Counts the requests that each region serves when it rejects the share given in `refused`.
    /// The last entry counts the requests that no region serves.
    fn spread(bands: &Bands, refused: &[f64]) -> Vec<usize> {
        let regions = bands.regions().len();
        let mut got = vec![0; regions + 1];
        for x in positions() {
            let placed = bands.position(x);
            let to = placed.and_then(|placed| {
                // Each region rejects the requests at the end of its band.
                let admitted = 1.0 - refused[placed.region];
                if placed.within < admitted {
                    return Some(placed.region);
                }
                let within = (placed.within - admitted) / refused[placed.region];
                bands.alternate(AssignedRegion { within, ..placed }, |at| refused[at])
            });
            got[to.unwrap_or(regions)] += 1;
        }
        got
    }

    #[test]
    fn regions_own_consecutive_bands_and_the_rest_is_shed() {
        let bands = Bands::new([(0.5, 0.0), (0.0, 0.0), (0.3, 0.0)]);
        let region = |x| bands.position(x).map(|placed| placed.region);
        assert_eq!([region(0.0), region(0.499)], [Some(0), Some(0)]);
        assert_eq!([region(0.5), region(0.799)], [Some(2), Some(2)]);
        assert_eq!([region(0.8), region(1.0)], [None, None]);
        assert!((bands.shed() - 0.2).abs() < 1e-12);
    }

    #[test]
    fn shares_that_add_up_to_one_shed_nobody_whatever_rounding_does() {
        let bands = Bands::new([(0.1, 0.0), (0.2, 0.0), (0.7, 0.0)]);
        assert_eq!(bands.position(1.0).map(|placed| placed.region), Some(2));
        assert_eq!((bands.shed(), bands.whole()), (0.0, None));
        let bands = Bands::new([(0.0, 0.0), (1.0, 0.0)]);
        assert_eq!(bands.whole(), Some(1));
        assert_eq!(bands.position(0.0).map(|placed| placed.region), Some(1));
    }

    #[test]
    fn a_region_that_refuses_everything_is_replaced_as_far_as_others_have_room() {
        let bands = Bands::new([(1.0, 0.0), (0.0, 0.3), (0.0, 0.2)]);
        assert_eq!(spread(&bands, &[1.0, 0.0, 0.0]), [0, 300, 200, 500]);
        assert_eq!(spread(&bands, &[0.4, 0.0, 0.0]), [600, 300, 100, 0]);
    }

    #[test]
    fn two_that_refuse_share_the_third_ones_room() {
        let bands = Bands::new([(0.5, 0.0), (0.3, 0.5), (0.2, 0.4)]);
        assert_eq!(spread(&bands, &[1.0, 1.0, 0.0]), [0, 0, 600, 400]);
    }

    #[test]
    fn of_a_stale_plan_the_shares_are_what_others_take_at_most() {
        let bands = Bands::new([(0.6, 0.1), (0.2, 0.1), (0.1, 0.0)]).stale(0);
        assert_eq!(spread(&bands, &[0.0, 0.0, 0.0]), [1000, 0, 0, 0]);
        assert_eq!(spread(&bands, &[1.0, 0.0, 0.0]), [0, 300, 100, 600]);
        let drained = Bands::new([(0.0, 0.0), (0.9, 0.1)]).stale(1);
        assert_eq!(spread(&drained, &[0.0, 0.0]), [0, 1000, 0]);
    }

    proptest! {
        #[test]
        fn no_region_gets_more_than_its_share_and_headroom_whoever_refuses(
            regions in prop::collection::vec((0.0..1.0f64, 0.0..0.5f64, 0..3u8, 0.0..1.0f64), 1..6),
        ) {
            let total: f64 = regions.iter().map(|(share, ..)| share).sum();
            let bands = Bands::new(regions.iter().map(|(share, headroom, ..)| (share / total.max(1.0), *headroom)));
            let refused: Vec<f64> = regions
                .iter()
                .map(|(.., kind, part)| match kind { 0 => 0.0, 1 => 1.0, _ => *part })
                .collect();
            let got = spread(&bands, &refused);
            prop_assert_eq!(got.iter().sum::<usize>(), REQUESTS);
            // Allow a rounding error of one request at each edge of each band.
            let slack = 2.0 + 2.0 * regions.len() as f64;
            let mut moved = 0.0;
            let mut room = 0.0;
            for (at, band) in bands.regions().iter().enumerate() {
                let own = band.share * (1.0 - refused[at]);
                let free = if refused[at] > 0.0 { 0.0 } else { band.headroom };
                let most = (own + free) * REQUESTS as f64;
                prop_assert!(got[at] as f64 <= most + slack, "{at}: {got:?}");
                moved += got[at] as f64 - own * REQUESTS as f64;
                room += free;
            }
            // Rejected requests use all of the spare capacity that is available.
            let wanting = bands.regions().iter().zip(&refused).map(|(b, r)| b.share * r);
            let fits = wanting.sum::<f64>().min(room) * REQUESTS as f64;
            prop_assert!(moved >= fits - slack, "moved {moved} of {fits}: {got:?}");
        }

        #[test]
        fn a_request_of_higher_rank_is_never_shed_while_a_lower_one_is_placed(
            shares in prop::collection::vec(0.0..0.4f64, 1..5),
            (one, other) in (0.0..1.0f64, 0.0..1.0f64),
        ) {
            let bands = Bands::new(shares.iter().map(|share| (*share, 0.0)));
            let high = one.min(other);
            let low = one.max(other);
            let nearest = |x| bands.position(x).map_or(usize::MAX, |placed| placed.region);
            prop_assert!(nearest(high) <= nearest(low));
        }
    }
}
