{{- if not .Values.auth.existingSecret }}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (include "narthex.authSecret" .)).data | default dict }}
{{- $web := dict }}
{{- if .Values.tls.enabled }}
{{- $_ := set $web "tls_server_config" (dict "cert_file" "/etc/narthex/tls/tls.crt" "key_file" "/etc/narthex/tls/tls.key") }}
{{- end }}
apiVersion: v1
kind: Secret
{{ include "narthex.metadata" (list . "-auth") }}
  annotations: {helm.sh/resource-policy: keep}
data:
  {{- if .Values.auth.enabled }}
  {{- $own := fromYaml "{operator: {roles: [read, admin], tenants: ['*']}, monitor: {roles: [read], tenants: ['*']}}" }}
  {{- $entries := list }}
  {{- range $name, $grant := merge $own (include "narthex.tokens" . | fromJson) }}
  {{- $token := get $stored $name | b64dec | default (randAlphaNum 48) }}
  {{- $entries = append $entries (merge (dict "name" $name "token_sha256" (sha256sum $token)) $grant) }}
  {{ quote $name }}: {{ b64enc $token }}
  {{- end }}
  {{- $_ := set $web "bearer_tokens" $entries }}
  {{- end }}
  web.yml: {{ toJson $web | b64enc }}
{{- end }}
