{{- if not .Values.tls.existingSecret }}
{{- $name := include "narthex.name" . }}
{{- $names := append .Values.tls.extraNames "localhost" }}
{{- range list $name (print $name "-query") }}
{{- $long := print . "." $.Release.Namespace }}
{{- $names = concat $names (list . $long (print $long ".svc") (print $long ".svc.cluster.local")) }}
{{- end }}
{{- $listed := join "," $names | b64enc }}
{{- /* The authority stays when the names change, so that clients and running pods accept the new certificate. */}}
{{- $stored := (lookup "v1" "Secret" .Release.Namespace (print $name "-ca")).data }}
{{- $ca := "" }}
{{- if $stored }}
{{- $ca = buildCustomCert (get $stored "tls.crt") (get $stored "tls.key") }}
{{- else }}
{{- $ca = genCAWithKey (print $name "-ca") 3650 (genPrivateKey "ecdsa") }}
{{- end }}
{{- $data := (lookup "v1" "Secret" .Release.Namespace (print $name "-tls")).data | default dict }}
{{- if or (not $stored) (ne (get $data "names") $listed) }}
{{- $addresses := list "127.0.0.1" }}
{{- range .Values.tls.extraNames }}
{{- if regexMatch `^[0-9.]+$|:` . }}{{ $addresses = append $addresses . }}{{ $names = without $names . }}{{ end }}
{{- end }}
{{- $cert := genSignedCertWithKey $name $addresses $names 3650 $ca (genPrivateKey "ecdsa") }}
{{- $data = dict "tls.crt" (b64enc $cert.Cert) "tls.key" (b64enc $cert.Key) "ca.crt" (b64enc $ca.Cert) "names" $listed }}
{{- end }}
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
{{ include "narthex.metadata" (list . "-ca") }}
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
{{ include "narthex.metadata" (list . "-tls") }}
data: {{- toYaml $data | nindent 2 }}
{{- end }}
