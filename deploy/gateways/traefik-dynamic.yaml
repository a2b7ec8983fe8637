# Traefik in front of two agents. See docs/guides/existing-gateway.md.
# Run `traefik --entrypoints.web.address=10.0.0.1:8000 --providers.file.filename=traefik-dynamic.yaml`.
# Traefik itself passes on WebSocket upgrades, and replaces the X-Forwarded-* and X-Real-IP headers of its clients.
http:
  # Every rule names its hosts, because a client could use its Host header to choose an internal route of the agents.
  # Without a priority, the longest rule wins, and these would outrank a rule of yours such as PathPrefix(`/payments/admin`).
  routers:
    payments:
      rule: "(Host(`www.example.com`) || Host(`10.0.0.1`)) && PathPrefix(`/payments`)"
      priority: 2
      middlewares: [payments, retry]
      service: payments
    search:
      rule: "(Host(`www.example.com`) || Host(`10.0.0.1`)) && PathPrefix(`/search`)"
      priority: 2
      middlewares: [search, retry]
      service: search
    # This service does not use Rampmeter.
    website: {rule: "Host(`www.example.com`) || Host(`10.0.0.1`)", priority: 1, service: website}

  middlewares:
    payments: {headers: {customRequestHeaders: {X-Service: payments}}}
    search: {headers: {customRequestHeaders: {X-Service: search}}}
    # This middleware retries failed connections, but not responses.
    retry: {retry: {attempts: 3}}

  services:
    agents:
      loadBalancer:
        servers: [{url: "http://10.0.0.11:8080"}, {url: "http://10.0.0.12:8080"}]
        healthCheck: {path: /readyz, port: 9901, interval: 3s, timeout: 5s}
        serversTransport: agents
    payments: {failover: {service: agents, fallback: payments-direct}}
    payments-direct: {loadBalancer: {servers: [{url: "http://10.0.1.10:9000"}]}}
    search: {failover: {service: agents, fallback: search-direct}}
    search-direct: {loadBalancer: {servers: [{url: "http://10.0.2.10:9000"}]}}
    website: {loadBalancer: {servers: [{url: "http://10.0.3.10:9000"}]}}

  serversTransports:
    agents:
      forwardingTimeouts: {dialTimeout: 1s, idleConnTimeout: 50s}
