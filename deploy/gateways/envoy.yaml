# Envoy in front of two agents. See docs/guides/existing-gateway.md.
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
                # Resolve dot segments and escapes such as %61 before any rule sees the path. Backends get the result.
                normalize_path: true
                upgrade_configs: [{upgrade_type: websocket}]
                http_filters:
                  - name: router
                    typed_config: {"@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router}
                route_config:
                  request_headers_to_remove: [x-forwarded-host, x-forwarded-port, x-forwarded-prefix, x-forwarded-server, x-real-ip]
                  virtual_hosts:
                    - name: public
                      # Do not use "*", because a client could use its Host header to choose an internal route of the agents.
                      domains: [www.example.com, "www.example.com:8000", "10.0.0.1:8000"]
                      # Retry only failed connections, each time at another agent.
                      retry_policy:
                        retry_on: connect-failure
                        num_retries: 2
                        host_selection_retry_max_attempts: 3
                        retry_host_predicate:
                          - name: previous_hosts
                            typed_config: {"@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate}
                      routes:
                        - match: {prefix: /payments}
                          route: {cluster: payments, timeout: 70s}
                          request_headers_to_add:
                            - {header: {key: x-service, value: payments}, append_action: OVERWRITE_IF_EXISTS_OR_ADD}
                        - match: {prefix: /search}
                          route: {cluster: search, timeout: 70s}
                          request_headers_to_add:
                            - {header: {key: x-service, value: search}, append_action: OVERWRITE_IF_EXISTS_OR_ADD}
                        # This service does not use Rampmeter.
                        - match: {prefix: /}
                          route: {cluster: website}

  # Do not add outlier_detection, which would judge the agents by a service's errors.
  clusters:
    - name: payments
      connect_timeout: 1s
      health_checks: &checks
        - http_health_check: {path: /readyz}
          interval: 1s
          no_traffic_interval: 1s
          timeout: 5s
          unhealthy_threshold: 3
          healthy_threshold: 1
      # Requests that wait in an agent's queue count towards these limits.
      circuit_breakers: &limits
        thresholds: [{max_connections: 10000, max_pending_requests: 10000, max_requests: 10000, max_retries: 10000}]
      typed_extension_protocol_options: &protocol
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          common_http_protocol_options: {idle_timeout: 50s}
          explicit_http_config: {http_protocol_options: {}}
      load_assignment:
        cluster_name: payments
        # With the default factor, 30% of requests would bypass the agents as soon as one of the two is down.
        policy: &policy {overprovisioning_factor: 100000}
        endpoints:
          - &agents
            lb_endpoints:
              - endpoint:
                  address: {socket_address: {address: 10.0.0.11, port_value: 8080}}
                  health_check_config: {port_value: 9901}
              - endpoint:
                  address: {socket_address: {address: 10.0.0.12, port_value: 8080}}
                  health_check_config: {port_value: 9901}
          # The service itself, for when all agents are down.
          - priority: 1
            lb_endpoints:
              - endpoint:
                  address: {socket_address: {address: 10.0.1.10, port_value: 9000}}
                  health_check_config: {disable_active_health_check: true}

    - name: search
      connect_timeout: 1s
      health_checks: *checks
      circuit_breakers: *limits
      typed_extension_protocol_options: *protocol
      load_assignment:
        cluster_name: search
        policy: *policy
        endpoints:
          - *agents
          - priority: 1
            lb_endpoints:
              - endpoint:
                  address: {socket_address: {address: 10.0.2.10, port_value: 9000}}
                  health_check_config: {disable_active_health_check: true}

    - name: website
      load_assignment:
        cluster_name: website
        endpoints:
          - lb_endpoints:
              - endpoint: {address: {socket_address: {address: 10.0.3.10, port_value: 9000}}}
