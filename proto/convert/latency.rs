//! Converts baselines, and the responses from which they are learned. Every bit pattern is valid,
//! and entries beyond the limits are ignored.

use fleet_rules::latency::{Key, Learner, NormalLatency, Response};

use crate::v1;

impl v1::LatencyReport {
    /// The largest number of responses in one report.
    pub const MAX_RESPONSES: usize = 15;

    /// Adds a response to the report.
    pub fn push(&mut self, response: Response) {
        let (keys, latency) = response.to_bits();
        self.keys.extend(keys);
        self.latencies.push(latency);
    }

    /// Returns the report's responses.
    pub fn responses(&self) -> impl Iterator<Item = Response> {
        let pairs = self.keys.as_chunks().0.iter().zip(&self.latencies);
        let pairs = pairs.take(Self::MAX_RESPONSES);
        pairs.map(|(keys, latency)| Response::from_bits(*keys, *latency))
    }
}

impl v1::Baselines {
    /// Creates a message that has neither a backend's name nor a version.
    pub fn of(baselines: &[(Key, NormalLatency)]) -> Self {
        let buckets = baselines.iter().flat_map(|(_, normal)| normal.to_buckets());
        Self {
            keys: baselines.iter().map(|(key, _)| key.bits()).collect(),
            latencies: buckets.collect(),
            ..Self::default()
        }
    }

    /// Returns the baselines.
    pub fn list(&self) -> Vec<(Key, NormalLatency)> {
        let pairs = self.keys.iter().zip(self.latencies.as_chunks().0);
        let pairs = pairs.take(Learner::MAX_BASELINES);
        pairs
            .map(|(key, buckets)| (Key::from_bits(*key), NormalLatency::from_buckets(*buckets)))
            .collect()
    }
}
