# Values for the Helm chart, for agents behind an Ingress controller or a Gateway.
agent:
  service: {type: ClusterIP}
  host:
    trusted_proxies: [10.244.0.0/16]   # The addresses of the gateway's pods.
    rejection_status: 429
