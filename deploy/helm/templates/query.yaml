{{- if include "narthex.hasQueriers" . }}
{{- $selector := include "narthex.selector" (list . "query") }}
{{- $pod := dict "root" . "component" "query" "isServer" true "hasData" true "resources" .Values.query.resources }}
{{- $_ := set $pod "args" (include "narthex.ringFlags" . | fromYamlArray | concat (list "query" "--limits.file=/etc/narthex/config/limits.yml")) }}
{{- $_ := set $pod "volumes" (list (dict "name" "data" "emptyDir" dict)) }}
apiVersion: apps/v1
kind: Deployment
{{ include "narthex.metadata" (list . "-query") }}
spec:
  {{- with .Values.query.replicas }}
  replicas: {{ . }}
  {{- end }}
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- include "narthex.pod" $pod | nindent 4 }}
      topologySpreadConstraints:
        {{- range list "topology.kubernetes.io/zone" "kubernetes.io/hostname" }}
        - {topologyKey: {{ . }}, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: {{ $selector }}}}
        {{- end }}
---
{{ include "narthex.disruptionBudget" (list . "query") }}
{{- end }}
