# Sends one service through the agents of the Helm release `rampmeter`, which has the values in helm-values.yaml.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata: {name: payments}
spec:
  rules:
    # Without a host, a client could use its Host header to choose an internal route of the agents.
    - host: payments.example.com
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: rampmeter-agent, port: {number: 80}}}
