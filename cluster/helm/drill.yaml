# Overrides the values of production for a drill. See docs/operations/kubernetes.md#drill.

replicas: 1
maintenance: true

# Its own CA and operator's token.
tls: { caSecret: tallykeep-ca, certificatesSecret: "" }
operatorSha256: []

# It must not write to production's archive, backups or witnesses, or attract production's clients.
settings: { archive: null, backups: null, ledger: null }
envSecret: ""
service: { type: ClusterIP, annotations: null }
