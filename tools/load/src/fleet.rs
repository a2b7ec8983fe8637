//! The services, regions and POPs of the simulated fleet, and the fleet file that describes them.

use std::{collections::HashMap, fmt::Write as _};

use fleet_rules::PopId;

pub(crate) const REGIONS: [&str; 2] = ["us-east", "us-west"];

/// A placeholder address for every backend. Requests are only simulated, so nothing needs to listen
/// there.
const ENDPOINT: &str = "http://127.0.0.1:9";

/// The names of services, backends and POPs, as used in protocol messages. Faults are injected into
/// the first region of the first service, which is called the target.
#[derive(Debug)]
pub(crate) struct Names {
    pub(crate) services: Vec<String>,
    /// The backend names: two for each service, in the order of [`REGIONS`].
    pub(crate) backends: Vec<String>,
    pub(crate) pops: Vec<PopId>,
    indexes: HashMap<String, usize>,
}

impl Names {
    /// Generates names for the given numbers of backends and POPs.
    ///
    /// # Panics
    /// Never panics, because the generated names are valid.
    pub(crate) fn new(backends: usize, pops: usize) -> Self {
        let services = (0..backends.div_ceil(REGIONS.len())).map(|i| match i {
            0 => "target".to_owned(),
            i => format!("service-{i:04}"),
        });
        let services: Vec<_> = services.collect();
        let of_service = |service: &String| REGIONS.map(|region| format!("{service}/{region}"));
        let backends: Vec<_> = services.iter().flat_map(of_service).collect();
        let all = services
            .iter()
            .enumerate()
            .chain(backends.iter().enumerate());
        let indexes = all.map(|(i, name)| (name.clone(), i)).collect();
        let pop = |i| PopId::new(&format!("pop-{i:02}")).expect("a valid name");
        Self {
            services,
            backends,
            pops: (0..pops).map(pop).collect(),
            indexes,
        }
    }

    /// Returns the service index and the region index of a backend.
    pub(crate) fn find(&self, backend: &str) -> Option<(usize, usize)> {
        let index = self.indexes.get(backend)?;
        Some((index / REGIONS.len(), index % REGIONS.len()))
    }

    pub(crate) fn find_service(&self, service: &str) -> Option<usize> {
        self.indexes.get(service).copied()
    }

    /// Returns the text of the fleet file. The target service has short open and ramp durations, so
    /// that a scenario does not wait long for recovery.
    pub(crate) fn fleet_file(&self) -> String {
        let mut yaml = "pops:\n".to_owned();
        let order = REGIONS.join(", ");
        for pop in &self.pops {
            let _ = writeln!(yaml, "  {}: {{region_order: [{order}]}}", pop.as_str());
        }
        // The simulated services have no data, so any region can serve any request.
        yaml += "defaults: {failover: {interchangeable: true}}\nservices:\n";
        for (i, service) in self.services.iter().enumerate() {
            let _ = writeln!(yaml, "  {service}:");
            let _ = writeln!(yaml, "    routes: [{{path_prefix: /{service}}}]");
            if i == 0 {
                yaml += "    breaker: {open_duration: 5s, ramp_duration: 3s}\n";
            }
            yaml += "    backends:\n";
            for region in REGIONS {
                let _ = writeln!(yaml, "      {region}: {{endpoints: [\"{ENDPOINT}\"]}}");
            }
        }
        yaml
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backends_are_found_by_name() {
        let names = Names::new(200, 20);
        assert_eq!((names.services.len(), names.backends.len()), (100, 200));
        assert_eq!(names.find("target/us-east"), Some((0, 0)));
        assert_eq!(names.find("service-0099/us-west"), Some((99, 1)));
        assert_eq!(names.find("payments/us-west"), None);
    }
}
