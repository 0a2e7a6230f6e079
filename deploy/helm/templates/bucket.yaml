{{- range $suffix, $bucket := dict "-bucket" .Values.bucket "-backup" .Values.backup.bucket }}
{{- with $bucket.config }}
---
apiVersion: v1
kind: Secret
{{ include "narthex.metadata" (list $ $suffix) }}
data:
  bucket.yml: {{ toYaml . | b64enc }}
{{- end }}
{{- end }}
{{- if not .Values.serviceAccount.existing }}
---
apiVersion: v1
kind: ServiceAccount
{{ include "narthex.metadata" (list . "") }}
  annotations: {{ toJson .Values.serviceAccount.annotations }}
{{- end }}
