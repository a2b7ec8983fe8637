# The fleet file for the gateway configurations in this directory. See docs/guides/existing-gateway.md.
pops:
  iad1: {region_order: [us-east]}
defaults:
  # Envoy marks an agent as unhealthy if it passes on this header from a backend.
  response_headers: {remove: [x-envoy-immediate-health-check-fail]}
services:
  payments:
    backends: {us-east: {endpoints: ["http://10.0.1.10:9000"]}}
  search:
    breaker: {mode: SHADOW}
    gateway_bypass: true
    backends: {us-east: {endpoints: ["http://10.0.2.10:9000"]}}
