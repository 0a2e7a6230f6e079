{{/* A Job that runs as a hook. Takes root, name, events, weight and the arguments of narthex.pod. */}}
{{- define "narthex.hook" }}
{{- $resources := fromYaml "{requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 512Mi}}" }}
---
apiVersion: batch/v1
kind: Job
{{ include "narthex.metadata" (list .root (print "-" .name)) }}
  annotations:
    helm.sh/hook: {{ .events }}
    helm.sh/hook-weight: {{ .weight | default 0 | quote }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    {{- include "narthex.pod" (set (set . "component" "hook") "resources" $resources) | nindent 4 }}
{{- end }}

{{- $name := include "narthex.name" . }}
{{- /* Argo CD runs these hooks before its first sync too, so the check needs no other object of the release. */}}
{{- if ne (toJson .Values.check) "false" }}
{{- $dir := "/etc/narthex/check" }}
{{- $settings := include "narthex.settings" . | fromYaml }}
{{- $_ := merge $settings (dict "limits.file" (print $dir "/limits.yml") "compact.enable" true "data.dir" "/tmp") }}
{{- $files := dict "limits.yml" (include "narthex.limits" .) }}
{{- if include "narthex.bucketSecret" . }}
{{- $_ := set $settings "objstore.config-file" (print $dir "/bucket.yml") }}
{{- $_ := .Values.bucket.config | default (fromYaml "{type: FILESYSTEM, config: {directory: /tmp/bucket}}") | toYaml | set $files "bucket.yml" }}
{{- end }}
{{- with .Values.alertmanagers }}{{ $_ := set $settings "alertmanagers.url" . }}{{ end }}
{{- with .Values.rules }}{{ $_ := set $settings "rule.tenant-dir" (print $dir "/rules") }}{{ end }}
{{- if .Values.auth.enabled }}
{{- $tokens := list }}
{{- range $token, $grant := include "narthex.tokens" . | fromJson }}{{ $tokens = append $tokens (merge (dict "name" $token "token" $token) $grant) }}{{ end }}
{{- $_ := set $files "web.yml" (toJson (dict "bearer_tokens" $tokens)) }}
{{- $_ := set $settings "web.config.file" (print $dir "/web.yml") }}
{{- end }}
{{- $checked := dict "check" "narthex.yml" }}
{{- with .Values.backup.bucket.config }}
{{- $_ := set $files "backup.yml" (toYaml (dict "objstore.config" (toYaml .) "data.dir" "/tmp")) }}
{{- $_ := set $checked "check-backup" "backup.yml" }}
{{- end }}
{{- /* Settings may name the release's certificate, for which any other can stand in. */}}
{{- if contains "/etc/narthex/tls/" (toYaml $settings) }}
{{- $cert := genSelfSignedCertWithKey "check" nil nil 30 (genPrivateKey "ecdsa") }}
{{- $_ := merge $files (dict "ca.crt" $cert.Cert "tls.crt" $cert.Cert "tls.key" $cert.Key) }}
{{- $settings = toYaml $settings | replace "/etc/narthex/tls" $dir | fromYaml }}
{{- end }}
{{- $_ := set $files "narthex.yml" (toYaml $settings) }}
{{- $items := list }}
{{- range keys $files | sortAlpha }}{{ $items = append $items (dict "key" . "path" .) }}{{ end }}
{{- range $tenant, $file := .Values.rules }}
{{- $_ := set $files (print "rules." $tenant) (toYaml $file) }}
{{- $items = append $items (dict "key" (print "rules." $tenant) "path" (printf "rules/%s/rules.yml" $tenant)) }}
{{- end }}
apiVersion: v1
kind: Secret
{{ include "narthex.metadata" (list . "-check") }}
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-weight: "-3"
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
data:
  {{- range $key, $text := $files }}
  {{ quote $key }}: {{ print $text "\n" | b64enc }}
  {{- end }}
{{- range $job, $file := $checked }}
{{- $hook := dict "root" $ "name" $job "events" "pre-install,pre-upgrade" "weight" -2 "isLocal" true }}
{{- $_ := set $hook "args" (list "check" "config" (print $dir "/" $file)) }}
{{- $_ := set $hook "volumes" (list (dict "name" "check" "secret" (dict "secretName" (print $name "-check") "items" $items))) }}
{{- include "narthex.hook" (set $hook "mounts" (list (dict "name" "check" "mountPath" $dir "readOnly" true))) }}
{{- end }}
{{- end }}

{{- if eq .Values.mode "ring" }}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (print $name "-receive") }}
{{- /* Kubernetes replaces the pods in order, even while a later one is down. */}}
{{- $restarts := ne (dig "metadata" "annotations" "checksum/template" "" $running) (include "narthex.receiveTemplate" . | sha256sum) }}
{{- if and $restarts (not .Values.ring.upgradeWhileDown) }}
{{- $args := list "tools" "ring" "check" "--if-running" "--timeout=20s" }}
{{- include "narthex.hook" (dict "root" . "name" "all-up" "events" "pre-upgrade" "weight" -1 "isEarly" true "args" $args) }}
{{- end }}
{{- $shrinks := or .Values.ring.alwaysDrain (gt (int (dig "spec" "replicas" 0 $running)) (int .Values.ring.replicas)) }}
{{- $hooks := dict "drain-others" (ternary "pre-upgrade,pre-rollback" "pre-rollback" $shrinks) "activate" "post-install,post-upgrade,post-rollback" }}
{{- range $verb, $events := $hooks }}
{{- $args := list "tools" "ring" $verb (include "narthex.members" (list $ $.Values.ring.replicas)) (print "--timeout=" $.Values.ring.hookTimeout) }}
{{- include "narthex.hook" (dict "root" $ "name" $verb "events" $events "args" $args) }}
{{- end }}
{{- end }}
