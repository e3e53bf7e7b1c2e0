# The configuration of all pods. statefulset.yaml gives each its id and its certificate. For another replica, add it to
# `[[nodes]]`, and to the cluster with `tallykeep members add`.
apiVersion: v1
kind: ConfigMap
metadata:
  name: tallykeep
  namespace: tallykeep
data:
  node.toml: |
    cluster = "prod"
    data = "/var/lib/tallykeep"
    http = "0.0.0.0:7001"
    peer = "0.0.0.0:7101"

    # A day of the audit log is one object. It grows until the disk is nearly full, unless you set a bound:
    # [[quotas]]
    # binding = "AUDIT_LOGGER"
    # object_bytes_max = 17179869184 # 16 GiB

    [tls.peers]
    ca = "/etc/tallykeep-certs/ca.crt"

    # Replace this by what `tallykeep tokens operator` prints. Nobody has the token for this hash.
    [auth]
    operator_sha256 = ["0000000000000000000000000000000000000000000000000000000000000000"]

    [[nodes]]
    id = 1
    http = "tallykeep-1.tallykeep-peers.tallykeep.svc:7001"
    peer = "tallykeep-1.tallykeep-peers.tallykeep.svc:7101"

    [[nodes]]
    id = 2
    http = "tallykeep-2.tallykeep-peers.tallykeep.svc:7001"
    peer = "tallykeep-2.tallykeep-peers.tallykeep.svc:7101"

    [[nodes]]
    id = 3
    http = "tallykeep-3.tallykeep-peers.tallykeep.svc:7001"
    peer = "tallykeep-3.tallykeep-peers.tallykeep.svc:7101"
