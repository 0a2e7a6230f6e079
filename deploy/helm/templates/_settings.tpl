{{/* Copies a map of settings with dotted keys, so that a flag has one spelling. Takes the target, a prefix and the map. */}}
{{- define "narthex.flatten" -}}
{{- range $key, $value := last . }}
{{- $flag := print (index $ 1) $key }}
{{- /* These flags take a map. */}}
{{- if and (kindIs "map" $value) (not (regexMatch `(^|[.-])(label|config)$` $flag)) }}
{{- include "narthex.flatten" (list (first $) (print $flag ".") $value) }}
{{- else if hasKey (first $) $flag }}
{{- fail (printf "settings has %s twice, with dots and nested" $flag) }}
{{- else if not (kindIs "invalid" $value) }}
{{- $_ := set (first $) $flag $value }}
{{- end }}
{{- end }}
{{- end }}

{{/* The settings file, which all processes share so that they agree. */}}
{{- define "narthex.settings" -}}
{{- $all := dict "log.format" "json" }}
{{- $labels := .Values.replicaLabels }}
{{- if kindIs "invalid" $labels }}
{{- /* An upgrade keeps the labels, because a pair that lost its label would count twice. */}}
{{- $before := lookup "v1" "ConfigMap" .Release.Namespace (include "narthex.name" .) | dig "data" "narthex.yml" "" | fromYaml }}
{{- $labels = dig "query.replica-label" (list "prometheus_replica" "__replica__") $before }}
{{- end }}
{{- $_ := set $all "query.replica-label" $labels }}
{{- with .Values.retention }}{{ $_ := set $all "retention" . }}{{ end }}
{{- with .Values.ingress.host }}
{{- $_ := set $all "web.external-url" (print (ternary "http" "https" (empty $.Values.ingress.tlsSecret)) "://" .) }}
{{- end }}
{{- $given := dict }}
{{- include "narthex.flatten" (list $given "" .Values.settings) }}
{{- /* The URL's path would move the routes that the hooks, the backup and the Ingress use. */}}
{{- if hasKey $given "web.external-url" }}{{ $_ := set $all "web.route-prefix" "/" }}{{ end }}
{{- toYaml (mergeOverwrite $all $given) }}
{{- end }}

{{- define "narthex.limits" -}}
{{ .Values.limits | default (dict "default" dict) | toYaml }}
{{- end }}

{{/* The flags of receivers and queriers in a ring. The first three members are enough, so scaling restarts no pod. */}}
{{- define "narthex.ringFlags" -}}
- --grpc.address=:10901
- --grpc.config.file=/etc/narthex/config/grpc.yml
- --cluster.join={{ include "narthex.members" (list . (min 3 .Values.ring.replicas)) }}
{{- end }}
