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

{{/* Empty if the receivers serve the queries. */}}
{{- define "narthex.hasQueriers" -}}
{{ if or .Values.query.replicas .Values.query.autoscaled }}true{{ end }}
{{- end }}

{{/* With `helm upgrade --reuse-values`, values that are newer than the release are missing. */}}
{{- define "narthex.authorities" -}}
{{ .Values.tls.authorities | default (list "ca") | toJson }}
{{- end }}

{{/* auth.tokens without those that are set to null. */}}
{{- define "narthex.tokens" -}}
{{- $tokens := dict }}
{{- range $name, $grant := .Values.auth.tokens }}{{ if $grant }}{{ $_ := set $tokens $name $grant }}{{ end }}{{ end }}
{{- toJson $tokens }}
{{- end }}

{{/* The key of a bucket's configuration in the generated Secret. */}}
{{- define "narthex.bucketKey" -}}
{{ sha256sum . | trunc 16 }}.yml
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
