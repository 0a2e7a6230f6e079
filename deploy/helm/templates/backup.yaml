{{- if .Values.backup.schedule }}
{{- $name := include "narthex.name" . }}
{{- $isEmbedded := empty (include "narthex.bucketSecret" .) }}
{{- $data := dict "name" "data" "emptyDir" dict }}
{{- if $isEmbedded }}
{{- $data = dict "name" "data" "persistentVolumeClaim" (dict "claimName" (print "data-" $name "-single-0")) }}
{{- end }}
{{- $secret := .Values.backup.bucket.existingSecret | default (print $name "-backup") }}
{{- $pod := dict "root" . "component" "backup" "hasData" true "resources" .Values.backup.resources }}
{{- $_ := set $pod "args" (list "tools" "backup" (print "--keep=" .Values.backup.keep) (print "--max-age=" (.Values.backup.maxAge | default "50h")) "--objstore-backup.config-file=/etc/narthex/backup/bucket.yml") }}
{{- $_ := set $pod "volumes" (list $data (dict "name" "backup" "secret" (dict "secretName" $secret))) }}
{{- $_ := set $pod "mounts" (list (dict "name" "backup" "mountPath" "/etc/narthex/backup" "readOnly" true)) }}
apiVersion: batch/v1
kind: CronJob
{{ include "narthex.metadata" (list . "-backup") }}
spec:
  schedule: {{ quote .Values.backup.schedule }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        {{- include "narthex.pod" $pod | nindent 8 }}
          {{- if $isEmbedded }}
          # The blocks are on the server's volume, which only its node can mount.
          affinity:
            podAffinity:
              requiredDuringSchedulingIgnoredDuringExecution:
                - topologyKey: kubernetes.io/hostname
                  labelSelector: {matchLabels: {{ include "narthex.selector" (list . "receive") }}}
          {{- end }}
{{- end }}
