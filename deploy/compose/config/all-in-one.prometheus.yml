global:
  scrape_interval: 5s

rule_files: [alerts.yml]
alerting:
  alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]

scrape_configs:
  - job_name: narthex
    static_configs: [{targets: ["narthex:10902"]}]
  - job_name: node
    static_configs: [{targets: ["node-exporter:9100"]}]
  - job_name: prometheus
    static_configs: [{targets: ["127.0.0.1:9090"]}]

remote_write:
  - name: narthex
    url: http://narthex:10902/api/v1/write
