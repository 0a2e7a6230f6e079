{{- if .Values.monitoring.serviceMonitor }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
{{ include "narthex.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec:
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels: {{ include "narthex.selector" (list . "pods") }}
  endpoints:
    - port: metrics
      scheme: {{ include "narthex.scheme" . }}
      # Keep Narthex's label `endpoint`, which the alerts read. The Prometheus Operator's label would replace it.
      honorLabels: true
      relabelings:
        - {action: replace, sourceLabels: [__meta_kubernetes_pod_name], targetLabel: instance}
      {{- if .Values.tls.enabled }}
      tlsConfig:
        serverName: {{ include "narthex.name" . }}
        ca: {secret: {name: {{ include "narthex.tlsSecret" . | quote }}, key: ca.crt}}
      {{- end }}
      {{- if .Values.auth.enabled }}
      authorization:
        credentials: {name: {{ include "narthex.authSecret" . | quote }}, key: monitor}
      {{- end }}
{{- end }}
{{- if .Values.monitoring.alerts }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
{{ include "narthex.metadata" (list . "") }}
    {{- with .Values.monitoring.labels }}{{ toYaml . | nindent 4 }}{{ end }}
spec: {{- .Files.Get "files/alerts.yml" | nindent 2 }}
{{- end }}
{{- if .Values.monitoring.dashboard }}
---
apiVersion: v1
kind: ConfigMap
{{ include "narthex.metadata" (list . "-dashboard") }}
    {{- mergeOverwrite (dict "grafana_dashboard" "1") .Values.monitoring.labels | toYaml | nindent 4 }}
data:
  narthex.json: | {{- .Files.Get "files/dashboard.json" | nindent 4 }}
{{- end }}
