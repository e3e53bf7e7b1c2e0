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
      middlewares: [in-flight, tallykeep]
      service: application
    # Before some requests to another site, a browser asks with OPTIONS whether it may. That is not counted.
    preflights:
      rule: Method(`OPTIONS`) && HeaderRegexp(`Access-Control-Request-Method`, `.`)
      entryPoints: [web]
      service: application
  middlewares:
    # Each check takes two of nginx's worker_connections, and one client must not use them up.
    # This 429 has no CORS headers, because Traefik would add them to the application's responses as well.
    in-flight:
      inFlightReq:
        amount: 100
        sourceCriterion:
          # Depth 0 is the address that connects to Traefik. Behind a load balancer, set it to 1.
          ipStrategy: { depth: 0, ipv6Subnet: 64 }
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
