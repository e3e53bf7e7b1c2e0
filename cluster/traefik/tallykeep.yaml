# Traefik's dynamic configuration: a limit for each client address, by ForwardAuth.
#
# ForwardAuth asks with a GET, and tallykeep's /check is a POST; so it asks the second server of
# cluster/nginx/tallykeep.conf, which converts the method. A response other than 2xx is passed to the client unchanged:
# 429, Retry-After and X-RateLimit-* are tallykeep's own. The nodes, the CA and the token are set in nginx's file.

http:
  routers:
    application:
      rule: PathPrefix(`/`)
      entryPoints: [web]
      middlewares: [tallykeep]
      service: application
    # Before some requests to another site, a browser asks with OPTIONS whether it may. That is not counted.
    preflights:
      rule: Method(`OPTIONS`) && HeaderRegexp(`Access-Control-Request-Method`, `.`)
      entryPoints: [web]
      service: application
  middlewares:
    tallykeep:
      forwardAuth:
        address: http://127.0.0.1:8079/
        # The address is that of whoever connects to Traefik, whatever they say in X-Forwarded-For.
        trustForwardHeader: false
        # Nothing else of the request is sent there. With `Origin`, a page of another site may read a 429 and its
        # Retry-After.
        authRequestHeaders: [Origin]
  services:
    application:
      loadBalancer:
        servers:
          - url: http://127.0.0.1:9000
