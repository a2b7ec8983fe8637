# Sends one service through the agents of the Helm release `rampmeter`. The lines that end in "# +" are added for them.
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: payments}
spec:
  parentRefs: [{name: gateway}]
  hostnames: [www.example.com]
  rules:
    - matches: [{path: {type: PathPrefix, value: /payments}}]
      backendRefs:
        - name: rampmeter-agent  # +
          port: 80  # +
          weight: 100  # +
          # Only the agents may get the secret. Replace SECRET with the content of their gateway_secret_file.
          filters:  # +
            - type: RequestHeaderModifier  # +
              requestHeaderModifier:  # +
                set: [{name: X-Service, value: payments}, {name: X-Rampmeter-Secret, value: SECRET}]  # +
        - {name: payments, port: 9000, weight: 0}
