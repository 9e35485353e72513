# A three-node cluster on one host. docs/packages.md#docker has the steps.
name: corering

x-node: &node
  build:
    context: ../..
    dockerfile: packaging/docker/Dockerfile
  restart: unless-stopped
  # A stopping node transfers leadership and flushes its memtables.
  stop_grace_period: 5m
  secrets: [cluster]

x-settings: &settings
  CORERING_REQUIREPASS: ${CORERING_REQUIREPASS:?set a password}
  CORERING_CLUSTER_SECRET_FILE: /run/secrets/cluster
  CORERING_CONSOLE: 0.0.0.0:8380
  # By default, each node would take half of the host's memory.
  CORERING_MEMORY: ${CORERING_MEMORY:-1gb}

services:
  node1:
    <<: *node
    environment:
      <<: *settings
      CORERING_ANNOUNCE: node1
    ports: ["127.0.0.1:${PORT_1:-6380}:6380", "127.0.0.1:${CONSOLE_PORT_1:-8380}:8380"]
    volumes: ["node1:/data"]
  node2:
    <<: *node
    environment:
      <<: *settings
      CORERING_ANNOUNCE: node2
      CORERING_JOIN: node1:16380
    ports: ["127.0.0.1:${PORT_2:-6381}:6380", "127.0.0.1:${CONSOLE_PORT_2:-8381}:8380"]
    volumes: ["node2:/data"]
  node3:
    <<: *node
    environment:
      <<: *settings
      CORERING_ANNOUNCE: node3
      CORERING_JOIN: node1:16380
    ports: ["127.0.0.1:${PORT_3:-6382}:6380", "127.0.0.1:${CONSOLE_PORT_3:-8382}:8380"]
    volumes: ["node3:/data"]

secrets:
  cluster:
    environment: CLUSTER_SECRET

volumes:
  node1:
  node2:
  node3:
