# Sends one service through the agents of the Helm release `rampmeter`.
# An Ingress cannot remove headers, so add x-forwarded-prefix and x-forwarded-server to the list in fleet.yaml.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: payments
  annotations:
    # With ingress-nginx, also set `upstream-keepalive-timeout: "50"` in the controller's ConfigMap.
    nginx.ingress.kubernetes.io/proxy-read-timeout: "70"
spec:
  rules:
    # Without a host, a client could use its Host header to choose an internal route of the agents.
    - host: payments.example.com
      http:
        paths:
          - path: /
            pathType: Prefix
            backend: {service: {name: rampmeter-agent, port: {number: 80}}}
