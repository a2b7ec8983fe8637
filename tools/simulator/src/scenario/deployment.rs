//! The schedule of rolling deployments, which replace a quarter of a region's endpoints at a time.
//!
//! An endpoint leaves the fleet file, finishes its requests, and returns with a cold cache. It never
//! fails, so there is no reason to eject it.

/// The number of batches in which one deployment replaces all endpoints.
const BATCHES: usize = 4;

/// The seconds for which an endpoint is missing from the fleet file, and for which it is cold
/// afterwards. The next batch starts when both have passed.
const ABSENT_FOR: f64 = 5.0;
const COLD_FOR: f64 = 10.0;
const BATCH_TAKES: f64 = ABSENT_FOR + COLD_FOR;

/// The seconds that one deployment takes.
pub(super) const TAKES: f64 = BATCHES as f64 * BATCH_TAKES;

/// The factor by which a cold endpoint is slower.
pub(crate) const COLD_TIMES: f64 = 2.0;

/// An endpoint's part in a deployment.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Phase {
    Absent,
    Cold,
    Serving,
}

/// Returns an endpoint's phase `age` seconds after the first deployment began. `every` is the number
/// of seconds between the starts of two deployments.
pub(crate) fn phase(endpoint: usize, every: f64, age: f64) -> Phase {
    let since_left = age % every - (endpoint % BATCHES) as f64 * BATCH_TAKES;
    if (0.0..ABSENT_FOR).contains(&since_left) {
        Phase::Absent
    } else if (ABSENT_FOR..BATCH_TAKES).contains(&since_left) {
        Phase::Cold
    } else {
        Phase::Serving
    }
}
