# ../config/all-in-one.prometheus.yml with TLS and tokens.
global:
  scrape_interval: 5s

rule_files: [alerts.yml]
alerting:
  alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]

scrape_configs:
  - job_name: narthex
    scheme: https
    tls_config: {ca_file: /run/secrets/ca.crt, server_name: narthex}
    authorization: {credentials_file: /run/secrets/monitor.token}
    static_configs: [{targets: ["narthex:10902"]}]
  - job_name: node
    static_configs: [{targets: ["node-exporter:9100"]}]
  - job_name: prometheus
    static_configs: [{targets: ["127.0.0.1:9090"]}]

remote_write:
  - name: narthex
    url: https://narthex:10902/api/v1/write
    tls_config: {ca_file: /run/secrets/ca.crt, server_name: narthex}
    authorization: {credentials_file: /run/secrets/agent.token}
