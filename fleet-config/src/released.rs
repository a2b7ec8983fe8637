//! Released types and functions, as views of the [model](crate::model). Nothing else in this crate uses them.

mod config;
mod options;
mod views;

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use breaker_core::ids::ServiceName;

pub use self::{
    config::{Affinity, Backend, FleetConfig, PathMatch, Route, Service},
    options::{BackendOptions, FleetFile, FleetOptions, RouteOptions, ServiceOptions},
};
use crate::{ConfigErrors, PathMatcher, Router, fleet, model::Fleet};

impl FleetConfig {
    /// Reads a fleet file, YAML or JSON. `source` names it in messages.
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        FleetFile::parse(text, source).map(|file| file.config)
    }

    /// Like [`parse`](Self::parse), with the text in the spelling that agents and
    /// control planes of every version read: `"20"` as `20`, `1m30s` as `90s`.
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse_respelled<'t>(
        text: &'t str,
        source: &str,
    ) -> Result<(Self, Cow<'t, str>), ConfigErrors> {
        FleetFile::parse_respelled(text, source).map(|(file, text)| (file.config, text))
    }

    /// Like [`parse`](Self::parse), but unknown keys are warnings: an agent must
    /// survive a file that a newer control plane has accepted.
    ///
    /// # Errors
    /// Everything else that is wrong with it, at once.
    pub fn parse_lenient(text: &str, source: &str) -> Result<(Self, Vec<String>), ConfigErrors> {
        let config = FleetFile::parse_lenient(text, source)?.config;
        let warnings = config.warnings.clone();
        Ok((config, warnings))
    }
}

impl FleetFile {
    /// As [`FleetConfig::parse`].
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, false).map(|(file, _)| file)
    }

    /// As [`FleetConfig::parse_respelled`].
    ///
    /// # Errors
    /// Everything that is wrong with it, at once.
    pub fn parse_respelled<'t>(
        text: &'t str,
        source: &str,
    ) -> Result<(Self, Cow<'t, str>), ConfigErrors> {
        read(text, source, false)
    }

    /// As [`FleetConfig::parse_lenient`]; the warnings are in `config`.
    ///
    /// # Errors
    /// Everything but unknown keys that is wrong with it, at once.
    pub fn parse_lenient(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, true).map(|(file, _)| file)
    }
}

fn read<'t>(
    text: &'t str,
    source: &str,
    lenient: bool,
) -> Result<(FleetFile, Cow<'t, str>), ConfigErrors> {
    fleet::read(text, source, lenient).map(|(fleet, text)| (Arc::new(fleet).into(), text))
}

/// One route with its service.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct RouteEntry<'f> {
    pub name: &'f ServiceName,
    pub service: &'f Service,
    pub service_options: &'f ServiceOptions,
    pub index: usize,
    pub route: &'f Route,
    pub options: &'f RouteOptions,
}

impl<'f> RouteEntry<'f> {
    /// All routes of a fleet, in the order that decides ties.
    pub fn all(config: &'f FleetConfig, options: &'f FleetOptions) -> impl Iterator<Item = Self> {
        let places: HashMap<_, _> = options.route_order().iter().zip(0_usize..).collect();
        let mut services = Vec::from_iter(&config.services);
        services.sort_by_key(|(name, _)| places.get(name));
        services.into_iter().flat_map(|(name, service)| {
            let service_options = options.of(name.as_str());
            let routes = service.routes.iter().enumerate();
            routes.map(move |(index, route)| Self {
                name,
                service,
                service_options,
                index,
                route,
                options: service_options.route(index),
            })
        })
    }

    /// The services that get its requests: its own, and the targets of its split and its mirror.
    pub fn services(self) -> impl Iterator<Item = &'f ServiceName> {
        let targets = self.options.split.iter().chain(&self.options.mirror);
        [self.name].into_iter().chain(targets.map(|(name, _)| name))
    }
}

impl<T> Router<T> {
    /// As [`of`](Self::of), for views.
    pub fn new<'f>(
        config: &'f FleetConfig,
        options: &'f FleetOptions,
        mut target: impl FnMut(RouteEntry<'f>) -> Option<T>,
    ) -> Self {
        let mut views = RouteEntry::all(config, options);
        Self::of(&Fleet::of_views(config, options), |_| target(views.next()?))
    }
}

impl PathMatcher {
    /// As [`of`](Self::of), for a view.
    pub fn new(route: &Route) -> Self {
        Self::of(&route.path.to_model())
    }
}

/// What `new` adds to (`+`), removes from (`-`) and changes in (`~`) `old`, by key:
/// `~ services.pay.breaker.open_duration: 30s → 2s`. Empty if they mean the same,
/// however they are written. Secrets are hidden.
pub fn diff(old: &FleetConfig, new: &FleetConfig) -> Vec<String> {
    let none = FleetOptions::default();
    diff_with_options((old, &none), (new, &none))
}

/// As [`diff`], with the changes of options.
pub fn diff_with_options(
    old: (&FleetConfig, &FleetOptions),
    new: (&FleetConfig, &FleetOptions),
) -> Vec<String> {
    Fleet::of_views(old.0, old.1).diff(&Fleet::of_views(new.0, new.1))
}

/// Every setting that has a value, defaults too: `services.pay.breaker.open_duration`, `30s`.
/// What is off or not limited has none, such as `throttle` or `capacity_rps`.
pub fn settings(config: &FleetConfig) -> Vec<(String, String)> {
    settings_with_options(config.clone().into())
}

/// As [`settings`], with the options.
pub fn settings_with_options(file: FleetFile) -> Vec<(String, String)> {
    Fleet::of_views(&file.config, &file.options).settings()
}

/// See [`model::Route::settings`](crate::model::Route::settings).
pub fn route_settings(options: &RouteOptions) -> Vec<(String, String)> {
    options.clone().into_model().settings()
}
