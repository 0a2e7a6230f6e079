{{- if eq .Values.mode "ring" }}
{{- /* Only an upgrade that removes receivers needs a working ring first; any other may be meant to repair it. */}}
{{- $running := lookup "apps/v1" "StatefulSet" .Release.Namespace (print (include "narthex.name" .) "-receive") }}
{{- $shrinks := or .Values.ring.alwaysDrain (gt (int (dig "spec" "replicas" 0 $running)) (int .Values.ring.replicas)) }}
{{- $hooks := dict "drain-others" (ternary "pre-upgrade,pre-rollback" "pre-rollback" $shrinks) "activate" "post-install,post-upgrade,post-rollback" }}
{{- range $verb, $events := $hooks }}
{{- $args := list "tools" "ring" $verb (include "narthex.members" (list $ $.Values.ring.replicas)) (print "--timeout=" $.Values.ring.hookTimeout) }}
{{- $resources := fromYaml "{requests: {cpu: 10m, memory: 64Mi}, limits: {memory: 256Mi}}" }}
---
apiVersion: batch/v1
kind: Job
{{ include "narthex.metadata" (list $ (print "-" $verb)) }}
  annotations:
    helm.sh/hook: {{ $events }}
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  backoffLimit: 0
  template:
    {{- include "narthex.pod" (dict "root" $ "component" "hook" "args" $args "resources" $resources) | nindent 4 }}
{{- end }}
{{- end }}
