# Rules that Narthex evaluates on the samples it stores. Add your own.
groups:
  - name: node
    rules:
      - record: instance:node_cpu_busy:ratio
        expr: 1 - avg by (instance) (rate(node_cpu_seconds_total{mode="idle"}[5m]))
      - alert: NodeCpuBusy
        expr: instance:node_cpu_busy:ratio > 0.9
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its CPU"}
  # NarthexWatchdog fires as long as the ruler can store a sample and read it back without a gap. Send it to a service
  # that pages when it stops: docs/runbook.md#narthexrulersilent. Its two groups must stay apart.
  - name: watchdog-heartbeat
    interval: 30s
    rules:
      - record: narthex:watchdog:timestamp_seconds
        expr: time()
  - name: watchdog
    interval: 30s
    rules:
      - alert: NarthexWatchdog
        expr: time() - max(narthex:watchdog:timestamp_seconds) < 150
        labels: {severity: none, watchdog: "true"}
        annotations: {summary: "The ruler reads fresh data. This alert always fires while alerting works."}
