# Three nodes on one machine. In this directory:
#
#   (umask 077; echo "CAIRN_CLUSTER__SECRET=$(openssl rand -hex 32)" >.env)
#   docker compose up --build --wait
#
# Clients need no credentials, so the ports are published on the host's loopback address only.
name: cairn

x-environment: &environment
  CAIRN_CLUSTER__SECRET: ${CAIRN_CLUSTER__SECRET:?generate one with openssl rand -hex 32 and put it in .env}

x-node: &node
  build:
    context: ../..
    dockerfile: ops/deploy/Dockerfile
  command:
    - node
    - --data-dir=/var/lib/cairn
    - --cluster-name=cairn
    - --peers=cairn-1:7201,cairn-2:7201,cairn-3:7201
    - --allow-anonymous
  healthcheck:
    # This node's readiness. The image has no curl.
    test:
      - CMD
      - bash
      - -c
      - exec 3<>/dev/tcp/127.0.0.1/7301 && printf 'GET /readyz HTTP/1.0\r\n\r\n' >&3 && grep '^HTTP/1.. 200 ' <&3
    interval: 10s
    timeout: 10s
    start_period: 1m
  restart: unless-stopped
  # A node drains for up to 13 s, and Docker's default is 10 s.
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

services:
  cairn-1:
    <<: *node
    environment:
      <<: *environment
      CAIRN_ADVERTISE_HOST: cairn-1
    ports: ["127.0.0.1:7101:7101", "127.0.0.1:7301:7301"]
    volumes: ["data-1:/var/lib/cairn"]
  cairn-2:
    <<: *node
    environment:
      <<: *environment
      CAIRN_ADVERTISE_HOST: cairn-2
    ports: ["127.0.0.1:7102:7101", "127.0.0.1:7302:7301"]
    volumes: ["data-2:/var/lib/cairn"]
  cairn-3:
    <<: *node
    environment:
      <<: *environment
      CAIRN_ADVERTISE_HOST: cairn-3
    ports: ["127.0.0.1:7103:7101", "127.0.0.1:7303:7301"]
    volumes: ["data-3:/var/lib/cairn"]

volumes:
  data-1:
  data-2:
  data-3:
