//! Builds the rows of a service's routes.

use std::collections::BTreeMap;

use fleet_config::secrets::Sight;
use fleet_rules::traffic::{Summary, Table};
use rampmeter_api::v1;

use super::{Reader, Row, rank, statistics};

impl Reader<'_> {
    /// Returns a row for each route and method that has had requests, and one for each of the
    /// service's other routes, worst first.
    pub(crate) fn routes(&self, service: &str, sight: &Sight) -> Vec<v1::RouteRow> {
        let (period, summaries) = self.read_service(service, |table| {
            let period = self.period(table);
            let all = table.routes();
            let all = all.map(|(route, entry)| (route, entry.summary(period.from)));
            (period, Vec::from_iter(all))
        });
        let mut routes = BTreeMap::<u64, BTreeMap<&str, Summary>>::new();
        let configured = self.fleet.file.service(service);
        let mut names = BTreeMap::new();
        for (index, route) in configured.routes.iter().enumerate() {
            let key = route.key();
            routes.entry(key).or_default();
            names
                .entry(key)
                .or_insert_with(|| configured.describe_route(index, sight));
        }
        for ((key, method), summary) in summaries {
            if summary.tally.requests() > 0 && (key == 0 || routes.contains_key(&key)) {
                let methods = routes.entry(key).or_default();
                methods.insert(method.as_str(), summary);
            }
        }
        let labels = self.route_labels(service);
        let mut rows = Vec::new();
        for (key, mut methods) in routes {
            if methods.is_empty() {
                methods.insert("", Summary::default());
            }
            rows.extend(methods.into_iter().map(|(method, summary)| v1::RouteRow {
                service: service.to_owned(),
                route: names.get(&key).cloned().unwrap_or_default(),
                label: labels.get(&key).cloned().unwrap_or_default(),
                method: method.to_owned(),
                statistics: statistics(&summary, period),
            }));
        }
        rows.sort_by_cached_key(Row::rank);
        rows
    }

    /// Returns the `route` label of each of a service's routes that has one, by the route's key. Key 0
    /// stands for requests without a route, and has an empty label.
    pub(crate) fn route_labels(&self, service: &str) -> BTreeMap<u64, String> {
        // If two routes have the same conditions, the first gets the requests, so it is added last.
        let routes = self.fleet.file.service(service).routes.iter().rev();
        let mut labels = BTreeMap::from([(0, String::new())]);
        labels.extend(
            routes.filter_map(|route| Some((route.key(), self.labeller.label(service, route)?))),
        );
        labels
    }

    /// Says which requests the rows of these services' routes include.
    pub(crate) fn route_coverage(&self, services: &[&str]) -> v1::Coverage {
        let period = |name: &&str| self.read_service(name, |table| self.period(table));
        self.coverage(services.iter().map(period))
    }

    /// Calls `read` with a service's table, which is empty if no agent has reported anything.
    fn read_service<T>(&self, service: &str, read: impl Fn(&Table) -> T) -> T {
        let found = self.ctx.traffic.read_service(service, &read);
        found.unwrap_or_else(|| read(&Table::default()))
    }
}

impl Row for v1::RouteRow {
    fn name(&self) -> String {
        [&*self.service, &self.route, &self.label, &self.method].join(" ")
    }

    fn rank(&self) -> String {
        rank(self.statistics.as_ref()) + &self.name()
    }

    fn text(&self) -> String {
        let statuses = self.statistics.iter().flat_map(|of| &of.statuses);
        statuses.fold(self.name(), |text, one| text + " " + &one.code)
    }
}
