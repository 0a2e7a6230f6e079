{{/*
The template of every pod. It ends inside `spec`. Takes root, component, args and resources, and optionally:
  isServer  for probes, settings and the private key; other pods are tools that call the main Service
  isLocal   for a tool that calls nothing
  isEarly   for a tool that may run before the release's Secrets exist
  hasData   for the bucket and a volume named data
  volumes and mounts
*/}}
{{- define "narthex.pod" -}}
{{- $root := .root }}
{{- $values := $root.Values }}
{{- $name := include "narthex.name" $root }}
{{- $bucket := and .hasData (include "narthex.bucketSecret" $root) }}
{{- $hasWeb := or $values.tls.enabled $values.auth.enabled }}
{{- $hasAuth := and (not .isLocal) (ternary $hasWeb $values.auth.enabled (not (empty .isServer))) }}
{{- $delay := ternary (dig "shutdownDelaySeconds" 15 $values.pod | int) 0 (has .component (list "receive" "query")) }}
{{- $annotations := deepCopy $values.pod.annotations }}
{{- if .isServer }}
{{- /* The settings are part of the pod, so that one of an earlier revision keeps them when it restarts. */}}
{{- $_ := include "narthex.settings" $root | printf "%s\n" | set $annotations "narthex/settings" }}
{{- $_ := list $values.bucket $values.tls.enabled $values.auth.enabled | toJson | sha256sum | set $annotations "checksum/settings" }}
{{- end -}}
metadata:
  labels: {{ merge (include "narthex.selector" (list $root .component) | fromJson) $values.pod.labels | toJson }}
  {{- with $annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  {{- if .hasData }}
  serviceAccountName: {{ $values.serviceAccount.existing | default $name | quote }}
  {{- end }}
  automountServiceAccountToken: false
  enableServiceLinks: false
  {{- with $delay }}
  terminationGracePeriodSeconds: {{ add . 30 }}
  {{- end }}
  restartPolicy: {{ if .isServer }}Always{{ else }}Never{{ end }}
  {{- range $key, $value := pick $values.pod "securityContext" "nodeSelector" "tolerations" "priorityClassName" }}
  {{- if $value }}
  {{ $key }}: {{ toJson $value }}
  {{- end }}
  {{- end }}
  {{- with $values.image.pullSecrets }}
  imagePullSecrets: {{ toJson . }}
  {{- end }}
  containers:
    - name: narthex
      image: {{ printf "%s:%s" $values.image.repository ($values.image.tag | default $root.Chart.AppVersion | toJson | trimAll "\"") | quote }}
      imagePullPolicy: {{ $values.image.pullPolicy }}
      args:
        {{- toYaml .args | nindent 8 }}
        {{- if .hasData }}
        - --data.dir=/data
        {{- end }}
        {{- if $bucket }}
        - --objstore.config-file=/etc/narthex/bucket/bucket.yml
        {{- end }}
        {{- if .isServer }}
        - --config.file=/etc/narthex/settings/narthex.yml
        - --http.address=:10902
        {{- if $hasWeb }}
        - --web.config.file=/etc/narthex/auth/web.yml
        {{- end }}
        {{- else if not .isLocal }}
        - --server={{ include "narthex.scheme" $root }}://{{ $name }}:10902
        {{- if $values.tls.enabled }}
        - --tls.ca=/etc/narthex/tls/ca.crt
        {{- end }}
        {{- if $hasAuth }}
        - --token-file=/etc/narthex/auth/operator
        {{- end }}
        {{- end }}
      env:
        - {name: POD_NAME, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: metadata.name}}}
        - {name: ZONE, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}}
        {{- with $delay }}
        - {name: NARTHEX_SHUTDOWN_DELAY, value: {{ . }}s}
        {{- end }}
        {{- if and (eq .component "receive") (eq $values.mode "ring") (not $values.ring.upgradeWhileDown) }}
        - {name: NARTHEX_CLUSTER_REVISION, valueFrom: {fieldRef: {apiVersion: v1, fieldPath: "metadata.labels['controller-revision-hash']"}}}
        {{- end }}
        {{- range $values.pod.env }}
        - {{ toJson . }}
        {{- end }}
      resources: {{ toJson .resources }}
      securityContext:
        allowPrivilegeEscalation: false
        readOnlyRootFilesystem: true
        capabilities: {drop: [ALL]}
      terminationMessagePolicy: FallbackToLogsOnError
      {{- if .isServer }}
      {{- $scheme := include "narthex.scheme" $root | upper }}
      ports:
        - {name: http, containerPort: 10902}
      startupProbe:
        httpGet: {path: /-/healthy, port: http, scheme: {{ $scheme }}}
        periodSeconds: 5
        timeoutSeconds: 5
        failureThreshold: 180
      livenessProbe:
        httpGet: {path: /-/healthy, port: http, scheme: {{ $scheme }}}
        periodSeconds: 15
        timeoutSeconds: 10
        failureThreshold: 8
      readinessProbe:
        httpGet: {path: /-/ready, port: http, scheme: {{ $scheme }}}
        periodSeconds: 5
        timeoutSeconds: 5
      {{- end }}
      volumeMounts:
        - {name: tmp, mountPath: /tmp}
        {{- if not .isLocal }}
        - {name: tls, mountPath: /etc/narthex/tls, readOnly: true}
        {{- end }}
        {{- if $hasAuth }}
        - {name: auth, mountPath: /etc/narthex/auth, readOnly: true}
        {{- end }}
        {{- if .isServer }}
        - {name: settings, mountPath: /etc/narthex/settings, readOnly: true}
        - {name: config, mountPath: /etc/narthex/config, readOnly: true}
        {{- end }}
        {{- if .hasData }}
        - {name: data, mountPath: /data}
        {{- end }}
        {{- if $bucket }}
        - {name: bucket, mountPath: /etc/narthex/bucket, readOnly: true}
        {{- end }}
        {{- range concat (.mounts | default list) $values.pod.volumeMounts }}
        - {{ toJson . }}
        {{- end }}
  volumes:
    - {name: tmp, emptyDir: {}}
    {{- if not .isLocal }}
    - name: tls
      secret:
        secretName: {{ include "narthex.tlsSecret" $root | quote }}
        {{- if not .isServer }}
        items: [{key: ca.crt, path: ca.crt}]
        {{- end }}
        {{- if .isEarly }}
        optional: true
        {{- end }}
    {{- end }}
    {{- if $hasAuth }}
    {{- $key := ternary "operator" "web.yml" (empty .isServer) }}
    - name: auth
      secret:
        secretName: {{ include "narthex.authSecret" $root | quote }}
        items: [{key: {{ $key }}, path: {{ $key }}}]
        {{- if .isEarly }}
        optional: true
        {{- end }}
    {{- end }}
    {{- if .isServer }}
    - name: settings
      downwardAPI:
        items: [{path: narthex.yml, fieldRef: {apiVersion: v1, fieldPath: "metadata.annotations['narthex/settings']"}}]
    - {name: config, configMap: {name: {{ $name }}}}
    {{- end }}
    {{- if $bucket }}
    - name: bucket
      secret:
        secretName: {{ quote $bucket }}
        {{- with $values.bucket.config }}
        items: [{key: {{ include "narthex.bucketKey" (toYaml .) | quote }}, path: bucket.yml}]
        {{- end }}
    {{- end }}
    {{- range concat (.volumes | default list) $values.pod.volumes }}
    - {{ toJson . }}
    {{- end }}
{{- end }}

{{- define "narthex.claim" -}}
volumeClaimTemplates:
  - apiVersion: v1
    kind: PersistentVolumeClaim
    metadata: {name: data}
    spec:
      volumeMode: Filesystem
      accessModes: [ReadWriteOnce]
      resources: {requests: {storage: {{ .size }}}}
      {{- with .className }}
      storageClassName: {{ quote . }}
      {{- end }}
{{- end }}

{{/* Takes the root and a component. */}}
{{- define "narthex.disruptionBudget" -}}
apiVersion: policy/v1
kind: PodDisruptionBudget
{{ include "narthex.metadata" (list (first .) (print "-" (last .))) }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {{ include "narthex.selector" . }}
{{- end }}
