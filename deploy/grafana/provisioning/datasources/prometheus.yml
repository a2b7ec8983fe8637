apiVersion: 1
datasources:
  - name: Prometheus
    type: prometheus
    url: http://prometheus:9090
    isDefault: true
    # This must match scrape_interval in prometheus.yml.
    jsonData: {timeInterval: 5s}
