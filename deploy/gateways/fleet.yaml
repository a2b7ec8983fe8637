# The fleet file for the gateway configurations in this directory. See docs/guides/existing-gateway.md.
pops:
  iad1: {region_order: [us-east]}
defaults:
  # Gateways pass on these headers from their clients, and backends take the path or the URL from them.
  request_headers:
    remove: [
      script-name, path-info, x-script-name, x-forwarded-script-name, x-traversal-path, x-vhm-root, x-original-url,
      x-rewrite-url, unencoded-url, iis-wasurlrewritten, x-waws-unencoded-url, x-invoke-path, x-matched-path,
      x-original-uri, x-original-path, x-forwarded-uri, x-forwarded-path, x-request-uri, x-envoy-original-path,
      forwarded, x-original-host, x-host, x-http-host-override, x-forwarded-protocol, x-forwarded-scheme,
      x-forwarded-ssl, x-scheme, x-url-scheme, front-end-https, cf-visitor, cloudfront-forwarded-proto, fastly-ssl]
  # Envoy marks an agent as unhealthy if it passes on this header from a backend.
  response_headers: {remove: [x-envoy-immediate-health-check-fail]}
services:
  payments:
    routes: [{path_prefix: /, headers: {x-service: payments}}]
    backends:
      us-east: {endpoints: ["http://10.0.1.10:9000"]}
  search:
    routes: [{path_prefix: /, headers: {x-service: search}}]
    breaker: {mode: SHADOW}
    backends:
      us-east: {endpoints: ["http://10.0.2.10:9000"]}
