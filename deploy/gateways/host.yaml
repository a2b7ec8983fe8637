# The host file of an agent behind another gateway. See docs/guides/existing-gateway.md.
behind_gateway: [10.0.0.0/29]   # The addresses of your gateways.
limits: {drain_delay: 5s}
