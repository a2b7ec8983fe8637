# Envoy in front of two agents. See docs/guides/existing-gateway.md.
# The lines that end in "# +" are added for the agents, and so are the ending `-via-agents` and the cluster `agents`.
static_resources:
  listeners:
    - address: {socket_address: {address: 10.0.0.1, port_value: 8000}}
      filter_chains:
        - filters:
            - name: http
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: clients
                use_remote_address: true
                normalize_path: true
                upgrade_configs: [{upgrade_type: websocket}]
                http_filters:
                  # Replace the agents' own 502 and 503 with a 503 from Envoy, to which `local_reply_config` applies.
                  - name: agent_errors  # +
                    typed_config:  # +
                      "@type": type.googleapis.com/envoy.extensions.filters.http.custom_response.v3.CustomResponse  # +
                      custom_response_matcher:  # +
                        matcher_list:  # +
                          matchers:  # +
                            - predicate:  # +
                                and_matcher:  # +
                                  predicate:  # +
                                    - single_predicate:  # +
                                        input: {name: reason, typed_config: {"@type": type.googleapis.com/envoy.type.matcher.v3.HttpResponseHeaderMatchInput, header_name: x-rampmeter}}  # +
                                        value_match: {prefix: reason=}  # +
                                    - single_predicate:  # +
                                        input: {name: status, typed_config: {"@type": type.googleapis.com/envoy.type.matcher.v3.HttpResponseStatusCodeMatchInput}}  # +
                                        value_match: {safe_regex: {google_re2: {}, regex: "50[23]"}}  # +
                              on_match:  # +
                                action:  # +
                                  name: unavailable  # +
                                  typed_config:  # +
                                    "@type": type.googleapis.com/envoy.extensions.http.custom_response.local_response_policy.v3.LocalResponsePolicy  # +
                                    status_code: 503  # +
                                    body: {inline_string: no healthy upstream}  # +
                  - name: router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
                route_config:
                  virtual_hosts:
                    - name: public
                      domains: ["*"]
                      # Retry only failed connections, each time at another agent.
                      retry_policy:  # +
                        retry_on: connect-failure  # +
                        num_retries: 2  # +
                        host_selection_retry_max_attempts: 3  # +
                        retry_host_predicate:  # +
                          - name: previous_hosts  # +
                            typed_config: {"@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate}  # +
                      routes:
                        - match: {prefix: /payments}
                          route: {cluster: payments-via-agents}
                          request_headers_to_add: [{header: {key: x-service, value: payments}, append_action: OVERWRITE_IF_EXISTS_OR_ADD}]  # +
                        - match: {prefix: /search}
                          route: {cluster: search-via-agents}
                          request_headers_to_add:  # +
                            - {header: {key: x-service, value: search}, append_action: OVERWRITE_IF_EXISTS_OR_ADD}  # +
                            - {header: {key: x-rampmeter-bypass, value: "on"}}  # +
                        # This service does not use Rampmeter.
                        - match: {prefix: /}
                          route: {cluster: website}

  clusters:
    - name: payments
      load_assignment:
        cluster_name: payments
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 10.0.1.10, port_value: 9000}}}
    - name: search
      load_assignment:
        cluster_name: search
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 10.0.2.10, port_value: 9000}}}
    - name: website
      load_assignment:
        cluster_name: website
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 10.0.3.10, port_value: 9000}}}

    - name: payments-via-agents  # +
      lb_policy: CLUSTER_PROVIDED  # +
      cluster_type:  # +
        name: envoy.clusters.aggregate  # +
        typed_config: {"@type": type.googleapis.com/envoy.extensions.clusters.aggregate.v3.ClusterConfig, clusters: [agents]}  # +
    # This service is safe without the agents, so Envoy bypasses them while they are down. Its route tells them so.
    - name: search-via-agents  # +
      lb_policy: CLUSTER_PROVIDED  # +
      cluster_type:  # +
        name: envoy.clusters.aggregate  # +
        typed_config: {"@type": type.googleapis.com/envoy.extensions.clusters.aggregate.v3.ClusterConfig, clusters: [agents, search]}  # +

    # Do not add outlier_detection, which would judge the agents by a service's errors.
    - name: agents
      connect_timeout: 1s
      health_checks:
        - http_health_check: {path: /readyz}
          interval: 1s
          no_traffic_interval: 1s
          timeout: 5s
          unhealthy_threshold: 3
          healthy_threshold: 1
      # Requests that wait in an agent's queue count towards these limits.
      circuit_breakers:
        thresholds: [{max_connections: 10000, max_pending_requests: 10000, max_requests: 10000}]
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          common_http_protocol_options: {idle_timeout: 50s}
          explicit_http_config: {http_protocol_options: {}}
      load_assignment:
        cluster_name: agents
        # With the default factor, 30% of requests would bypass the agents as soon as one of the two is down.
        policy: {overprovisioning_factor: 100000}
        endpoints:
          - lb_endpoints:
              - endpoint:
                  address: {socket_address: {address: 10.0.0.11, port_value: 8080}}
                  health_check_config: {port_value: 9901}
              - endpoint:
                  address: {socket_address: {address: 10.0.0.12, port_value: 8080}}
                  health_check_config: {port_value: 9901}
