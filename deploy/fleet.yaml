# The fleet file for docker-compose.yml.
pops:
  fra1: {region_order: [us-east, us-west]}
  iad1: {region_order: [us-east, us-west]}
  sin1: {region_order: [us-west, us-east]}
services:
  pay:
    routes: [{path_prefix: /}]
    backends:
      us-east: {endpoints: ["http://pay-us-east:8080"]}
      us-west: {endpoints: ["http://pay-us-west:8080"]}
    # The demo service stores nothing, so any region can serve any request. Without this key, writes stay in one region.
    failover: {interchangeable: true}
    breaker: {open_duration: 5s, ramp_duration: 10s}
