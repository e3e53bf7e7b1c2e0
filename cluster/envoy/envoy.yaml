# Envoy with exact limits, by its rate limit service. limits.yaml has the limits. scripts/suite.sh proxies tests
# both files. docs/guide/proxies.md#envoy says what to change.
#
# A request is counted in all limits, or denied with a 429 and counted in none. The nodes respond within a few
# milliseconds. After the death of a leader they need up to a second, so the timeout is longer than Envoy's 20 ms.

bootstrap_extensions:
  - name: envoy.bootstrap.internal_listener
    typed_config:
      "@type": type.googleapis.com/envoy.extensions.bootstrap.internal_listener.v3.InternalListener

# Connections take turns, so that a client with many HTTP/2 streams does not hold up the others.
layered_runtime:
  layers: [{ name: static, static_layer: { http.max_requests_per_io_cycle: 1 } }]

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
                          route: { cluster: application }
                          typed_per_filter_config:
                            envoy.filters.http.ratelimit:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                              rate_limits:
                                # A client with IPv6 has a whole /64, and can send each request from another address.
                                - actions: [{ masked_remote_address: { v6_prefix_mask_len: 64 } }]
                                - actions:
                                    - generic_key: { descriptor_key: path, descriptor_value: /login }
                                    - masked_remote_address: { v6_prefix_mask_len: 64 }
                        - match: { prefix: "/" }
                          route: { cluster: application }
                          typed_per_filter_config:
                            envoy.filters.http.ratelimit:
                              "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimitPerRoute
                              rate_limits:
                                - actions: [{ masked_remote_address: { v6_prefix_mask_len: 64 } }]
                http_filters:
                  # Envoy itself rejects a client's flood, because everyone else's checks would time out behind it.
                  - name: envoy.filters.http.local_ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.local_ratelimit.v3.LocalRateLimit
                      stat_prefix: flood
                      filter_enabled: { default_value: { numerator: 100 } }
                      filter_enforced: { default_value: { numerator: 100 } }
                      rate_limits:
                        - actions: [{ masked_remote_address: { v6_prefix_mask_len: 64 } }]
                      # An entry without a value gives each client its own bucket.
                      descriptors:
                        - entries: [{ key: masked_remote_address }]
                          token_bucket: { max_tokens: 200, tokens_per_fill: 100, fill_interval: 1s }
                      max_dynamic_descriptors: 10000
                      always_consume_default_token_bucket: false
                      response_headers_to_add:
                        - header: { key: retry-after, value: "1" }
                        - header: { key: access-control-allow-origin, value: "%REQ(origin)%" }
                        - header: { key: access-control-allow-credentials, value: "true" }
                        - header: { key: access-control-expose-headers, value: retry-after }
                  - name: envoy.filters.http.ratelimit
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.ratelimit.v3.RateLimit
                      domain: web
                      # Only the attempts below time out. A timeout for the whole call would include the time that it
                      # waits in a busy Envoy, so a flood would look like an outage.
                      timeout: 0s
                      # Without a response from any node, requests are denied with a 500. `false` lets them through.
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
                          envoy_grpc: { cluster_name: checks }
                  - name: envoy.filters.http.router
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.filters.http.router.v3.Router
    # The rate limit filter does not log why a call failed, so its calls pass through this listener, which has no port.
    - name: checks
      internal_listener: {}
      filter_chains:
        - filters:
            - name: envoy.filters.network.http_connection_manager
              typed_config:
                "@type": type.googleapis.com/envoy.extensions.filters.network.http_connection_manager.v3.HttpConnectionManager
                stat_prefix: checks
                route_config:
                  virtual_hosts:
                    - name: tallykeep
                      domains: ["*"]
                      routes: [{ match: { prefix: "/" }, route: { cluster: tallykeep, timeout: 0s } }]
                      request_headers_to_add:
                        - header: { key: authorization, value: "Bearer YOUR_TOKEN" }
                        # All attempts of a call share this key, so it counts once. Do not use x-request-id or
                        # %STREAM_ID%, which a client may be able to choose.
                        - header: { key: idempotency-key, value: '"%UNIQUE_ID%";ttl=60' }
                      retry_policy:
                        retry_on: 5xx,unavailable
                        num_retries: 2
                        per_try_timeout: 2s
                        host_selection_retry_max_attempts: 5
                        retry_host_predicate:
                          - name: envoy.retry_host_predicates.previous_hosts
                            typed_config:
                              "@type": type.googleapis.com/envoy.extensions.retry.host.previous_hosts.v3.PreviousHostsPredicate
                access_log:
                  - name: envoy.access_loggers.stderr
                    filter: { grpc_status_filter: { statuses: [OK], exclude: true } }
                    typed_config:
                      "@type": type.googleapis.com/envoy.extensions.access_loggers.stream.v3.StderrAccessLog
                      log_format:
                        text_format_source:
                          inline_string: >
                            %START_TIME% the check with tallykeep failed: %UPSTREAM_HOST% %RESPONSE_CODE% %GRPC_STATUS%
                            %RESPONSE_CODE_DETAILS% %UPSTREAM_TRANSPORT_FAILURE_REASON%
                http_filters:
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
    - name: checks
      type: STATIC
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          explicit_http_config: { http2_protocol_options: {} }
      # By default, Envoy fails all calls beyond 1,024 at a time as if the nodes were down, and resends only three.
      circuit_breakers: &circuit_breakers
        thresholds: [{ max_requests: 100000, max_pending_requests: 100000, max_retries: 100000 }]
      load_assignment:
        cluster_name: checks
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { envoy_internal_address: { server_listener_name: checks } } }
    - name: tallykeep
      # This type accepts both addresses and DNS names.
      type: STRICT_DNS
      dns_lookup_family: V4_PREFERRED
      connect_timeout: 1s
      transport_socket:
        name: envoy.transport_sockets.tls
        typed_config:
          "@type": type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.UpstreamTlsContext
          sni: tallykeep.internal
          common_tls_context:
            alpn_protocols: [h2]
            tls_params: { tls_maximum_protocol_version: TLSv1_3 }
            validation_context:
              trusted_ca: { filename: /etc/ssl/tallykeep-ca.crt }
              # Every node's certificate contains this name. It is never resolved.
              match_typed_subject_alt_names: [{ san_type: DNS, matcher: { exact: tallykeep.internal } }]
      typed_extension_protocol_options:
        envoy.extensions.upstreams.http.v3.HttpProtocolOptions:
          "@type": type.googleapis.com/envoy.extensions.upstreams.http.v3.HttpProtocolOptions
          # A node refuses further streams on a connection.
          explicit_http_config: { http2_protocol_options: { max_concurrent_streams: 256 } }
      circuit_breakers: *circuit_breakers
      # A node that is down or cannot reach the others is skipped. If fewer than half are left, as during an election,
      # Envoy uses all of them.
      health_checks:
        - timeout: 1s
          interval: 1s
          # Otherwise a new Envoy would not notice a dead node for a minute.
          no_traffic_interval: 1s
          unhealthy_threshold: 1
          healthy_threshold: 1
          http_health_check: { path: /readyz, codec_client_type: HTTP2 }
      load_assignment:
        cluster_name: tallykeep
        endpoints:
          - lb_endpoints:
              - endpoint: { address: { socket_address: { address: 10.0.0.1, port_value: 7001 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.2, port_value: 7001 } } }
              - endpoint: { address: { socket_address: { address: 10.0.0.3, port_value: 7001 } } }
