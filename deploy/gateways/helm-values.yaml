# Values for the Helm chart, for agents behind a Gateway or an Ingress controller.
agent:
  service: {type: ClusterIP}
  host:
    behind_gateway: [10.244.0.0/16]   # The addresses of the gateway's pods.
