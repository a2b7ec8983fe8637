//! Finds keys that have no value, as an unset template variable leaves them.
//!
//! Where the absence of such a key would remove a protection, a new file is rejected. Stored files
//! must still open, so they read the key as absent. However, an empty `access` admits nobody, and an
//! empty `mode` of a breaker is SHADOW.

use crate::{access, read::At, tree::Value};

/// The sections and lists for which no value plainly means no entries.
#[rustfmt::skip]
const HARMLESS: &[&str] = &[
    "add", "breaker", "cache", "defaults", "dns", "ejection", "envoy_clusters", "envoy_weights",
    "expose_headers", "failure_statuses", "files", "grpc_codes", "harmless_headers",
    "identity_headers", "limits", "mirror", "owners", "remove", "request_headers", "requires",
    "response_headers", "rollout", "routes", "servers", "services", "set", "split", "statuses",
    "timeouts", "upstream",
];

/// A key without a value.
struct EmptyKey<'a> {
    at: At<'a>,
    /// What to write instead, if the key is unsafe to leave empty.
    remedy: Option<&'static str>,
}

/// Reports each key of a fleet or host file that should have a value and has none.
pub(crate) fn check(root: &At<'_>) {
    for key in find(root) {
        let effect = match Vec::from_iter(key.at.path.rsplit('.').take(2))[..] {
            ["mode", "breaker"] => "counts as SHADOW",
            ["access", _] => "admits nobody",
            [check, "access"] if access::CHECKS.contains(&check) => "admits nobody",
            _ => "is ignored",
        };
        key.at.warn(format_args!(
            "has no value and {effect}: {}, or remove the key",
            key.remedy.unwrap_or("give a value")
        ));
        if let Some(remedy) = key.remedy {
            let message = format!("has no value: {remedy}, or remove the key");
            let At { path, line, .. } = &key.at;
            root.report.hazard(path.clone(), *line, path, message);
        }
    }
}

fn find<'a>(root: &At<'a>) -> Vec<EmptyKey<'a>> {
    let mut found = Vec::new();
    collect(root, "", &mut found);
    found
}

/// Adds the empty keys below `at` to `found`. `section` is the key of `at`, or of its list.
fn collect<'a>(at: &At<'a>, section: &str, found: &mut Vec<EmptyKey<'a>>) {
    if !has_null(at.value) {
        return;
    }
    if matches!(at.value, Value::List(_)) {
        for item in at.items().unwrap_or_default() {
            collect(&item, section, found);
        }
    }
    for (key, inner) in at.entries() {
        if at.path.is_empty() && key.starts_with("x-") {
            continue;
        }
        // A route's priority is a single value, but a service's is a section.
        let is_harmless = HARMLESS.contains(&key)
            || at.path == "owners"
            || (key == "priority" && section != "routes");
        if !inner.value.is_null() {
            collect(&inner, key, found);
        } else if !is_harmless {
            let remedy = remedy(section, key);
            found.push(EmptyKey { at: inner, remedy });
        }
    }
}

fn has_null(value: &Value) -> bool {
    value.is_null()
        || value.items().iter().any(|item| has_null(&item.value))
        || value.entries().iter().any(|one| has_null(&one.node.value))
}

/// Returns what to write for a key whose absence would admit more clients, match more requests, or
/// enable an action that the author may have meant to prevent. Returns `None` for other keys.
fn remedy(section: &str, key: &str) -> Option<&'static str> {
    Some(match (section, key) {
        ("breaker", "mode") => "write ENFORCE, SHADOW or DISABLED",
        ("failover", "mode") => "write automatic or manual",
        ("failover", "interchangeable") => "write true, false or for_repeatable",
        ("failover", "primary") => "name the region that accepts writes, write none",
        ("failover", "role_check") => "indent its settings below it, write {} or none",
        (_, "role_check_endpoints") => "list the servers that know the region's role",
        (_, "access") => "indent allow, deny, jwt or forward_auth below it, write none",
        ("access", "allow" | "deny") => "list address ranges, write none",
        ("access", "jwt" | "forward_auth") => "indent its settings below it, write none",
        ("rollout", "required") | (_, "https_redirect") => "write true or false",
        ("routes", "hosts" | "methods" | "headers" | "query") => "say which requests match",
        ("routes", "respond" | "redirect") => "indent its settings below it",
        ("routes", "repeatable") => "write true, false or idempotency_key",
        ("tls", "client_auth") => "write none, optional or required",
        ("", "gateway_secret_file") => "name the file",
        ("", "rejection_status") => "write 429 or 503",
        _ => return None,
    })
}
