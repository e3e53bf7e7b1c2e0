# Three nodes on three machines. Before it: config.yaml, services.yaml, and the Secret of certificates
# (docs/operations/kubernetes.md).
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: tallykeep
  namespace: tallykeep
  labels: { app.kubernetes.io/name: tallykeep }
spec:
  replicas: 3
  # A pod's number is its node's id.
  ordinals: { start: 1 }
  serviceName: tallykeep-peers
  # At the first start all pods start together, because no node is ready alone. Updates go one by one.
  podManagementPolicy: Parallel
  updateStrategy: { type: RollingUpdate }
  selector:
    matchLabels: { app.kubernetes.io/name: tallykeep }
  template:
    metadata:
      labels: { app.kubernetes.io/name: tallykeep }
    spec:
      automountServiceAccountToken: false
      # Time to give leadership away, finish requests and flush.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: { type: RuntimeDefault }
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: tallykeep }
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: { app.kubernetes.io/name: tallykeep }
      containers:
        - name: tallykeep
          image: tallykeep:0.1.0 # built from cluster/docker/Dockerfile, in your registry
          args: [serve, --config, /etc/tallykeep/node.toml, --log-format, json]
          env:
            - name: TALLYKEEP__ID
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            - { name: TALLYKEEP__TLS__PEERS__CERTIFICATE, value: "/etc/tallykeep-certs/node$(TALLYKEEP__ID).crt" }
            - { name: TALLYKEEP__TLS__PEERS__KEY, value: "/etc/tallykeep-certs/node$(TALLYKEEP__ID).key" }
            - { name: TALLYKEEP__TLS__CLIENTS__CERTIFICATE, value: "/etc/tallykeep-certs/node$(TALLYKEEP__ID).crt" }
            - { name: TALLYKEEP__TLS__CLIENTS__KEY, value: "/etc/tallykeep-certs/node$(TALLYKEEP__ID).key" }
          ports:
            - { name: https, containerPort: 7001 }
            - { name: peer, containerPort: 7101 }
          # Only whether the process runs. If it also asked whether it can serve, a cluster without a majority would
          # restart for ever.
          livenessProbe:
            httpGet: { path: /healthz, port: https, scheme: HTTPS }
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          readinessProbe:
            httpGet: { path: /readyz, port: https, scheme: HTTPS }
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # A start applies the log since the last flush.
          startupProbe:
            httpGet: { path: /healthz, port: https, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 150
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources:
            # docs/operations/sizing.md: block cache and write buffer are 256 and 128 MiB by default.
            requests: { cpu: "1", memory: 1Gi }
            limits: { memory: 2Gi }
          volumeMounts:
            - { name: data, mountPath: /var/lib/tallykeep }
            - { name: config, mountPath: /etc/tallykeep, readOnly: true }
            - { name: certs, mountPath: /etc/tallykeep-certs, readOnly: true }
      volumes:
        - name: config
          configMap: { name: tallykeep }
        # All pods of a StatefulSet see the same Secret, so each node can read the others' keys. If you do not want
        # that, use a CSI driver that issues a certificate for each pod.
        - name: certs
          secret: { secretName: tallykeep-certs, defaultMode: 0440 }
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOncePod]
        resources:
          requests: { storage: 20Gi }
