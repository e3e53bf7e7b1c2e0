# Only one node at a time is down when machines are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "tallykeep.name" . }}
  {{- include "tallykeep.metadata" . | nindent 2 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{- include "tallykeep.selector" . | nindent 6 }}
---
# Only nodes may connect to the port for nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "tallykeep.name" . }}
  {{- include "tallykeep.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "tallykeep.selector" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - { port: https }
    - from:
        - podSelector:
            matchLabels: {{- include "tallykeep.selector" . | nindent 14 }}
      ports:
        - { port: peer }
