{{/* The settings file, which all processes share so that they agree. */}}
{{- define "narthex.settings" -}}
{{- $all := dict "log.format" "json" }}
{{- with .Values.replicaLabels }}{{ $_ := set $all "query.replica-label" . }}{{ end }}
{{- with .Values.retention }}{{ $_ := set $all "retention" . }}{{ end }}
{{- with .Values.ingress.host }}
{{- $_ := set $all "web.external-url" (print (ternary "http" "https" (empty $.Values.ingress.tlsSecret)) "://" .) }}
{{- end }}
{{- toYaml (mergeOverwrite $all .Values.settings) }}
{{- end }}

{{/* The flags of receivers and queriers in a ring. The first three members are enough, so scaling restarts no pod. */}}
{{- define "narthex.ringFlags" -}}
- --grpc.address=:10901
- --grpc.config.file=/etc/narthex/config/grpc.yml
- --cluster.join={{ include "narthex.members" (list . (min 3 .Values.ring.replicas)) }}
{{- end }}
