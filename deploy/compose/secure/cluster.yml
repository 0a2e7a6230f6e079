# Adds TLS, tokens and a backup job to ../cluster.yml; see ../README.md. Paths are relative to the parent directory.
version: "3.8"

services:
  store:
    environment: &listeners
      NARTHEX_WEB_CONFIG_FILE: /run/secrets/web.yml
      NARTHEX_GRPC_CONFIG_FILE: /run/secrets/grpc.yml
    secrets: &secrets [web.yml, grpc.yml, ca.crt, tls.crt, tls.key]

  receive-1: &receive
    environment:
      <<: *listeners
      NARTHEX_WEB_ENABLE_ADMIN_API: "true"
    secrets: *secrets
  receive-2: *receive
  receive-3: *receive

  compact:
    environment:
      NARTHEX_WEB_CONFIG_FILE: /run/secrets/web.yml
    secrets: [web.yml, tls.crt, tls.key]

  query:
    environment:
      <<: *listeners
      NARTHEX_ENDPOINT_TLS: "true"
      NARTHEX_ENDPOINT_TLS_CA: /run/secrets/ca.crt
      NARTHEX_ENDPOINT_TLS_CERT: /run/secrets/tls.crt
      NARTHEX_ENDPOINT_TLS_KEY: /run/secrets/tls.key
      NARTHEX_ENDPOINT_TLS_SERVER_NAME: narthex
    secrets: *secrets

  prometheus-a:
    volumes: ["./secure/cluster.prometheus-a.yml:/etc/prometheus/prometheus.yml:ro"]
    secrets: [ca.crt, agent.token, monitor.token]

  prometheus-b:
    volumes: ["./secure/cluster.prometheus-b.yml:/etc/prometheus/prometheus.yml:ro"]
    secrets: [ca.crt, agent.token, monitor.token]

  grafana:
    environment:
      NARTHEX_URL: https://query:10902
    volumes: ["./secure/datasources.yml:/etc/grafana/provisioning/datasources/narthex.yml:ro"]
    secrets: [ca.crt, grafana.token]

  backup:
    image: narthex:latest
    profiles: [backup]
    read_only: true
    healthcheck: {disable: true}
    command: [tools, backup, --keep=14, "--server=https://receive-1:10902", --objstore-backup.config-file=/etc/narthex/backup.yml]
    environment:
      NARTHEX_OBJSTORE_CONFIG_FILE: /etc/narthex/bucket.yml
      NARTHEX_TLS_CA: /run/secrets/ca.crt
      NARTHEX_TOKEN_FILE: /run/secrets/operator.token
    volumes:
      - ./config/bucket.yml:/etc/narthex/bucket.yml:ro
      - {type: bind, source: ./credentials/backup.yml, target: /etc/narthex/backup.yml, read_only: true}
      - /tmp
    secrets: [ca.crt, operator.token]

secrets:
  web.yml: {file: ./credentials/web.yml}
  grpc.yml: {file: ./credentials/grpc.yml}
  ca.crt: {file: ./credentials/ca.crt}
  tls.crt: {file: ./credentials/tls.crt}
  tls.key: {file: ./credentials/tls.key}
  agent.token: {file: ./credentials/agent.token}
  grafana.token: {file: ./credentials/grafana.token}
  monitor.token: {file: ./credentials/monitor.token}
  operator.token: {file: ./credentials/operator.token}
