# One Narthex with everything in it, a Prometheus that sends to it, Alertmanager, and Grafana with its dashboard.
#   docker-compose -f deploy/compose/all-in-one.yml up --build
# Grafana is at http://127.0.0.1:3000 (admin, admin), Narthex at http://127.0.0.1:10902.
version: "3.8"

services:
  narthex:
    image: narthex:latest
    build: ../..
    read_only: true
    environment:
      NARTHEX_RULE_FILE: /etc/narthex/rules.yml
      NARTHEX_ALERTMANAGERS_URL: http://alertmanager:9093
    volumes: ["narthex:/data", "./config/rules.yml:/etc/narthex/rules.yml:ro"]
    ports: ["127.0.0.1:10902:10902"]
    stop_grace_period: 30s
    restart: unless-stopped

  prometheus:
    image: prom/prometheus:v3.5.3
    command: [--config.file=/etc/prometheus/prometheus.yml, --storage.tsdb.path=/prometheus, --storage.tsdb.retention.time=6h]
    volumes:
      - ./config/all-in-one.prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ./config/alerts.yml:/etc/prometheus/alerts.yml:ro
      - prometheus:/prometheus
    depends_on:
      narthex: {condition: service_healthy}
    restart: unless-stopped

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
      NARTHEX_URL: http://narthex:10902
    volumes:
      - ./config/grafana/datasources.yml:/etc/grafana/provisioning/datasources/narthex.yml:ro
      - ./config/grafana/dashboards.yml:/etc/grafana/provisioning/dashboards/narthex.yml:ro
      - ./config/grafana/narthex.json:/var/lib/grafana/dashboards/narthex.json:ro
      - grafana:/var/lib/grafana
    ports: ["127.0.0.1:3000:3000"]
    depends_on:
      narthex: {condition: service_healthy}
    restart: unless-stopped

volumes:
  alertmanager:
  narthex:
  prometheus:
  grafana:
