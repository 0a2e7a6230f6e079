# Rules that Narthex evaluates on the samples it stores. Add your own.
groups:
  - name: node
    query_offset: 15s
    rules:
      - record: instance:node_cpu_busy:ratio
        expr: 1 - avg by (instance) (rate(node_cpu_seconds_total{mode="idle"}[5m]))
      - alert: NodeCpuBusy
        expr: instance:node_cpu_busy:ratio > 0.9
        for: 15m
        labels: {severity: warning}
        annotations: {summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its CPU"}
