{{- if and (eq .Values.mode "ring") .Values.compact.enabled }}
{{- $pod := dict "root" . "component" "compact" "isServer" true "hasData" true "resources" .Values.compact.resources }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "narthex.metadata" (list . "-compact") }}
spec:
  replicas: 1
  serviceName: {{ include "narthex.name" . }}-pods
  # Otherwise an upgrade could not replace a pod that fails to start.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ include "narthex.selector" (list . "compact") }}
  template:
    {{- include "narthex.pod" (set $pod "args" (list "compact" "--wait" "--compact.identity-file=/etc/narthex/tls/tls.crt")) | nindent 4 }}
  {{- include "narthex.claim" .Values.compact.storage | nindent 2 }}
{{- end }}
