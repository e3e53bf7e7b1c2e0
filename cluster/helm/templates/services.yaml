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
---
# Between nodes: a name for each pod, also before it is ready. Nodes must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ include "tallykeep.name" . }}-peers
  {{- include "tallykeep.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "tallykeep.selector" . | nindent 4 }}
  ports:
    - { name: https, port: 7001, targetPort: https }
    - { name: peer, port: 7101, targetPort: peer }
