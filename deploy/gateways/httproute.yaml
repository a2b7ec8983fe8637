# Sends one service through the agents of the Helm release `rampmeter`.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: payments}
spec:
  parentRefs: [{name: gateway}]
  # Without hostnames, a client could use its Host header to choose an internal route of the agents.
  hostnames: [www.example.com]
  rules:
    - matches: [{path: {type: PathPrefix, value: /payments}}]
      filters:
        - type: RequestHeaderModifier
          requestHeaderModifier:
            set: [{name: X-Service, value: payments}]
            remove: [X-Forwarded-Host, X-Forwarded-Port, X-Forwarded-Prefix, X-Forwarded-Server, X-Real-IP]
      timeouts: {request: 70s}
      backendRefs:
        - {name: rampmeter-agent, port: 80, weight: 100}
        - {name: payments, port: 9000, weight: 0}
