# See docs/operations/kubernetes.md. `cluster`, `image.repository` and one of the Secrets in `tls` are required.

# The cluster's name, as in `tallykeep certs init --cluster`. It cannot change after the installation.
cluster: ""

# The number of nodes: 3, or 1 for a trial. It cannot change after the installation. With more than three, a node that
# loses its volume needs a new id, and a pod of a StatefulSet cannot get one.
replicas: 3

image:
  # Such as registry.example/tallykeep.
  repository: ""
  # By default, the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
imagePullSecrets: []

tls:
  # A Secret with the ca.crt and ca.key of `tallykeep certs init`. Nodes issue and renew their own certificates.
  caSecret: ""
  # Or a Secret with certificates of your own CA: ca.crt, and nodeN.crt and nodeN.key for each node.
  certificatesSecret: ""

# The hashes that `tallykeep tokens operator` prints. Without any, the chart generates a token into a Secret, once.
# Set this if the chart is rendered without access to the cluster, as by `helm template` and Argo CD.
operatorSha256: []

# Any setting of docs/reference/settings.md, except those that follow from the other values.
# After the installation, change `retention` and `archive` with `tallykeep settings set`.
settings:
  # A pod waits this long for clients to leave their idle connections. With less, updates are faster, but a request can
  # fail if it is sent just as its connection is closed.
  drain_timeout: 75s
  # On the nodes' volumes, or s3://bucket/prefix. It also takes `interval` and `keep`. `backups: null` turns them off.
  backups:
    url: file:///var/lib/tallykeep/backups

# A Secret whose keys become environment variables, such as AWS_ACCESS_KEY_ID for a bucket.
envSecret: ""
extraEnv: []
# For files that settings name, such as `wrangler`.
extraVolumes: []
extraVolumeMounts: []

# Pods mount their volumes, but start no node, so that you can run `tallykeep restore` in them.
maintenance: false

# The volume of each node. It has the backups too, unless they go to a bucket. These values cannot change after the
# installation.
persistence:
  size: 20Gi
  # By default, the default storage class.
  storageClass: ""
  # ReadWriteOnce, if the storage class has no CSI driver.
  accessMode: ReadWriteOncePod

# See docs/operations/sizing.md.
resources:
  requests: { cpu: "1", memory: 1Gi }
  limits: { memory: 2Gi }

service:
  type: ClusterIP
  annotations: {}
clusterDomain: cluster.local

# With `preferred`, nodes may share a machine, and fail together.
podAntiAffinity: required
nodeSelector: {}
tolerations: []
priorityClassName: ""
podAnnotations: {}
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 65532
  runAsGroup: 65532
  fsGroup: 65532
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: { type: RuntimeDefault }
