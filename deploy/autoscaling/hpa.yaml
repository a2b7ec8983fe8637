# Scales a Deployment to the number of endpoints that Rampmeter's demand needs. See docs/guides/discovery.md.
#
# The metric comes from deploy/prometheus/rules.yml. prometheus-adapter serves it with this entry in `externalRules`:
#
#   - seriesQuery: 'backend:rampmeter_endpoints_needed:avg30s'
#     resources: {namespaced: false}
#     name: {as: rampmeter_endpoints_needed}
#     metricsQuery: 'max(<<.Series>>{<<.LabelMatchers>>})'
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: payments
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: payments}
  minReplicas: 2
  maxReplicas: 50
  metrics:
    - type: External
      external:
        metric:
          name: rampmeter_endpoints_needed
          selector:
            matchLabels: {service: payments, region: us-east}
        # One pod for each endpoint that is needed.
        target: {type: AverageValue, averageValue: "1"}
    # The larger result wins, so this keeps the pods if traffic bypasses the agents. While the metric above is missing, the
    # autoscaler adds pods by CPU, and removes none. The containers need CPU requests.
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: 80}
