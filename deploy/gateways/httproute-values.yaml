# Values for the Helm chart, for agents behind a Gateway. See docs/guides/existing-gateway.md.
agent:
  service: {type: ClusterIP}
  secrets: [rampmeter-gateway]
  host:
    behind_gateway: [10.244.0.0/16]   # The cluster's pod network.
    gateway_secret_file: /var/run/rampmeter/secrets/rampmeter-gateway/secret
