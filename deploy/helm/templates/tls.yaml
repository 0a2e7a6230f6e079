{{- if not .Values.tls.existingSecret }}
{{- $name := include "narthex.name" . }}
{{- $names := append .Values.tls.extraNames "localhost" }}
{{- range list $name (print $name "-query") }}
{{- $long := print . "." $.Release.Namespace }}
{{- $names = concat $names (list . $long (print $long ".svc") (print $long ".svc.cluster.local")) }}
{{- end }}
{{- $listed := join "," $names | b64enc }}
{{- /* An authority stays when the names change, so that clients and running pods accept the new certificate. */}}
{{- $all := list }}
{{- $trusted := "" }}
{{- range include "narthex.authorities" . | fromJsonArray }}
{{- $stored := (lookup "v1" "Secret" $.Release.Namespace (print $name "-" .)).data }}
{{- $ca := "" }}
{{- if $stored }}
{{- $ca = buildCustomCert (get $stored "tls.crt") (get $stored "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey (print $name "-" .) 3650 (genPrivateKey "ecdsa") }}
{{- end }}
{{- $all = append $all $ca }}
{{- $trusted = print $trusted $ca.Cert }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
{{ include "narthex.metadata" (list $ (print "-" .)) }}
  annotations: {helm.sh/resource-policy: keep}
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
{{- end }}
{{- $ca := first $all }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (print $name "-tls")).data | default dict }}
{{- $before := get $data "ca.crt" | b64dec }}
{{- if and $before (not (contains $ca.Cert $before)) (lookup "apps/v1" "StatefulSet" .Release.Namespace (print $name (ternary "-receive" "-single" (eq .Values.mode "ring")))) }}
{{- fail "pods and clients do not trust the first of tls.authorities yet; add it at the end of the list in an earlier upgrade" }}
{{- end }}
{{- /* The authority that signed the certificate is the first in ca.crt. */}}
{{- if or (not (hasPrefix $ca.Cert $before)) (ne (get $data "names") $listed) }}
{{- $addresses := list "127.0.0.1" }}
{{- range .Values.tls.extraNames }}
{{- if regexMatch `^[0-9.]+$|:` . }}{{ $addresses = append $addresses . }}{{ $names = without $names . }}{{ end }}
{{- end }}
{{- $cert := genSignedCertWithKey $name $addresses $names 3650 $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" (b64enc $cert.Cert) "tls.key" (b64enc $cert.Key) "names" $listed }}
{{- end }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
{{ include "narthex.metadata" (list . "-tls") }}
  annotations: {helm.sh/resource-policy: keep}
data: {{- set $data "ca.crt" (b64enc $trusted) | toYaml | nindent 2 }}
{{- end }}
