# Traefik's static configuration for tallykeep.yaml: traefik --configFile=cluster/traefik/traefik.yaml
entryPoints:
  web:
    address: ":8088"
    # This keeps a browser within the bound of the middleware `in-flight`.
    http2: { maxConcurrentStreams: 100 }
providers:
  file:
    filename: cluster/traefik/tallykeep.yaml
