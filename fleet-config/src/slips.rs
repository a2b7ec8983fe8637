//! Warns of valid values that mean something else than their writer probably thinks.

use crate::{
    guard::Guard, matcher::PathMatcher, model::Route, options::RouteOptions, pattern, read::At,
};

/// `${TOKEN}`. The text may be a secret, so the warning leaves it out.
pub(crate) fn variable(at: &At<'_>, text: &str) {
    if text
        .split_once("${")
        .is_some_and(|(_, rest)| rest.contains('}'))
    {
        at.warn("${…} is taken as it is written, as variables are not replaced: fill it in first, for example with envsubst");
    }
}

/// `1.200` for 1,200.
pub(crate) fn thousands(at: &At<'_>, number: f64) {
    let typed = at.shown();
    let Some((before, after)) = typed.trim_matches('"').split_once('.') else {
        return;
    };
    let are_digits = before
        .bytes()
        .chain(after.bytes())
        .all(|byte| byte.is_ascii_digit());
    if are_digits && (1.0..1000.0).contains(&number) && after.len() == 3 && after.ends_with('0') {
        at.warn(format_args!(
            "{before}.{after} is {number}, as the dot is a decimal point: write {before}{after} or {number}"
        ));
    }
}

/// `/users/{id}` and `/users/:id`.
pub(crate) fn path_parameter(at: &At<'_>, path: &str) {
    let is_parameter = |part: &&str| {
        let in_braces = part.contains('{') && part.contains('}') && !part.contains("${");
        in_braces || (part.len() > 1 && part.starts_with(':'))
    };
    if let Some(part) = path.split('/').find(is_parameter) {
        let start: Vec<_> = path.split('/').take_while(|p| !is_parameter(p)).collect();
        at.warn(format_args!(
            "{part} matches only itself, as paths have no parameters: path_prefix: {}/ matches everything below",
            start.join("/")
        ));
    }
}

/// Conditions of a route on header fields.
pub(crate) fn conditions(at: &At<'_>, fields: &[(String, String)]) {
    for (name, value) in fields {
        if value == "*" {
            at.warn(format_args!(
                "{name}: \"*\" matches only a star, as values have no wildcards: write the value that clients send"
            ));
        } else if name == "x-forwarded-proto" {
            at.warn(
                "x-forwarded-proto is compared with what the client sends, not with its connection: \
                 this route does not match a direct HTTPS client, and anybody can match it",
            );
        }
    }
}

/// `\.php$` and `^/admin/`, which nginx would search for in a path.
pub(crate) fn path_regex(at: &At<'_>, route: &Route, options: &RouteOptions) {
    let Some(regex) = route.regex() else { return };
    let guard = Guard::of(options);
    let Some(path) = pattern::examples(regex).pop() else {
        let effect = guard.map(|guard| format!(", so its {} guards nothing", guard.key()));
        return at.warn(format_args!(
            "path_regex can never match{}: it must match the whole path, from its first slash and without the query; .* stands for any start",
            effect.unwrap_or_default()
        ));
    };
    let is_like_prefix = regex.ends_with('/') || (regex.starts_with('^') && !regex.ends_with('$'));
    let below = format!("{}/x", path.trim_end_matches('/'));
    if let Some(guard) =
        guard.filter(|_| is_like_prefix && !PathMatcher::new(route).matches(&below))
    {
        at.warn(format_args!(
            "path_regex must match the whole path, so its {} does not guard {below}: use path_prefix, or end it with .* (or with $ if that is meant)",
            guard.key()
        ));
    }
}
