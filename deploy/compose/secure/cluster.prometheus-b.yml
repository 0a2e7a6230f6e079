# ../config/cluster.prometheus-b.yml with TLS and tokens.
global:
  scrape_interval: 5s
  external_labels: {cluster: demo, prometheus_replica: b}

rule_files: [alerts.yml]
alerting:
  alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]
  alert_relabel_configs: [{action: labeldrop, regex: prometheus_replica}]

scrape_configs:
  - job_name: narthex
    scheme: https
    tls_config: {ca_file: /run/secrets/ca.crt, server_name: narthex}
    authorization: {credentials_file: /run/secrets/monitor.token}
    static_configs:
      - targets: ["receive-1:10902", "receive-2:10902", "receive-3:10902", "store:10902", "compact:10902", "query:10902"]
  - job_name: node
    static_configs: [{targets: ["node-exporter:9100"]}]

remote_write:
  - name: narthex
    url: https://receive-3:10902/api/v1/write
    tls_config: {ca_file: /run/secrets/ca.crt, server_name: narthex}
    authorization: {credentials_file: /run/secrets/agent.token}
