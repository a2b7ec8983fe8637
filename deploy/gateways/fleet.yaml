# The fleet file for the gateway configurations in this directory. See docs/guides/existing-gateway.md.
pops:
  iad1: {region_order: [us-east]}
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
