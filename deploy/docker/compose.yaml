# A cluster of three containers on one host, for a trial:
#
#   docker compose -f deploy/docker/compose.yaml up --detach
#   docker compose -f deploy/docker/compose.yaml exec one quorate write greeting hello
#
# The network between them is private, so they use no TLS. The dashboard is at http://127.0.0.1:4780/, and MQTT at
# 127.0.0.1:1883, 11883 and 21883.
x-machine: &machine
  build:
    context: ../..
    dockerfile: deploy/docker/Dockerfile
  image: quorate
  restart: unless-stopped
  stop_grace_period: 1m
  environment: &environment
    QUORATE_CLUSTER: one,two,three
    QUORATE_SERVER: one,two,three
    QUORATE_INSECURE: "true"
    QUORATE_MQTT: 0.0.0.0:1883

services:
  one:
    <<: *machine
    hostname: one
    environment:
      <<: *environment
      QUORATE_HTTP: 0.0.0.0:4780
    ports: ["127.0.0.1:4780:4780", "127.0.0.1:1883:1883"]
    volumes: ["one:/data"]
  two:
    <<: *machine
    hostname: two
    ports: ["127.0.0.1:11883:1883"]
    volumes: ["two:/data"]
  three:
    <<: *machine
    hostname: three
    ports: ["127.0.0.1:21883:1883"]
    volumes: ["three:/data"]

volumes:
  one:
  two:
  three:
