//! Lists the "harmless" request headers: those that are known not to identify a user, and so do not
//! prevent sharing a cached response.
//!
//! This is an allow list because a credential can have any name. If a harmless header is missing
//! from the list, requests with it miss the cache until their service lists it in
//! `fallback.harmless_headers`. Such an omission never exposes one user's response to another.
//!
//! A header that changes the URL that a backend sees belongs in [`url_headers`] instead, which also
//! puts it into the cache key.
//!
//! Headers with the client's address count as harmless, because every request has an address.
//! Vendor prefixes such as `cf-` and `cloudfront-viewer-` are not allowed wholesale, because some
//! headers with these prefixes carry logins or client certificates.

use http::HeaderName;

use crate::url_headers;

/// Request headers with these name prefixes are known not to identify a user, so they do not
/// prevent sharing a cached response. The prefixes cover client hints, fetch metadata, Zipkin's
/// tracing and CloudFront's device types.
const PREFIXES: [&str; 4] = ["sec-ch-", "sec-fetch-", "x-b3-", "cloudfront-is-"];

/// Returns whether this request header is known not to identify a user. Requests that differ only
/// in such a header may share a cached response, unless the header describes the URL or the
/// response's `Vary` names it.
pub(crate) fn is_harmless(name: &HeaderName) -> bool {
    let has_prefix = |prefix: &&str| name.as_str().starts_with(prefix);
    is_listed(name.as_str()) || PREFIXES.iter().any(has_prefix) || url_headers::is_listed(name)
}

#[rustfmt::skip]
fn is_listed(name: &str) -> bool {
    matches!(
        name,
        // Standard HTTP request headers.
        "accept" | "accept-charset" | "accept-encoding" | "accept-language" | "cache-control"
        | "connection" | "content-length" | "content-type" | "date" | "early-data" | "host"
        | "if-modified-since" | "if-none-match" | "if-range" | "keep-alive" | "max-forwards"
        | "pragma" | "priority" | "range" | "referer" | "te" | "user-agent" | "via"
        // Headers that browsers add.
        | "available-dictionary" | "device-memory" | "dictionary-id" | "dnt" | "downlink" | "dpr"
        | "ect" | "origin" | "purpose" | "rtt" | "save-data" | "sec-gpc" | "sec-purpose"
        | "sec-speculation-tags" | "service-worker" | "service-worker-navigation-preload"
        | "upgrade-insecure-requests" | "viewport-width" | "width" | "x-moz" | "x-purpose"
        | "x-requested-with"
        // Headers that proxies and load balancers add.
        | "cdn-loop" | "surrogate-capability" | "true-client-ip" | "x-client-ip"
        | "x-envoy-attempt-count" | "x-envoy-decorator-operation"
        | "x-envoy-expected-rq-timeout-ms" | "x-envoy-external-address" | "x-envoy-internal"
        | "x-forwarded-for" | "x-original-forwarded-for" | "x-real-ip" | "x-request-start"
        | "x-varnish"
        // Headers that carry distributed tracing context and request IDs.
        | "b3" | "baggage" | "newrelic" | "request-context" | "request-id" | "sentry-trace"
        | "traceparent" | "tracestate" | "uber-trace-id" | "x-amzn-trace-id"
        | "x-cloud-trace-context" | "x-correlation-id" | "x-datadog-origin" | "x-datadog-parent-id"
        | "x-datadog-sampling-priority" | "x-datadog-tags" | "x-datadog-trace-id" | "x-request-id"
        // Headers that Cloudflare adds.
        | "cf-connecting-ip" | "cf-connecting-ipv6" | "cf-connecting-o2o" | "cf-device-type"
        | "cf-ew-via" | "cf-ipcity" | "cf-ipcontinent" | "cf-ipcountry" | "cf-iplatitude"
        | "cf-iplongitude" | "cf-metro-code" | "cf-postal-code" | "cf-pseudo-ipv4" | "cf-ray"
        | "cf-region" | "cf-region-code" | "cf-request-id" | "cf-timezone" | "cf-worker"
        // Headers that Amazon CloudFront adds.
        | "x-amz-cf-id" | "cloudfront-viewer-address"
        | "cloudfront-viewer-asn" | "cloudfront-viewer-city" | "cloudfront-viewer-country"
        | "cloudfront-viewer-country-name" | "cloudfront-viewer-country-region"
        | "cloudfront-viewer-country-region-name" | "cloudfront-viewer-http-version"
        | "cloudfront-viewer-latitude" | "cloudfront-viewer-longitude"
        | "cloudfront-viewer-metro-code" | "cloudfront-viewer-postal-code"
        | "cloudfront-viewer-time-zone" | "cloudfront-viewer-tls"
        // Headers that Fastly adds.
        | "fastly-client" | "fastly-client-ip" | "fastly-ff" | "fastly-orig-accept-encoding"
        | "x-timer"
        // Headers that Akamai adds.
        | "akamai-grn" | "akamai-origin-hop" | "x-akamai-config-log-detail"
        | "x-akamai-device-characteristics" | "x-akamai-edgescape" | "x-akamai-request-id"
        // Headers that Azure Front Door and Azure Application Gateway add.
        | "x-appgw-trace-id" | "x-azure-clientip" | "x-azure-fdid" | "x-azure-ja4-fingerprint"
        | "x-azure-ref" | "x-azure-requestchain" | "x-azure-socketip"
    )
}
