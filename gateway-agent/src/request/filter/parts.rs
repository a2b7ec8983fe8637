//! Builds the filters of each route. Parts that several routes have in common are built once and
//! shared.

use std::{collections::HashMap, rc::Rc, sync::Arc};

use fleet_config::{
    HeaderChanges,
    model::{Fleet, RouteEntry, Service},
};
use fleet_rules::ids::ServiceName;

use super::{
    Filter, Filters,
    access::Access,
    affinity_cookie::AffinityCookie,
    cors::Cors,
    headers::Changes,
    identity_headers::{self, IdentityHeaders},
    mirror::Mirror,
    redirect::Redirect,
    respond::Respond,
    rewrite::Rewrite,
    split::Split,
};
use crate::{
    backend::{auth_pool::AuthPools, connections::Connections},
    config::external::External,
};

/// Builds the request filters of all routes in one configuration, and caches the parts that several
/// routes can share.
pub(crate) struct Parts<'a> {
    external: &'a External,
    fleet: &'a Fleet,
    pools: AuthPools,
    /// The header filters built so far, keyed by the memory address of their settings. Routes that
    /// inherit the same settings share that address, and therefore share one filter. Each entry
    /// holds the settings' `Arc`, so that the address cannot be reused.
    changes: HashMap<*const HeaderChanges, (Arc<HeaderChanges>, Rc<Changes>)>,
    identity_headers: HashMap<Vec<ServiceName>, Option<Rc<IdentityHeaders>>>,
}

impl<'a> Parts<'a> {
    pub(crate) fn new(
        external: &'a External,
        fleet: &'a Fleet,
        connections: &Rc<Connections>,
    ) -> Self {
        Self {
            external,
            fleet,
            pools: AuthPools::new(connections),
            changes: HashMap::new(),
            identity_headers: HashMap::new(),
        }
    }

    /// Builds the filters of a route, or returns `None` if it has none.
    pub(crate) fn of_route(
        &mut self,
        entry: RouteEntry<'_>,
        split: Option<Split>,
        mirror: Option<Mirror>,
    ) -> Option<Filters> {
        let route = entry.route;
        let filters = &entry.route.filters;
        let redirect = |settings| Box::new(Redirect::new(settings, entry.route));
        let access = filters.access.as_ref();
        let access =
            access.map(|settings| Box::new(Access::new(settings, self.external, &mut self.pools)));
        let identity_headers = self
            .identity_headers
            .entry(entry.services().cloned().collect());
        let identity_headers = identity_headers
            .or_insert_with(|| {
                IdentityHeaders::new(&identity_headers::of_services(entry.services(), self.fleet))
            })
            .clone();
        let [cors, rewrite, request_headers, response_headers, gzip] =
            self.for_any_service(entry, filters);
        let identifying = [
            filters.request_id.then_some(Filter::RequestId),
            cors,
            filters
                .https_redirect
                .as_ref()
                .map(redirect)
                .map(Filter::HttpsRedirect),
            identity_headers.map(Filter::IdentityHeaders),
            access.map(Filter::Access),
        ];
        all(
            identifying,
            [
                route.redirect.as_ref().map(redirect).map(Filter::Redirect),
                route
                    .respond
                    .as_ref()
                    .map(Respond::new)
                    .map(Filter::Respond),
                AffinityCookie::new(entry.service).map(Filter::AffinityCookie),
                split.map(Box::new).map(Filter::Split),
                rewrite,
                request_headers,
                response_headers,
                mirror.map(Filter::Mirror),
                gzip,
            ],
        )
    }

    /// Builds the filters for requests that the route `entry` sends to another service, `target`,
    /// through a traffic split or mirror.
    pub(crate) fn of_target(&mut self, entry: RouteEntry<'_>, target: &Service) -> Option<Filters> {
        let mut filters = entry.route.filters.clone();
        filters.change_headers(&target.own_headers);
        all([], self.for_any_service(entry, &filters))
    }

    /// Builds the filters that apply whether a request goes to the route's own service or to a
    /// split or mirror target: CORS, path rewriting, request headers, response headers and gzip.
    fn for_any_service(
        &mut self,
        entry: RouteEntry<'_>,
        filters: &fleet_config::Filters,
    ) -> [Option<Filter>; 5] {
        let cors = entry.service.cors.as_ref();
        [
            cors.map(|cors| Filter::Cors(Cors::new(cors))),
            Rewrite::new(entry.route).map(Filter::Rewrite),
            self.changes(&filters.request_headers)
                .map(Filter::RequestHeaders),
            self.changes(&filters.response_headers)
                .map(Filter::ResponseHeaders),
            filters.gzip.then_some(Filter::Gzip),
        ]
    }

    fn changes(&mut self, settings: &Arc<HeaderChanges>) -> Option<Rc<Changes>> {
        if settings.is_empty() {
            return None;
        }
        let new = || {
            (
                settings.clone(),
                Rc::new(Changes::new(settings, self.external)),
            )
        };
        Some(
            self.changes
                .entry(Arc::as_ptr(settings))
                .or_insert_with(new)
                .1
                .clone(),
        )
    }
}

fn all<const N: usize, const M: usize>(
    identifying: [Option<Filter>; N],
    others: [Option<Filter>; M],
) -> Option<Filters> {
    let filters = Filters {
        identifying: identifying.iter().flatten().count(),
        all: identifying.into_iter().chain(others).flatten().collect(),
    };
    (!filters.all.is_empty()).then_some(filters)
}
