# The fleet file defines POPs, services and their regions. docs/reference/keys.md lists every key. Changes apply when you save it.
# `rampctl validate` checks this file.
pops:
  fra1: {region_order: [us-east, us-west]}
services:
  example:
    routes: [{path_prefix: /}]
    backends:
      us-east: {endpoints: ["http://127.0.0.1:9001"]}
      us-west: {endpoints: ["http://127.0.0.1:9002"]}
    # Writes stay in us-east until you move them with `rampctl primary`, and us-west serves reads only while us-east is down.
    # If every region accepts writes to the same data, let all requests fail over by themselves:
    # failover: {interchangeable: true}
