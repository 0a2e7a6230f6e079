# Three receivers that hold three copies of each series, a bucket on S3, a store gateway, a compactor, a querier, two
# Prometheus that scrape and send the same, Alertmanager, and Grafana.
#   docker-compose -f deploy/compose/cluster.yml up --build
# The querier is at http://127.0.0.1:10904, the receivers at 10912, 10922 and 10932, Grafana at http://127.0.0.1:3000.
version: "3.8"

x-narthex: &narthex
  image: narthex:latest
  build: ../..
  read_only: true
  stop_grace_period: 30s
  restart: unless-stopped

x-receive: &receive-environment
  NARTHEX_OBJSTORE_CONFIG_FILE: /etc/narthex/bucket.yml
  # The first receiver bootstraps the ring if no other has one. After losing its disk, it joins like the others.
  NARTHEX_CLUSTER_JOIN: receive-1:10901,receive-2:10901,receive-3:10901
  # The receivers share the rule groups.
  NARTHEX_RULE_FILE: /etc/narthex/rules.yml
  NARTHEX_ALERTMANAGERS_URL: http://alertmanager:9093

x-prometheus: &prometheus
  image: prom/prometheus:v3.5.3
  command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=6h]
  restart: unless-stopped
  depends_on:
    receive-1: {condition: service_healthy}

services:
  receive-1:
    <<: *narthex
    command: [receive, --cluster.advertise=receive-1:10901]
    environment: *receive-environment
    volumes: ["receive-1:/data", "./config/bucket.yml:/etc/narthex/bucket.yml:ro", "./config/rules.yml:/etc/narthex/rules.yml:ro"]
    ports: ["127.0.0.1:10912:10902"]
    depends_on: {s3: {condition: service_healthy}}

  receive-2:
    <<: *narthex
    command: [receive, --cluster.advertise=receive-2:10901]
    environment: *receive-environment
    volumes: ["receive-2:/data", "./config/bucket.yml:/etc/narthex/bucket.yml:ro", "./config/rules.yml:/etc/narthex/rules.yml:ro"]
    ports: ["127.0.0.1:10922:10902"]
    depends_on: {s3: {condition: service_healthy}}

  receive-3:
    <<: *narthex
    command: [receive, --cluster.advertise=receive-3:10901]
    environment: *receive-environment
    volumes: ["receive-3:/data", "./config/bucket.yml:/etc/narthex/bucket.yml:ro", "./config/rules.yml:/etc/narthex/rules.yml:ro"]
    ports: ["127.0.0.1:10932:10902"]
    depends_on: {s3: {condition: service_healthy}}

  store:
    <<: *narthex
    command: [store, --objstore.config-file=/etc/narthex/bucket.yml]
    volumes: ["store:/data", "./config/bucket.yml:/etc/narthex/bucket.yml:ro"]
    depends_on: {s3: {condition: service_healthy}}

  compact:
    <<: *narthex
    # Add --retention=90d to expire old samples.
    command: [compact, --wait, --objstore.config-file=/etc/narthex/bucket.yml]
    volumes: ["compact:/data", "./config/bucket.yml:/etc/narthex/bucket.yml:ro"]
    depends_on: {s3: {condition: service_healthy}}

  query:
    <<: *narthex
    command:
      - query
      # The querier learns the other members, also later ones, from any member that responds.
      - --cluster.join=receive-1:10901,receive-2:10901,receive-3:10901
      - --endpoint=store:10901
    tmpfs: ["/data"]
    ports: ["127.0.0.1:10904:10902"]

  # Garage, one node. Its keys are in config/garage.env and config/bucket.yml: change both before you keep data.
  s3:
    image: dxflrs/garage:v2.5.0
    command: [/garage, server, --single-node, --default-bucket]
    env_file: ./config/garage.env
    volumes:
      - ./config/garage.toml:/etc/garage.toml:ro
      - s3:/var/lib/garage
    restart: unless-stopped
    # Without this, the other services start first and report bucket errors for some minutes.
    healthcheck: {test: [CMD, /garage, bucket, info, narthex], interval: 2s, timeout: 5s, retries: 30}

  prometheus-a:
    <<: *prometheus
    volumes:
      - ./config/cluster.prometheus-a.yml:/etc/prometheus/prometheus.yml:ro
      - ./config/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus-a:/prometheus

  prometheus-b:
    <<: *prometheus
    volumes:
      - ./config/cluster.prometheus-b.yml:/etc/prometheus/prometheus.yml:ro
      - ./config/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus-b:/prometheus

  alertmanager:
    image: prom/alertmanager:v0.28.1
    command: [--config.file=/etc/alertmanager/alertmanager.yml, --storage.path=/alertmanager, --cluster.listen-address=]
    volumes: ["./config/alertmanager.yml:/etc/alertmanager/alertmanager.yml:ro", "alertmanager:/alertmanager"]
    ports: ["127.0.0.1:9093:9093"]
    restart: unless-stopped

  node-exporter:
    image: prom/node-exporter:v1.9.1
    read_only: true
    restart: unless-stopped

  grafana:
    image: grafana/grafana:12.0.0
    environment:
      NARTHEX_URL: http://query:10902
    volumes:
      - ./config/grafana/datasources.yml:/etc/grafana/provisioning/datasources/narthex.yml:ro
      - ./config/grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/narthex.yml:ro
      - ./config/grafana/narthex.json:/var/lib/grafana/dashboards/narthex.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    depends_on:
      query: {condition: service_healthy}
    restart: unless-stopped

volumes:
  alertmanager:
  receive-1:
  receive-2:
  receive-3:
  store:
  compact:
  s3:
  prometheus-a:
  prometheus-b:
  grafana:
