# The Prometheus configuration for docker-compose.yml. To monitor your own fleet, replace the targets.
global:
  scrape_interval: 5s
  evaluation_interval: 5s
rule_files: [rules.yml]
# With honor_labels, the metrics keep their own `region`, `service`, `owner` and `pop` if the targets have such labels too.
scrape_configs:
  - job_name: rampmeter-control-plane
    honor_labels: true
    scheme: https
    authorization: {credentials_file: /scrape/token}
    tls_config: {ca_file: /scrape/ca.pem, server_name: control-plane.rampmeter}
    static_configs:
      - targets: ["control-plane-a:7780", "control-plane-b:7780", "control-plane-c:7780"]
  - job_name: rampmeter-agent
    honor_labels: true
    scheme: https
    authorization: {credentials_file: /scrape/token}
    tls_config: {ca_file: /scrape/ca.pem, server_name: agent.rampmeter}
    static_configs:
      - targets: ["agent-fra1:9901", "agent-iad1:9901", "agent-sin1:9901"]
