# Values for the Helm chart, for agents behind an Ingress. An Ingress cannot replace a client's headers, so the agents
# trust no address, and route by host.
agent:
  service: {type: ClusterIP}
  host:
    limits: {drain_delay: 5s}
