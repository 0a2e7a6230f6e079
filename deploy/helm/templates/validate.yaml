{{- /* Refuses the combinations of values that the schema cannot explain. */}}
{{- $name := include "narthex.name" . }}
{{- if not .Values.image.repository }}
{{- fail "set image.repository to where you pushed the image" }}
{{- end }}
{{- if gt (len $name) 44 }}
{{- fail (printf "the name %s exceeds 44 characters; shorten the release's name" $name) }}
{{- end }}
{{- if eq .Values.mode "ring" }}
{{- if not (include "narthex.bucketSecret" .) }}
{{- fail "a ring needs bucket.config or bucket.existingSecret" }}
{{- end }}
{{- if lt (int .Values.ring.replicas) (int .Values.ring.replicationFactor) }}
{{- fail "ring.replicas must be at least ring.replicationFactor" }}
{{- end }}
{{- if and .Values.query.replicas .Values.query.autoscaled }}
{{- fail "give either query.replicas or query.autoscaled" }}
{{- end }}
{{- if and (gt (int .Values.ring.replicas) (max 3 .Values.ring.replicationFactor)) (gt (int .Values.ring.replicationFactor) 1) (not .Values.ring.allowWithoutZones) }}
{{- $hasZones := semverCompare ">=1.35.0-0" .Capabilities.KubeVersion.Version }}
{{- with lookup "v1" "Pod" .Release.Namespace (print $name "-receive-0") }}
{{- if .spec.nodeName }}
{{- $hasZones = hasKey .metadata.labels "topology.kubernetes.io/zone" }}
{{- end }}
{{- end }}
{{- if not $hasZones }}
{{- fail "the receivers' pods may lack the label topology.kubernetes.io/zone, so one zone could hold several copies of a series. Turn on the feature gate PodTopologyLabelsAdmission and start with three receivers, or set ring.allowWithoutZones" }}
{{- end }}
{{- end }}
{{- else }}
{{- with .Values }}
{{- $given := list .query.replicas .ring.replicas .ring.replicationFactor .ring.zoneSpread .compact.storage.size .compact.storage.className }}
{{- if or .query.autoscaled .ring.upgradeWhileDown .ring.allowWithoutZones (ne (toJson (append $given (dig "resources" "limits" "memory" "" .compact))) `[0,3,3,"preferred","50Gi","","4Gi"]`) }}
{{- fail "the values of ring and query, and the compactor's resources and storage, need mode=ring" }}
{{- end }}
{{- end }}
{{- end }}
{{- if lookup "apps/v1" "StatefulSet" .Release.Namespace (print $name (ternary "-single" "-receive" (eq .Values.mode "ring"))) }}
{{- fail "a release cannot change its mode; install another one, and restore a backup there" }}
{{- end }}
{{- $other := printf "data-%s-%s-0" $name (ternary "single" "receive" (eq .Values.mode "ring")) }}
{{- $own := printf "data-%s-%s-0" $name (ternary "receive" "single" (eq .Values.mode "ring")) }}
{{- if and (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $other) (not (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $own)) }}
{{- fail (printf "the volume claim %s has the data of a release with the other mode; keep that mode, choose another name, or delete the claim" $other) }}
{{- end }}
{{- range list .Values.bucket .Values.backup.bucket }}
{{- if and .config .existingSecret }}
{{- fail "give a bucket either config or existingSecret" }}
{{- end }}
{{- end }}
{{- with .Values.backup }}
{{- if ne (empty .schedule) (empty (or .bucket.config .bucket.existingSecret)) }}
{{- fail "backup.schedule and backup.bucket need each other" }}
{{- end }}
{{- end }}
{{- if and .Values.retention (not .Values.compact.enabled) }}
{{- fail "retention needs compact.enabled" }}
{{- end }}
{{- if and .Values.auth.existingSecret (not .Values.auth.enabled) }}
{{- fail "auth.existingSecret needs auth.enabled" }}
{{- end }}
{{- if and .Values.tls.existingSecret (or .Values.tls.extraNames (ne (include "narthex.authorities" .) `["ca"]`)) }}
{{- fail "tls.extraNames and tls.authorities cannot change the certificate of tls.existingSecret" }}
{{- end }}
{{- range $name, $token := .Values.auth.tokens }}
{{- $default := dict "roles" (list (get (dict "agent" "write" "grafana" "read") $name)) "tenants" (list "default-tenant") }}
{{- if and $.Values.auth.existingSecret $token (ne (toJson $token) (toJson $default)) }}
{{- fail "auth.tokens cannot change auth.existingSecret; list them in its web.yml" }}
{{- end }}
{{- end }}
{{- if and .Values.serviceAccount.existing .Values.serviceAccount.annotations }}
{{- fail "serviceAccount.annotations cannot change serviceAccount.existing" }}
{{- end }}
{{- with .Values.ingress }}
{{- if and (not .host) (or .className .tlsSecret .annotations) }}
{{- fail "an Ingress needs ingress.host" }}
{{- end }}
{{- if and .host $.Values.auth.enabled (not .tlsSecret) (not .allowWithoutTLS) }}
{{- fail "without ingress.tlsSecret, clients would send their tokens over plain HTTP; if the controller has a certificate of its own, set ingress.allowWithoutTLS" }}
{{- end }}
{{- end }}
{{- if pick .Values.auth.tokens "operator" "monitor" }}
{{- fail "the chart defines the tokens operator and monitor; choose another name" }}
{{- end }}
{{- $owned := `^(data\.dir|(http|grpc)\.address|(web|grpc)\.config.*|objstore\..*|cluster\.(join|advertise|zone|replication-factor)|limits\.file|compact\.(enable|identity-file)|web\.route-prefix|shutdown-delay)$` }}
{{- $setBy := dict "rule.tenant-dir" .Values.rules "web.enable-admin-api" .Values.backup.schedule "alertmanagers.url" .Values.alertmanagers }}
{{- $settings := dict }}
{{- include "narthex.flatten" (list $settings "" .Values.settings) }}
{{- range keys $settings }}
{{- if or (regexMatch $owned .) (get $setBy .) }}
{{- fail (printf "the chart controls %s, so it cannot be in settings" .) }}
{{- end }}
{{- end }}
{{- if hasKey $settings "retention" }}
{{- fail "use the value retention instead of settings.retention" }}
{{- end }}
