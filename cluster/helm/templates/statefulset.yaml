{{- $name := include "tallykeep.name" . -}}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  {{- include "tallykeep.metadata" . | nindent 2 }}
spec:
  replicas: {{ .Values.replicas }}
  # A pod's number is its node's id.
  ordinals: { start: 1 }
  serviceName: {{ $name }}
  # At the first start all pods start together, because no node is ready alone. Updates go one by one.
  podManagementPolicy: Parallel
  # Without a partition, a pod that is deleted during an update would come back unchanged.
  updateStrategy: { type: RollingUpdate, rollingUpdate: { partition: 0 } }
  selector:
    matchLabels: {{- include "tallykeep.selector" . | nindent 6 }}
  template:
    metadata:
      labels: {{- include "tallykeep.selector" . | nindent 8 }}
      annotations:
        # Not in a ConfigMap, which all pods share: a wrong setting then could stop each node that restarts, and not only
        # the first pod of a rolling update.
        tallykeep/config: |
          {{- include "tallykeep.config" . | trim | nindent 10 }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # Time for `preStop` and `drain_timeout`, and a minute to flush. `sleep` ignores SIGTERM as process 1.
      terminationGracePeriodSeconds: {{ .Values.maintenance | ternary 1 150 }}
      securityContext: {{- toYaml .Values.podSecurityContext | nindent 8 }}
      {{- range $key, $value := pick .Values "imagePullSecrets" "nodeSelector" "priorityClassName" "tolerations" }}
      {{- with $value }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      affinity:
        podAntiAffinity:
          {{- if eq .Values.podAntiAffinity "required" }}
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: {{- include "tallykeep.selector" . | nindent 18 }}
          {{- else }}
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: kubernetes.io/hostname
                labelSelector:
                  matchLabels: {{- include "tallykeep.selector" . | nindent 20 }}
          {{- end }}
      topologySpreadConstraints:
        - topologyKey: topology.kubernetes.io/zone
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels: {{- include "tallykeep.selector" . | nindent 14 }}
      containers:
        - name: tallykeep
          image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          {{- if .Values.maintenance }}
          command: [sleep, infinity]
          {{- else }}
          args: [serve, --config, /etc/tallykeep/node.toml, --log-format, json]
          # New connections arrive until every machine has learned that the pod left the Service. The action `sleep`
          # would need Kubernetes 1.30.
          lifecycle:
            preStop:
              exec: { command: [sleep, "10"] }
          # A start applies the log since the last flush.
          startupProbe:
            httpGet: { path: /healthz, port: https, scheme: HTTPS }
            periodSeconds: 2
            failureThreshold: 150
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
          {{- end }}
          ports:
            - { name: https, containerPort: 7001 }
            - { name: peer, containerPort: 7101 }
          env:
            - name: TALLYKEEP__ID
              valueFrom:
                fieldRef: { fieldPath: "metadata.labels['apps.kubernetes.io/pod-index']" }
            {{- if not .Values.operatorSha256 }}
            - name: TALLYKEEP__AUTH__OPERATOR_SHA256
              valueFrom:
                secretKeyRef: { name: {{ $name }}-operator, key: operator_sha256 }
            {{- end }}
            {{- if .Values.tls.certificatesSecret }}
            - { name: TALLYKEEP__TLS__PEERS__CA, value: /etc/tallykeep-tls/ca.crt }
            - { name: TALLYKEEP__TLS__PEERS__CERTIFICATE, value: /etc/tallykeep-tls/node$(TALLYKEEP__ID).crt }
            - { name: TALLYKEEP__TLS__PEERS__KEY, value: /etc/tallykeep-tls/node$(TALLYKEEP__ID).key }
            {{- if not (dig "tls" "clients" "" (.Values.settings | default dict)) }}
            - { name: TALLYKEEP__TLS__CLIENTS__CERTIFICATE, value: /etc/tallykeep-tls/node$(TALLYKEEP__ID).crt }
            - { name: TALLYKEEP__TLS__CLIENTS__KEY, value: /etc/tallykeep-tls/node$(TALLYKEEP__ID).key }
            {{- end }}
            {{- end }}
            # For commands that `kubectl exec` runs.
            - { name: TALLYKEEP_CA, value: /etc/tallykeep-tls/ca.crt }
            - name: TALLYKEEP_ENDPOINT
              value: https://{{ include "tallykeep.hosts" . | fromYamlArray | join ":7001,https://" }}:7001
            {{- with .Values.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- with .Values.envSecret }}
          envFrom:
            - secretRef: { name: {{ quote . }} }
          {{- end }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: { drop: [ALL] }
          resources: {{- toYaml .Values.resources | nindent 12 }}
          volumeMounts:
            - { name: data, mountPath: /var/lib/tallykeep }
            - { name: config, mountPath: /etc/tallykeep, readOnly: true }
            - { name: tls, mountPath: /etc/tallykeep-tls, readOnly: true }
            # For commands that `kubectl exec` runs, such as `salvage` and `import`.
            - { name: tmp, mountPath: /tmp }
            {{- with .Values.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - { name: tmp, emptyDir: {} }
        - name: config
          downwardAPI:
            items:
              - { path: node.toml, fieldRef: { fieldPath: "metadata.annotations['tallykeep/config']" } }
        - name: tls
          secret:
            secretName: {{ .Values.tls.caSecret | default .Values.tls.certificatesSecret | quote }}
            defaultMode: 0440
        {{- with .Values.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
        # For checks.yaml. Where that cannot look up the claims, Kubernetes refuses a change of this template.
        annotations:
          tallykeep/cluster: {{ .Values.cluster | quote }}
          tallykeep/replicas: {{ .Values.replicas | quote }}
      spec:
        accessModes: [{{ .Values.persistence.accessMode }}]
        {{- with .Values.persistence.storageClass }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: { storage: {{ .Values.persistence.size }} }
