{{- define "narthex.name" -}}
{{ .Release.Name }}{{ if not (contains "narthex" .Release.Name) }}-narthex{{ end }}
{{- end }}

{{- define "narthex.labels" -}}
app.kubernetes.io/name: narthex
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The labels of a component's pods, on one line. Takes the root and the component. */}}
{{- define "narthex.selector" -}}
{{ set (include "narthex.labels" (first .) | fromYaml) "app.kubernetes.io/component" (last .) | toJson }}
{{- end }}

{{/* Takes the root and a suffix for the name. It ends inside `labels`. */}}
{{- define "narthex.metadata" -}}
metadata:
  name: {{ include "narthex.name" (first .) }}{{ last . }}
  namespace: {{ (first .).Release.Namespace | quote }}
  labels: {{- include "narthex.labels" (first .) | nindent 4 }}
{{- end }}

{{- define "narthex.scheme" -}}
{{ ternary "https" "http" .Values.tls.enabled }}
{{- end }}

{{- define "narthex.tlsSecret" -}}
{{ .Values.tls.existingSecret | default (print (include "narthex.name" .) "-tls") }}
{{- end }}

{{- define "narthex.authSecret" -}}
{{ .Values.auth.existingSecret | default (print (include "narthex.name" .) "-auth") }}
{{- end }}

{{/* Empty if there is no bucket. */}}
{{- define "narthex.bucketSecret" -}}
{{ if .Values.bucket.config }}{{ include "narthex.name" . }}-bucket{{ else }}{{ .Values.bucket.existingSecret }}{{ end }}
{{- end }}

{{/* What follows a receiver's pod name in its address. */}}
{{- define "narthex.memberSuffix" -}}
.{{ include "narthex.name" . }}-pods.{{ .Release.Namespace }}.svc:10901
{{- end }}

{{/* The addresses of the first receivers. Takes the root and their number. */}}
{{- define "narthex.members" -}}
{{- $root := first . }}
{{- range until (int (last .)) }}
{{- if . }},{{ end }}{{ include "narthex.name" $root }}-receive-{{ . }}{{ include "narthex.memberSuffix" $root }}
{{- end }}
{{- end }}
