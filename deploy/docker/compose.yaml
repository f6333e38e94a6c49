# A cluster of three containers on one host, for evaluation: see docs/guides/docker.md.
#
#   deploy/docker/build
#   docker compose -f deploy/docker/compose.yaml up --detach
#   docker compose -f deploy/docker/compose.yaml exec one quorate init    # only the first time
#   curl -X PUT -d hello http://127.0.0.1:4780/v1/kv/greeting
#
# The cluster does not use TLS, so its ports are published only on 127.0.0.1.
x-machine: &machine
  image: ${QUORATE_IMAGE:-quorate}
  restart: unless-stopped
  stop_grace_period: 1m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  environment:
    QUORATE_CLUSTER: one,two,three
    # For an archive, set these in your shell, and ARCHIVE_KEY_FILE too: see docs/guides/docker.md.
    QUORATE_ARCHIVE:
    AWS_REGION:
    AWS_ENDPOINT_URL:
    AWS_ACCESS_KEY_ID:
    AWS_SECRET_ACCESS_KEY:

x-archive-key: &archive-key ${ARCHIVE_KEY_FILE:-/dev/null}:/etc/quorate/archive.key:ro

# Each machine publishes four ports: the native protocol, HTTP, the etcd API and MQTT.
services:
  one:
    <<: *machine
    hostname: one
    ports: ["127.0.0.1:4747:4747", "127.0.0.1:4780:4780", "127.0.0.1:2379:2379", "127.0.0.1:1883:1883"]
    volumes: ["one:/data", *archive-key]
  two:
    <<: *machine
    hostname: two
    ports: ["127.0.0.1:14747:4747", "127.0.0.1:14780:4780", "127.0.0.1:12379:2379", "127.0.0.1:11883:1883"]
    volumes: ["two:/data", *archive-key]
  three:
    <<: *machine
    hostname: three
    ports: ["127.0.0.1:24747:4747", "127.0.0.1:24780:4780", "127.0.0.1:22379:2379", "127.0.0.1:21883:1883"]
    volumes: ["three:/data", *archive-key]

volumes:
  one:
  two:
  three:
