# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tallykeep.name" . }}
  {{- include "tallykeep.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector: {{- include "tallykeep.selector" . | nindent 4 }}
  ports:
    - { name: https, port: 7001, targetPort: https }
{{- range until (int .Values.replicas) }}
{{- $pod := printf "%s-%d" (include "tallykeep.name" $) (add1 .) }}
---
# One node, also before it is ready and while it stops. A headless Service would give a replaced pod a new address, and
# DNS caches would hide that from the other nodes while a rolling update stops the next one.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  {{- include "tallykeep.metadata" $ | nindent 2 }}
spec:
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
  ports:
    - { name: https, port: 7001, targetPort: https }
    - { name: peer, port: 7101, targetPort: peer }
{{- end }}
