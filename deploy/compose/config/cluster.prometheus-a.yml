# One of an HA pair: both scrape the same targets, and the querier returns each series once, without `prometheus_replica`.
global:
  scrape_interval: 5s
  external_labels: {cluster: demo, prometheus_replica: a}

rule_files: [alerts.yml]
alerting:
  alertmanagers: [{static_configs: [{targets: ["alertmanager:9093"]}]}]
  # Without the label, Alertmanager merges the alerts of the pair.
  alert_relabel_configs: [{action: labeldrop, regex: prometheus_replica}]

scrape_configs:
  - job_name: narthex
    static_configs:
      - targets: ["receive-1:10902", "receive-2:10902", "receive-3:10902", "store:10902", "compact:10902", "query:10902"]
  - job_name: node
    static_configs: [{targets: ["node-exporter:9100"]}]

# Any receiver accepts any sample. Each Prometheus uses a fixed one here; a load balancer over all three avoids waiting for a failed one.
remote_write:
  - name: narthex
    url: http://receive-1:10902/api/v1/write
