//! Rewrites the path that backends receive, as configured by `strip_prefix`, `prefix_rewrite` or
//! `path_rewrite`.

use std::rc::Rc;

use fleet_config::{
    PathMatcher,
    model::{PathMatch, Route},
    paths,
};
use http::{HeaderValue, Request, Uri};

use crate::{
    backend::upload::Upload,
    request::{agent_error::AgentError, field_lists::FORWARDED_PREFIX, validate::Invalid},
};

/// A route's path rewriting rule.
#[derive(Debug)]
pub(crate) struct Rewrite {
    from: PathMatch,
    matcher: PathMatcher,
    to: String,
    /// Whether `to` replaces the whole path, rather than only the prefix that the route matches.
    is_whole: bool,
}

impl Rewrite {
    /// Builds the route's rewriting rule, or returns `None` if the route does not rewrite paths.
    pub(crate) fn new(route: &Route) -> Option<Rc<Self>> {
        let path_rewrite = route.path_rewrite.as_deref();
        Some(Rc::new(Self {
            to: path_rewrite.or(route.prefix_rewrite.as_deref())?.to_owned(),
            from: route.path.clone(),
            matcher: PathMatcher::of(&route.path),
            is_whole: path_rewrite.is_some(),
        }))
    }

    pub(super) fn on_attempt(&self, request: &mut Request<Upload>) -> Result<(), AgentError> {
        let mut target = match request.uri().path() {
            // The target `*` refers to the server as a whole, so there is no path to rewrite.
            "*" => return Ok(()),
            path if self.is_whole => self.matcher.replace(path, &self.to),
            path => self.matcher.replace_prefix(path, &self.to),
        };
        // Prevent path traversal: the rule `/files(.*)` → `/public/$1` would turn `/files../secret`
        // into `/public/../secret`.
        let has_dots =
            |path: &str| paths::has_dot_segment(paths::unresolved(path).as_deref().unwrap_or(path));
        if self.is_whole && has_dots(&target) {
            return Err(AgentError::Invalid(Invalid::Ambiguous(
                "the rewritten path has a dot segment",
            )));
        }
        target.extend(
            request
                .uri()
                .query()
                .into_iter()
                .flat_map(|query| ["?", query]),
        );
        let mut uri = std::mem::take(request.uri_mut()).into_parts();
        uri.path_and_query = Some(target.try_into().map_err(|_| AgentError::Internal)?);
        *request.uri_mut() = Uri::from_parts(uri).map_err(|_| AgentError::Internal)?;
        if let Some(prefix) = self.stripped() {
            let headers = request.headers_mut();
            // Append to any existing `X-Forwarded-Prefix` value. Such a value can only come from a
            // trusted proxy, because the header was already removed from other clients' requests.
            let before = headers.get(FORWARDED_PREFIX).map(HeaderValue::as_bytes);
            let all =
                HeaderValue::try_from([before.unwrap_or_default(), prefix.as_bytes()].concat());
            headers.insert(FORWARDED_PREFIX, all.map_err(|_| AgentError::Internal)?);
        }
        Ok(())
    }

    /// Returns whether rewriting `path`, which must match the route literally, would merge repeated
    /// slashes.
    pub(crate) fn merges_slashes(&self, path: &str) -> bool {
        if self.is_whole {
            return path.contains("//");
        }
        let rest = path.strip_prefix(self.from.as_str().trim_end_matches('/'));
        self.to == "/" && rest.is_some_and(|rest| rest.starts_with("//"))
    }

    /// Reverses the path rewrite: maps a `path` as the backend sees it to the path that a client
    /// would use. Returns `None` if the path needs no change or is not reachable through this
    /// route.
    pub(crate) fn undo(&self, path: &str) -> Option<String> {
        let from = self.from.as_str();
        // Leave the path unchanged if it already starts with the route's prefix, as it does when
        // the backend supports `X-Forwarded-Prefix`.
        let known = from != "/" && paths::has_prefix(path, from);
        if known || self.is_whole {
            return None;
        }
        if let PathMatch::Exact(from) = &self.from {
            return (path == self.to).then(|| from.clone());
        }
        paths::has_prefix(path, &self.to).then(|| paths::replace_prefix(path, &self.to, from))
    }

    /// Returns the path prefix that the route removes. Returns `None` if the route replaces the
    /// prefix with another instead of just removing it.
    fn stripped(&self) -> Option<&str> {
        match &self.from {
            PathMatch::Prefix(from) if !self.is_whole && self.to == "/" && from != "/" => {
                Some(from)
            }
            _ => None,
        }
    }
}
