# Envoy with exact limits, by its rate limit service. limits.yaml has the limits. scripts/suite.sh proxies tests
# both files.
#
# A request is counted in all limits, or refused with a 429 and counted in none. The nodes answer within a few
# milliseconds. After the death of a leader they need about a second, so the timeout is longer than Envoy's 20 ms.

static_resources:
  listeners:
    - name: web
      # For IPv6, too: `address: "::", ipv4_compat: true`.
      address: { socket_address: { address: 0.0.0.0, port_value: 8088 } }
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: web
                # The address that connects to Envoy is counted, and not what a client writes into X-Forwarded-For.
                use_remote_address: true
                # So that `//login`, `/a/../login`, `/%6Cogin` and `/login;x` have the limit of `/login`.
                normalize_path: true
                merge_slashes: true
                route_config:
                  ignore_path_parameters_in_path_matching: true
                  virtual_hosts:
                    - name: application
                      domains: ["*"]
                      routes:
                        # Before some requests to another site, a browser asks with OPTIONS whether it may. That is not
                        # counted.
                        - match:
                            prefix: "/"
                            headers:
                              - { name: ":method", string_match: { exact: OPTIONS } }
                              - { name: access-control-request-method, present_match: true }
                          route: { cluster: application }
                        # The header `:path` would have the query string, too, and `/login?x` another limit or none.
                        - match: { path_separated_prefix: /login, case_sensitive: false }
                          route:
                            cluster: application
                            rate_limits:
                              # A client with IPv6 has a whole /64, and can send each request from another address.
                              - actions: [{ masked_remote_address: { v6_prefix_mask_len: 64 } }]
                              - actions: [{ generic_key: { descriptor_key: path, descriptor_value: /login } }]
                        - match: { prefix: "/" }
                          route:
                            cluster: application
                            rate_limits:
                              - actions: [{ masked_remote_address: { v6_prefix_mask_len: 64 } }]
                http_filters:
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: web
                      timeout: 3s
                      # Without an answer from any node, requests are refused with a 500. `false` lets them through.
                      failure_mode_deny: true
                      enable_x_ratelimit_headers: DRAFT_VERSION_03
                      # Only to a 429. A page of another site may read it and its Retry-After.
                      response_headers_to_add:
                        - header: { key: retry-after, value: "%RESP(x-ratelimit-reset)%" }
                        - header: { key: access-control-allow-origin, value: "%REQ(origin)%" }
                        - header: { key: access-control-allow-credentials, value: "true" }
                        - header: { key: access-control-expose-headers, value: retry-after }
                      rate_limit_service:
                        transport_api_version: V3
                        grpc_service:
                          envoy_grpc: { cluster_name: tallykeep }
                          # If the nodes need tokens:
                          # initial_metadata: [{ key: authorization, value: "Bearer tk_…" }]
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
  clusters:
    - name: application
      type: STATIC
      load_assignment:
        cluster_name: application
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 9000 } } }
    - name: tallykeep
      type: STATIC
      connect_timeout: 0.5s
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: { http2_protocol_options: {} }
      # A node that is down or cannot reach the others is passed over. By default, Envoy asks all nodes once
      # fewer than half are left.
      common_lb_config: { healthy_panic_threshold: { value: 0 } }
      health_checks:
        - timeout: 1s
          interval: 1s
          unhealthy_threshold: 1
          healthy_threshold: 1
          http_health_check: { path: /readyz, codec_client_type: HTTP2 }
      # Between two health checks, one refused connection is enough. It counts for two seconds, by which they know. By
      # default, a node that is back would wait for ten.
      outlier_detection:
        split_external_local_origin_errors: true
        consecutive_local_origin_failure: 1
        interval: 1s
        base_ejection_time: 2s
        max_ejection_time: 2s
        max_ejection_percent: 50
      load_assignment:
        cluster_name: tallykeep
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 7001 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 7002 } } }
              - endpoint: { address: { socket_address: { address: 127.0.0.1, port_value: 7003 } } }
