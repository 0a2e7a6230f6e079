{{- define "narthex.receiveArgs" }}
{{- if eq .Values.mode "ring" }}
- receive
{{ include "narthex.ringFlags" . }}
- --cluster.advertise=$(POD_NAME){{ include "narthex.memberSuffix" . }}
- --cluster.replication-factor={{ .Values.ring.replicationFactor }}
- --cluster.zone=$(ZONE)
{{- if not .Values.compact.enabled }}
- --compact.enable=false
{{- end }}
{{- else }}
- --grpc.address=127.0.0.1:10901
- --compact.enable={{ .Values.compact.enabled }}
{{- end }}
- --compact.identity-file=/etc/narthex/tls/tls.crt
- --limits.file=/etc/narthex/config/limits.yml
{{- if .Values.backup.schedule }}
- --web.enable-admin-api
{{- end }}
{{- if .Values.rules }}
- --rule.tenant-dir=/etc/narthex/rules
{{- end }}
{{- range .Values.alertmanagers }}
- {{ print "--alertmanagers.url=" . | quote }}
{{- end }}
{{- end }}

{{- define "narthex.receiveTemplate" }}
{{- $name := include "narthex.name" . }}
{{- $isRing := eq .Values.mode "ring" }}
{{- $selector := include "narthex.selector" (list . "receive") }}
{{- $pod := dict "root" . "component" "receive" "isServer" true "hasData" true "resources" .Values.receive.resources }}
{{- $_ := set $pod "args" (include "narthex.receiveArgs" . | fromYamlArray) }}
{{- with .Values.rules }}
{{- $items := list }}
{{- range keys . | sortAlpha }}{{ $items = append $items (dict "key" . "path" (print . "/rules.yml")) }}{{ end }}
{{- $_ := set $pod "volumes" (list (dict "name" "rules" "configMap" (dict "name" (print $name "-rules") "items" $items "optional" true))) }}
{{- $_ := set $pod "mounts" (list (dict "name" "rules" "mountPath" "/etc/narthex/rules" "readOnly" true)) }}
{{- end }}
{{- include "narthex.pod" $pod }}
  {{- if $isRing }}
  topologySpreadConstraints:
    - topologyKey: topology.kubernetes.io/zone
      maxSkew: 1
      whenUnsatisfiable: {{ ternary "DoNotSchedule" "ScheduleAnyway" (eq .Values.ring.zoneSpread "required") }}
      labelSelector: {matchLabels: {{ $selector }}}
  affinity:
    podAntiAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: {{ $selector }}}}
  {{- end }}
{{- end }}

{{- $name := include "narthex.name" . }}
{{- $isRing := eq .Values.mode "ring" }}
{{- $selector := include "narthex.selector" (list . "receive") }}
{{- $template := include "narthex.receiveTemplate" . }}
apiVersion: apps/v1
kind: StatefulSet
{{ include "narthex.metadata" (list . (ternary "-receive" "-single" $isRing)) }}
  # A hook compares this checksum to find out whether an upgrade restarts the pods.
  annotations: {checksum/template: {{ sha256sum $template | quote }}}
spec:
  replicas: {{ ternary .Values.ring.replicas 1 $isRing }}
  serviceName: {{ $name }}-pods
  # The first pod founds the ring only after the others have responded. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  {{- if and $isRing .Values.ring.minReadySeconds }}
  minReadySeconds: {{ .Values.ring.minReadySeconds }}
  {{- end }}
  selector:
    matchLabels: {{ $selector }}
  template:
    {{- $template | nindent 4 }}
  {{- include "narthex.claim" .Values.receive.storage | nindent 2 }}
{{- if $isRing }}
---
{{ include "narthex.disruptionBudget" (list . "receive") }}
{{- end }}
