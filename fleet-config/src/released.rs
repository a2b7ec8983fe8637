//! Types and functions from released versions, kept for compatibility as views of the
//! [model](crate::model). Nothing else in this crate uses them.

mod config;
mod options;
mod views;

use std::{borrow::Cow, collections::HashMap, sync::Arc};

use breaker_core::ids::ServiceName;

pub use self::{
    config::{Affinity, Backend, FleetConfig, PathMatch, Route, Service},
    options::{BackendOptions, FleetFile, FleetOptions, RouteOptions, ServiceOptions},
};
pub use crate::settings::Quota as Throttle;
use crate::{ConfigErrors, PathMatcher, Router, fleet, model::Fleet};

impl FleetConfig {
    /// Parses a fleet file in YAML or JSON. `source` is the file name used in messages.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        FleetFile::parse(text, source).map(|file| file.config)
    }

    /// Parses a fleet file like [`parse`](Self::parse), and also returns its text in the spelling
    /// that agents and control planes of every version can parse. For example, `"20"` becomes `20`
    /// and `1m30s` becomes `90s`.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once.
    pub fn parse_respelled<'t>(
        text: &'t str,
        source: &str,
    ) -> Result<(Self, Cow<'t, str>), ConfigErrors> {
        FleetFile::parse_respelled(text, source).map(|(file, text)| (file.config, text))
    }

    /// Parses a fleet file like [`parse`](Self::parse), but treats unknown keys as warnings. An
    /// agent needs this to use a file that a newer control plane has accepted.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once, except for unknown keys.
    pub fn parse_lenient(text: &str, source: &str) -> Result<(Self, Vec<String>), ConfigErrors> {
        let config = FleetFile::parse_lenient(text, source)?.config;
        let warnings = config.warnings.clone();
        Ok((config, warnings))
    }
}

impl FleetFile {
    /// Parses a fleet file like [`FleetConfig::parse`], and also returns the settings that were
    /// added after the first release.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once.
    pub fn parse(text: &str, source: &str) -> Result<Self, ConfigErrors> {
        read(text, source, false).map(|(file, _)| file)
    }

    /// Parses a fleet file, including the settings that were added after the first release. Like
    /// [`FleetConfig::parse_respelled`], also returns the text in a spelling that every version can
    /// parse.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once.
    pub fn parse_respelled<'t>(
        text: &'t str,
        source: &str,
    ) -> Result<(Self, Cow<'t, str>), ConfigErrors> {
        read(text, source, false)
    }

    /// Parses a fleet file and treats unknown keys as warnings, like
    /// [`FleetConfig::parse_lenient`]. The warnings are in `config.warnings`.
    ///
    /// # Errors
    ///
    /// Returns all errors in the file at once, except for unknown keys.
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

/// A route together with its service, and the settings of each that were added after the first
/// release (their options).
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
    /// Returns all routes of a fleet in order of precedence: if two routes match a request equally
    /// well, the earlier one wins.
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

    /// Returns the services that receive the route's requests: its own service, and its split and
    /// mirror targets.
    pub fn services(self) -> impl Iterator<Item = &'f ServiceName> {
        let targets = self.options.split.iter().chain(&self.options.mirror);
        [self.name].into_iter().chain(targets.map(|(name, _)| name))
    }
}

impl<T> Router<T> {
    /// Builds a router for the fleet's routes like [`of`](Self::of), but takes the
    /// backwards-compatible configuration types of earlier releases.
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
    /// Compiles a route's path condition like [`of`](Self::of), but takes the backwards-compatible
    /// `Route` type of earlier releases.
    pub fn new(route: &Route) -> Self {
        Self::of(&route.path.to_model())
    }
}

/// Returns one line for each key that `new` adds (`+`), removes (`-`) or changes (`~`) relative to
/// `old`, such as `~ services.pay.breaker.open_duration: 30s → 2s`. The result is empty if both
/// mean the same, however they are written. Secrets are hidden.
pub fn diff(old: &FleetConfig, new: &FleetConfig) -> Vec<String> {
    let none = FleetOptions::default();
    diff_with_options((old, &none), (new, &none))
}

/// Returns one line for each difference between two configurations, like [`diff`], but also covers
/// the settings in `FleetOptions`, which were added after the first release.
pub fn diff_with_options(
    old: (&FleetConfig, &FleetOptions),
    new: (&FleetConfig, &FleetOptions),
) -> Vec<String> {
    Fleet::of_views(old.0, old.1).diff(&Fleet::of_views(new.0, new.1), &crate::secrets::Sight::All)
}

/// Returns every setting that has a value, including defaults, as pairs such as
/// (`services.pay.breaker.open_duration`, `30s`). Settings that are off or unlimited, such as an
/// unset `throttle` or `capacity_rps`, are omitted.
pub fn settings(config: &FleetConfig) -> Vec<(String, String)> {
    settings_with_options(config.clone().into())
}

/// Returns every setting as a (key, value) pair, like [`settings`], but also covers the settings in
/// `FleetOptions`, which were added after the first release.
pub fn settings_with_options(file: FleetFile) -> Vec<(String, String)> {
    Fleet::of_views(&file.config, &file.options).settings()
}

/// Lists the settings that apply to a route's requests. See
/// [`model::Route::settings`](crate::model::Route::settings).
pub fn route_settings(options: &RouteOptions) -> Vec<(String, String)> {
    options.clone().into_model().settings()
}
