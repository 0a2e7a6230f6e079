{{- $scheme := include "narthex.scheme" . }}
{{- range $suffix, $component := dict "" "receive" "-query" (ternary "receive" "query" (empty (include "narthex.hasQueriers" .))) }}
---
apiVersion: v1
kind: Service
{{ include "narthex.metadata" (list $ $suffix) }}
spec:
  selector: {{ include "narthex.selector" (list $ $component) }}
  {{- if and (empty $suffix) (eq $.Values.mode "ring") (semverCompare ">=1.31.0-0" $.Capabilities.KubeVersion.Version) }}
  # Senders write to a receiver in their own zone, if one is ready.
  trafficDistribution: PreferClose
  {{- end }}
  ports:
    - {name: {{ $scheme }}, appProtocol: {{ $scheme }}, port: 10902, targetPort: http}
{{- end }}
---
# Names each pod, also while it is not ready: receivers become ready by reaching each other.
apiVersion: v1
kind: Service
{{ include "narthex.metadata" (list . "-pods") }}
    app.kubernetes.io/component: pods
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{- include "narthex.labels" . | nindent 4 }}
  ports:
    - {name: metrics, port: 10902, targetPort: http}
{{- if .Values.networkPolicy }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
{{ include "narthex.metadata" (list . "") }}
spec:
  podSelector:
    matchLabels: {{- include "narthex.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 10902}]
    - ports: [{port: 10901}]
      from:
        - podSelector:
            matchLabels: {{- include "narthex.labels" . | nindent 14 }}
{{- end }}
{{- with .Values.ingress }}
{{- if .host }}
{{- $defaults := dict "nginx.ingress.kubernetes.io/backend-protocol" (upper $scheme) "nginx.ingress.kubernetes.io/proxy-body-size" "32m" }}
---
apiVersion: networking.k8s.io/v1
kind: Ingress
{{ include "narthex.metadata" (list $ "") }}
  annotations: {{- mergeOverwrite $defaults .annotations | toYaml | nindent 4 }}
spec:
  {{- with .className }}
  ingressClassName: {{ quote . }}
  {{- end }}
  {{- if .tlsSecret }}
  tls: [{hosts: [{{ quote .host }}], secretName: {{ quote .tlsSecret }}}]
  {{- end }}
  rules:
    - host: {{ quote .host }}
      http:
        paths:
          {{- range $path, $suffix := dict "/" "" "/api/v1/query" "-query" "/api/v1/query_range" "-query" }}
          - path: {{ $path }}
            pathType: Prefix
            backend: {service: {name: {{ include "narthex.name" $ }}{{ $suffix }}, port: {number: 10902}}}
          {{- end }}
{{- end }}
{{- end }}
