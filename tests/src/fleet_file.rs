//! Builds fleet files for tests. The files are written as JSON, which is valid YAML.

use std::{net::SocketAddr, path::Path};

use serde_json::{Map, Value, json};

/// A builder for a fleet file.
#[derive(Debug, Clone, Default)]
pub struct FleetFile {
    pops: Map<String, Value>,
    defaults: Map<String, Value>,
    services: Map<String, Value>,
}

impl FleetFile {
    /// Creates a fleet file with POPs named `pop0`, `pop1` and so on, which all use `region_order`.
    /// Its regions are interchangeable, because the scripted backends store nothing.
    /// [`Self::default`] and [`Self::with_write_regions`] leave that key unset.
    pub fn new(pops: usize, region_order: &[&str]) -> Self {
        let pop = |index| {
            (
                format!("pop{index}"),
                json!({ "region_order": region_order }),
            )
        };
        Self {
            pops: (0..pops).map(pop).collect(),
            ..Self::default()
        }
        .setting("failover", "interchangeable", true)
    }

    /// Leaves `failover.interchangeable` unset, so that each service has a write region.
    #[must_use]
    pub fn with_write_regions(mut self) -> Self {
        if let Some(Value::Object(failover)) = self.defaults.get_mut("failover") {
            failover.remove("interchangeable");
        }
        self
    }

    /// Adds a POP that prefers the regions in this order.
    #[must_use]
    pub fn pop(mut self, name: &str, region_order: &[&str]) -> Self {
        let pop = json!({ "region_order": region_order });
        self.pops.insert(name.to_owned(), pop);
        self
    }

    /// Sets the capacity of one region of a service, in requests per second.
    #[must_use]
    pub fn capacity(mut self, service: &str, region: &str, per_second: f64) -> Self {
        self.services[service]["backends"][region]["capacity_rps"] = per_second.into();
        self
    }

    /// Adds a service with the route `/NAME` and the given region and endpoint pairs. Repeat a
    /// region to give it several endpoints.
    #[must_use]
    pub fn service(mut self, name: &str, backends: &[(&str, SocketAddr)]) -> Self {
        let backend = |(region, _): &(&str, SocketAddr)| {
            let of_region = backends.iter().filter(|(other, _)| other == region);
            let urls = of_region.map(|(_, address)| format!("http://{address}"));
            let endpoints: Vec<_> = urls.collect();
            ((*region).to_owned(), json!({ "endpoints": endpoints }))
        };
        let backends: Map<_, _> = backends.iter().map(backend).collect();
        let service =
            json!({ "routes": [{ "path_prefix": format!("/{name}") }], "backends": backends });
        self.services.insert(name.to_owned(), service);
        self
    }

    /// Sets a configuration key of one service.
    #[must_use]
    pub fn of_service(mut self, service: &str, key: &str, value: Value) -> Self {
        self.services[service][key] = value;
        self
    }

    /// Sets a default breaker setting for all services.
    #[must_use]
    pub fn breaker(self, key: &str, value: impl Into<Value>) -> Self {
        self.default_of("breaker", key, value.into())
    }

    /// Sets a default timeout for all services.
    #[must_use]
    pub fn timeout(self, key: &str, value: &str) -> Self {
        self.default_of("timeouts", key, value.into())
    }

    /// Sets `key` in the section `section` of the defaults for all services.
    #[must_use]
    pub fn setting(self, section: &str, key: &str, value: impl Into<Value>) -> Self {
        self.default_of(section, key, value.into())
    }

    /// Keeps latency from opening a breaker or causing rejections. A stalled machine looks like a
    /// slow backend, which would disturb a test that is about something else.
    #[must_use]
    pub fn tolerating_stalls(self) -> Self {
        self.breaker("slow_call_factor", 0)
            .setting("limits", "queue_timeout", "60s")
    }

    /// Turns off slow calls and the whole of overload control, for tests of failures alone. A 503
    /// then counts like a 500.
    #[must_use]
    pub fn ignoring_latency(self) -> Self {
        self.breaker("slow_call_factor", 0)
            .breaker("overload_throttle", false)
    }

    fn default_of(mut self, group: &str, key: &str, value: Value) -> Self {
        let group = self.defaults.entry(group).or_insert_with(|| json!({}));
        group[key] = value;
        self
    }

    /// Returns the names of the POPs.
    pub fn pops(&self) -> impl Iterator<Item = &str> {
        self.pops.keys().map(String::as_str)
    }

    /// Returns the text of the fleet file.
    pub fn text(&self) -> String {
        let file =
            json!({ "pops": self.pops, "defaults": self.defaults, "services": self.services });
        format!("{file:#}")
    }

    /// Writes the fleet file to `path`.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn write(&self, path: &Path) -> std::io::Result<()> {
        std::fs::write(path, self.text())
    }
}
