# Traefik in front of two agents. See docs/guides/existing-gateway.md.
# Run `traefik --entrypoints.web.address=10.0.0.1:8000 --providers.file.filename=traefik-dynamic.yaml`.
# The lines that end in "# +" are added for the agents, and so is the ending `-via-agents`.
http:
  routers:
    payments:
      rule: PathPrefix(`/payments`)
      middlewares: [payments, retry]  # +
      service: payments-via-agents
    search:
      rule: PathPrefix(`/search`)
      middlewares: [search, retry]  # +
      service: search-via-agents
    # This service does not use Rampmeter.
    website: {rule: "PathPrefix(`/`)", service: website}

  middlewares:  # +
    payments: {headers: {customRequestHeaders: {X-Service: payments}}}  # +
    search: {headers: {customRequestHeaders: {X-Service: search, X-Rampmeter-Bypass: "on"}}}  # +
    # This middleware retries failed connections, but not responses.
    retry: {retry: {attempts: 3}}  # +

  services:
    payments: {loadBalancer: {servers: [{url: "http://10.0.1.10:9000"}]}}
    search: {loadBalancer: {servers: [{url: "http://10.0.2.10:9000"}]}}
    website: {loadBalancer: {servers: [{url: "http://10.0.3.10:9000"}]}}
    payments-via-agents: {weighted: {services: [{name: agents}]}}  # +
    # This service is safe without the agents, so Traefik bypasses them while they are down. Its middleware tells them so.
    search-via-agents: {failover: {service: agents, fallback: search}}  # +
    agents:  # +
      loadBalancer:  # +
        servers: [{url: "http://10.0.0.11:8080"}, {url: "http://10.0.0.12:8080"}]  # +
        healthCheck: {path: /readyz, port: 9901, interval: 3s, timeout: 5s}  # +
        serversTransport: agents  # +

  serversTransports:  # +
    agents: {forwardingTimeouts: {dialTimeout: 1s, idleConnTimeout: 50s}}  # +
