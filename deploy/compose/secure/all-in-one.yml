# Adds TLS, tokens and a backup job to ../all-in-one.yml; see ../README.md. Paths are relative to the parent directory.
version: "3.8"

services:
  narthex:
    environment:
      NARTHEX_WEB_CONFIG_FILE: /run/secrets/web.yml
      NARTHEX_WEB_ENABLE_ADMIN_API: "true"
    secrets: [web.yml, tls.crt, tls.key]

  prometheus:
    volumes: ["./secure/all-in-one.prometheus.yml:/etc/prometheus/prometheus.yml:ro"]
    secrets: [ca.crt, agent.token, monitor.token]

  grafana:
    environment:
      NARTHEX_URL: https://narthex:10902
    volumes: ["./secure/datasources.yml:/etc/grafana/provisioning/datasources/narthex.yml:ro"]
    secrets: [ca.crt, grafana.token]

  backup:
    image: narthex:latest
    profiles: [backup]
    read_only: true
    healthcheck: {disable: true}
    command: [tools, backup, --keep=14, "--server=https://narthex:10902", --objstore-backup.config-file=/etc/narthex/backup.yml]
    environment:
      NARTHEX_TLS_CA: /run/secrets/ca.crt
      NARTHEX_TOKEN_FILE: /run/secrets/operator.token
    volumes:
      - narthex:/data
      - {type: bind, source: ./credentials/backup.yml, target: /etc/narthex/backup.yml, read_only: true}
      - /tmp
    secrets: [ca.crt, operator.token]

secrets:
  web.yml: {file: ./credentials/web.yml}
  ca.crt: {file: ./credentials/ca.crt}
  tls.crt: {file: ./credentials/tls.crt}
  tls.key: {file: ./credentials/tls.key}
  agent.token: {file: ./credentials/agent.token}
  grafana.token: {file: ./credentials/grafana.token}
  monitor.token: {file: ./credentials/monitor.token}
  operator.token: {file: ./credentials/operator.token}
