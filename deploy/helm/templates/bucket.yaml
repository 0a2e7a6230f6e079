{{- range $suffix, $bucket := dict "-bucket" .Values.bucket "-backup" .Values.backup.bucket }}
{{- with $bucket.config }}
---
apiVersion: v1
kind: Secret
{{ include "narthex.metadata" (list $ $suffix) }}
data:
  bucket.yml: {{ toYaml . | b64enc }}
  {{- if eq $suffix "-bucket" }}
  {{- /* Each revision of a pod names its own key, so that an old pod keeps its bucket when it restarts. */}}
  {{- $before := lookup "v1" "Secret" $.Release.Namespace (include "narthex.bucketSecret" $) | dig "data" "bucket.yml" "" | b64dec }}
  {{- range list (toYaml .) $before | compact | uniq }}
  {{ include "narthex.bucketKey" . | quote }}: {{ b64enc . }}
  {{- end }}
  {{- end }}
{{- end }}
{{- end }}
{{- if not .Values.serviceAccount.existing }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "narthex.metadata" (list . "") }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
{{- end }}
