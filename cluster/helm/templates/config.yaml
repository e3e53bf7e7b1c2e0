apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "tallykeep.name" . }}
  {{- include "tallykeep.metadata" . | nindent 2 }}
data:
  node.toml: |
    {{- include "tallykeep.config" . | trim | nindent 4 }}
