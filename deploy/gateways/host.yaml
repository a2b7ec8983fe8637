# The host file of an agent behind another gateway. See docs/guides/existing-gateway.md.
trusted_proxies: [10.0.0.0/29]   # The addresses of your gateways.
rejection_status: 429
limits: {drain_delay: 5s}
