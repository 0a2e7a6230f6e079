apiVersion: v1
kind: ConfigMap
{{ include "narthex.metadata" (list . "") }}
data:
  # For pods of chart 0.4 and earlier, while they are being replaced.
  narthex.yml: | {{- include "narthex.settings" . | nindent 4 }}
  limits.yml: | {{- include "narthex.limits" . | nindent 4 }}
  grpc.yml: |
    tls_server_config:
      cert_file: /etc/narthex/tls/tls.crt
      key_file: /etc/narthex/tls/tls.key
      client_ca_file: /etc/narthex/tls/ca.crt
      client_auth_type: RequireAndVerifyClientCert
      client_allowed_sans: [{{ include "narthex.name" . }}]
    tls_config:
      cert_file: /etc/narthex/tls/tls.crt
      key_file: /etc/narthex/tls/tls.key
      ca_file: /etc/narthex/tls/ca.crt
      server_name: {{ include "narthex.name" . }}
{{- with .Values.rules }}
---
apiVersion: v1
kind: ConfigMap
{{ include "narthex.metadata" (list $ "-rules") }}
data:
  {{- range $tenant, $file := . }}
  {{ quote $tenant }}: | {{- toYaml $file | nindent 4 }}
  {{- end }}
{{- end }}
