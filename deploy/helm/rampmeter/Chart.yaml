apiVersion: v2
name: rampmeter
description: Circuit breaking, load shedding and regional failover for API gateways
type: application
version: 0.4.0
appVersion: 0.4.0
kubeVersion: ">=1.25.0-0"
