# For clients: any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: tallykeep
  namespace: tallykeep
  labels: { app.kubernetes.io/name: tallykeep }
spec:
  selector: { app.kubernetes.io/name: tallykeep }
  ports:
    - { name: https, port: 7001, targetPort: https }
---
# Between nodes: a name for each pod, also before it is ready. Nodes must find each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: tallykeep-peers
  namespace: tallykeep
  labels: { app.kubernetes.io/name: tallykeep }
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: { app.kubernetes.io/name: tallykeep }
  ports:
    - { name: https, port: 7001, targetPort: https }
    - { name: peer, port: 7101, targetPort: peer }
---
# Only one node at a time is down when machines are drained.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: tallykeep
  namespace: tallykeep
spec:
  maxUnavailable: 1
  selector:
    matchLabels: { app.kubernetes.io/name: tallykeep }
---
# Only nodes may connect to the port for nodes.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: tallykeep
  namespace: tallykeep
spec:
  podSelector:
    matchLabels: { app.kubernetes.io/name: tallykeep }
  policyTypes: [Ingress]
  ingress:
    - ports:
        - { port: https }
    - from:
        - podSelector:
            matchLabels: { app.kubernetes.io/name: tallykeep }
      ports:
        - { port: peer }
