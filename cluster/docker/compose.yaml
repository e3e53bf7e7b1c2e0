# Three nodes on one machine, for trying tallykeep. They use no TLS, neither between each other, in the network of this
# file, nor for clients, on the loopback ports 7001 to 7003. `insecure` in node.toml allows that.
#
#   docker compose -f cluster/docker/compose.yaml up --build --wait

name: tallykeep

x-node: &node
  image: tallykeep
  pull_policy: never # that name in Docker Hub is not ours
  restart: unless-stopped
  stop_grace_period: 60s
  read_only: true
  tmpfs: [/tmp] # for commands such as `salvage` and `import`
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  node1:
    <<: *node
    build:
      context: ../..
      dockerfile: cluster/docker/Dockerfile
    ports: ["127.0.0.1:7001:7001"]
    environment: { TALLYKEEP__ID: "1" }
    volumes:
      - ./node.toml:/etc/tallykeep/node.toml:ro
      - node1:/var/lib/tallykeep
  node2:
    <<: *node
    depends_on: [node1] # for its image, which is built there
    ports: ["127.0.0.1:7002:7001"]
    environment: { TALLYKEEP__ID: "2" }
    volumes:
      - ./node.toml:/etc/tallykeep/node.toml:ro
      - node2:/var/lib/tallykeep
  node3:
    <<: *node
    depends_on: [node1]
    ports: ["127.0.0.1:7003:7001"]
    environment: { TALLYKEEP__ID: "3" }
    volumes:
      - ./node.toml:/etc/tallykeep/node.toml:ro
      - node3:/var/lib/tallykeep

volumes:
  node1:
  node2:
  node3:
