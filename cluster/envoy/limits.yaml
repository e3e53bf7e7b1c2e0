# Limits for envoy.yaml, in the format of envoyproxy/ratelimit. Stores them in the cluster:
#
#   tallykeep policy import cluster/envoy/limits.yaml
domain: web
descriptors:
  # Such as 192.0.2.1/32 or 2001:db8::/64.
  - key: masked_remote_address
    rate_limit: { unit: minute, requests_per_unit: 100 }
  - key: path
    value: /login
    descriptors:
      - key: masked_remote_address
        rate_limit: { unit: minute, requests_per_unit: 20 }
