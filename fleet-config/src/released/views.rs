//! Converts between the current configuration types (the model) and the types that earlier releases
//! made public (the released types). Both directions are needed, because programs may modify a
//! released type or build one by hand.

use std::sync::Arc;

use super::{
    Affinity, Backend, BackendOptions, FleetConfig, FleetFile, FleetOptions, PathMatch, Route,
    RouteOptions, Service, ServiceOptions,
    config::{QUERY_MARK, REGEX_MARK},
};
use crate::model::{self, Fleet, Scheme};

impl From<Arc<Fleet>> for FleetFile {
    fn from(fleet: Arc<Fleet>) -> Self {
        Self {
            config: fleet.view(),
            options: FleetOptions {
                fleet,
                services: Arc::default(),
            },
        }
    }
}

impl Fleet {
    /// Converts this configuration to `FleetConfig`, the public type from earlier releases.
    /// Settings that were added later are left out.
    pub fn view(&self) -> FleetConfig {
        let services = self
            .services
            .iter()
            .map(|(name, service)| (name.clone(), Service::of(service.clone())));
        FleetConfig {
            pops: self.pops.clone(),
            services: services.collect(),
            warnings: self.warnings.clone(),
        }
    }

    /// Rebuilds a `Fleet` from the public types of earlier releases. `config` supplies the older
    /// settings, including any that the caller has changed, and `options` supplies the newer ones.
    pub fn of_views(config: &FleetConfig, options: &FleetOptions) -> Arc<Self> {
        let known = &options.fleet;
        if known.view() == *config {
            return known.clone();
        }
        let services = config.services.iter().map(|(name, view)| {
            (
                name.clone(),
                view.over(known.services.get(name).cloned().unwrap_or_default()),
            )
        });
        Arc::new(Self {
            pops: config.pops.clone(),
            services: services.collect(),
            warnings: config.warnings.clone(),
            ..Self::clone(known)
        })
    }
}

impl Service {
    fn of(service: model::Service) -> Self {
        Self {
            routes: service.routes.iter().cloned().map(Route::of).collect(),
            backends: service
                .backends
                .into_iter()
                .map(|(region, backend)| (region, Backend::of(backend)))
                .collect(),
            affinity: match service.affinity {
                Some(model::Affinity::ClientAddress) => Some(Affinity::ClientAddress),
                Some(model::Affinity::Header(name)) => Some(Affinity::Header(name)),
                Some(model::Affinity::Cookie(_)) | None => None,
            },
            throttle: service.quota,
            timeouts: service.timeouts,
            breaker: service.breaker,
            limits: service.limits,
            protocol: service.protocol,
            host_header: service.host_header,
            preserve_header_case: service.preserve_header_case,
            tls: service.tls,
            upgrades: service.upgrades,
            ejection: service.ejection,
            priority: service.priority,
            retry: service.retry,
            fallback: service.fallback,
            cors: service.cors,
            failover: service.failover,
            health_check: service.health_check,
        }
    }

    fn over(&self, mut rest: model::Service) -> model::Service {
        let view = self.clone();
        let mut routes = rest.routes.into_iter();
        let backends = view
            .backends
            .into_iter()
            .map(|(region, view)| (region.clone(), view.over(rest.backends.remove(&region))));
        model::Service {
            routes: view
                .routes
                .iter()
                .map(|view| view.over(routes.next().unwrap_or_default()))
                .collect(),
            backends: backends.collect(),
            affinity: match view.affinity {
                Some(Affinity::ClientAddress) => Some(model::Affinity::ClientAddress),
                Some(Affinity::Header(name)) => Some(model::Affinity::Header(name)),
                None => rest
                    .affinity
                    .filter(|by| matches!(by, model::Affinity::Cookie(_))),
            },
            quota: view.throttle,
            timeouts: view.timeouts,
            breaker: view.breaker,
            limits: view.limits,
            protocol: view.protocol,
            host_header: view.host_header,
            preserve_header_case: view.preserve_header_case,
            tls: view.tls,
            upgrades: view.upgrades,
            ejection: view.ejection,
            priority: view.priority,
            retry: view.retry,
            fallback: view.fallback,
            cors: view.cors,
            failover: view.failover,
            health_check: view.health_check,
            ..rest
        }
    }
}

impl Route {
    fn of(route: model::Route) -> Self {
        let mut headers = route.headers;
        headers.extend(
            route
                .query
                .into_iter()
                .map(|(name, value)| (format!("{QUERY_MARK}{name}"), value)),
        );
        headers.sort_unstable();
        let path = match route.path {
            model::PathMatch::Prefix(path) => PathMatch::Prefix(path),
            model::PathMatch::Exact(path) => PathMatch::Exact(path),
            model::PathMatch::Regex(regex) => PathMatch::Exact(format!("{REGEX_MARK}{regex}")),
        };
        Self {
            path,
            headers,
            hosts: route.hosts,
            methods: route.methods,
            priority: route.priority,
            max_request_bytes: route.max_request_bytes,
            prefix_rewrite: route.prefix_rewrite,
            normalize_path: route.normalize_path,
        }
    }

    pub(super) fn over(&self, rest: model::Route) -> model::Route {
        let view = self.clone();
        let owned = |(name, value): (&str, &str)| (name.to_owned(), value.to_owned());
        model::Route {
            path: self.path.to_model(),
            headers: self.header_fields().map(owned).collect(),
            query: self.query().map(owned).collect(),
            hosts: view.hosts,
            methods: view.methods,
            priority: view.priority,
            max_request_bytes: view.max_request_bytes,
            prefix_rewrite: view.prefix_rewrite,
            normalize_path: view.normalize_path,
            ..rest
        }
    }
}

impl PathMatch {
    pub(super) fn to_model(&self) -> model::PathMatch {
        match self {
            _ if let Some(regex) = self.regex() => model::PathMatch::Regex(regex.to_owned()),
            Self::Prefix(path) => model::PathMatch::Prefix(path.clone()),
            Self::Exact(path) => model::PathMatch::Exact(path.clone()),
        }
    }
}

impl Backend {
    fn of(backend: model::Backend) -> Self {
        Self {
            name: backend.name,
            endpoints: backend.endpoints,
            capacity_rps: backend.capacity_rps,
            host_header: backend.host_header,
            path: backend.path,
        }
    }

    fn over(self, rest: Option<model::Backend>) -> model::Backend {
        let rest = rest.unwrap_or_else(|| model::Backend::new(self.name.clone()));
        model::Backend {
            name: self.name,
            endpoints: self.endpoints,
            capacity_rps: self.capacity_rps,
            host_header: self.host_header,
            path: self.path,
            ..rest
        }
    }
}

impl ServiceOptions {
    pub(super) fn of(service: &model::Service) -> Self {
        let affinity_cookie = service.affinity_cookie().map(str::to_owned);
        let service = service.clone();
        let mut routes = Vec::from_iter(service.routes.into_iter().map(RouteOptions::of));
        if routes.iter().all(|route| *route == RouteOptions::default()) {
            routes.clear();
        }
        let backends = service
            .backends
            .into_iter()
            .map(|(region, backend)| (region, BackendOptions::of(backend)));
        Self {
            affinity_cookie,
            routes,
            backends: backends
                .filter(|(_, options)| *options != BackendOptions::default())
                .collect(),
            cors: service.cors_answers,
            tuning: service.tuning,
            fixed_connect: service.fixed_connect,
            fixed_max_queue: service.fixed_max_queue,
            fixed_queue_timeout: service.fixed_queue_timeout,
            wait_for_endpoint: service.wait_for_endpoint,
            requires: service.requires,
            fleet_concurrency: service.fleet_concurrency,
            load_report: service.load_report,
            filters: service.filters,
            own_headers: service.own_headers,
            retry_statuses: service.retry_statuses,
            credential_headers: service.credential_headers,
            drain: service.drain,
        }
    }
}

impl RouteOptions {
    fn of(route: model::Route) -> Self {
        Self {
            filters: route.filters,
            redirect: route.redirect,
            respond: route.respond,
            path_rewrite: route.path_rewrite,
            timeouts: route.timeouts,
            split: route.split,
            mirror: route.mirror,
            repeatable: route.repeatable,
        }
    }

    pub(super) fn into_model(self) -> model::Route {
        model::Route {
            filters: self.filters,
            redirect: self.redirect,
            respond: self.respond,
            path_rewrite: self.path_rewrite,
            timeouts: self.timeouts,
            split: self.split,
            mirror: self.mirror,
            repeatable: self.repeatable,
            ..model::Route::default()
        }
    }
}

impl BackendOptions {
    fn of(backend: model::Backend) -> Self {
        Self {
            srv_speaks_tls: backend.srv_scheme == Scheme::Https,
            kubernetes: backend.kubernetes,
            srv: backend.srv,
            capacity_rps_per_endpoint: backend.capacity_rps_per_endpoint,
            envoy_clusters: backend.envoy_clusters,
            envoy_weights: backend.envoy_weights,
        }
    }
}
