# Scales a Deployment to the number of endpoints that Rampmeter's demand needs. See docs/guides/discovery.md.
# The metric comes from deploy/prometheus/rules.yml.
apiVersion: keda.sh/v1alpha1
kind: ScaledObject
metadata:
  name: payments
spec:
  scaleTargetRef: {name: payments}
  minReplicaCount: 2
  maxReplicaCount: 50
  triggers:
    - type: prometheus
      metadata:
        serverAddress: http://prometheus.monitoring:9090
        query: 'backend:rampmeter_endpoints_needed:avg30s{service="payments",region="us-east"}'
        # One pod for each endpoint that is needed.
        threshold: "1"
        # Keep the current pods while the metric is missing. By default, KEDA reads a missing series as 0.
        ignoreNullValues: "false"
    # The larger result wins, so this keeps the pods if traffic bypasses the agents. The containers need CPU requests.
    - type: cpu
      metricType: Utilization
      metadata:
        value: "80"
