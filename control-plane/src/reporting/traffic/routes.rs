//! Builds the rows of a service's routes, summed over all its regions.

use std::collections::BTreeMap;

use rampmeter_api::v1;

use super::{Reader, Row, Sum, rank};

impl Reader<'_> {
    /// Returns a row for each route and method that has had requests, and one for each of the
    /// service's other routes, worst first. A route of another service appears if it splits or
    /// mirrors requests to this one.
    pub(crate) fn routes(&self, service: &str) -> Vec<v1::RouteRow> {
        let configured = self.fleet.file.service(service);
        // Routes that differ only in a hidden secret have the same name, and share a row.
        let mut routes = BTreeMap::<String, BTreeMap<&str, Sum>>::new();
        for route in &configured.routes {
            routes.entry(route.conditions()).or_default();
        }
        for backend in configured.backends.values() {
            let (period, summaries) = self.read(&backend.name, |table| {
                let period = table.period(self.now);
                let all = table.routes();
                let all = all.map(|(route, entry)| (route, entry.summary(period.from)));
                (period, Vec::from_iter(all))
            });
            for ((key, method), summary) in summaries {
                if let Some(name) = self.fleet.route_name(key) {
                    let methods = routes.entry(name.to_owned()).or_default();
                    let sum = methods.entry(method.as_str()).or_default();
                    sum.add(&summary, period);
                }
            }
        }
        let mut rows = Vec::new();
        for (route, methods) in routes {
            let mut idle = v1::RouteRow::default();
            (idle.service, idle.route) = (service.to_owned(), route);
            let before = rows.len();
            rows.extend(methods.into_iter().filter_map(|(method, sum)| {
                let mut row = idle.clone();
                (row.method, row.statistics) = (method.to_owned(), Some(sum.statistics()?));
                Some(row)
            }));
            if rows.len() == before {
                rows.push(idle);
            }
        }
        rows.sort_by_cached_key(Row::rank);
        rows
    }
}

impl Row for v1::RouteRow {
    fn name(&self) -> String {
        format!("{} {} {}", self.service, self.route, self.method)
    }

    fn rank(&self) -> String {
        rank(self.statistics.as_ref()) + &self.name()
    }
}
