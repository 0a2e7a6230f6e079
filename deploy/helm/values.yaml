# single: all roles in one pod. ring: replicated receivers and a compactor, which need a bucket.
# A release cannot change its mode.
mode: single

image:
  # Required: where you pushed the image.
  repository: ""
  # Default: the chart's appVersion. To pin a digest, write TAG@sha256:DIGEST.
  tag: ""
  pullPolicy: IfNotPresent
  pullSecrets: []

# Thanos's objstore YAML, or a Secret that has it as bucket.yml. Without either, a single node keeps its blocks on its
# volume. For workload identity, leave out the keys and annotate the service account.
bucket:
  config: {}
  existingSecret: ""

serviceAccount:
  # Use this account instead of creating one.
  existing: ""
  annotations: {}

# Such as 90d. Empty keeps samples forever.
retention: ""
# The labels that tell the servers of an HA pair apart, in queries and in rules. If null, a new release gets
# [prometheus_replica, __replica__], and an upgrade keeps the labels that it has. [] turns deduplication off.
replicaLabels: null
# Further flags for all processes, such as {query.timeout: 1m}.
settings: {}
# The content of --limits.file. A change restarts nothing.
limits: {}

# A rule file for each tenant, such as {default-tenant: {groups: [...]}}. Only adding or removing a tenant restarts
# pods.
rules: {}
alertmanagers: []

# A hook refuses an installation or upgrade if `narthex check` finds a mistake in the settings, limits, rules or tokens.
# It gets pod.env and pod.volumes, so whatever they refer to must exist beforehand.
check: true

# The chart generates a certificate and tokens, and keeps them across upgrades and a reinstallation. Tools that use
# `helm template`, such as Argo CD, would get new ones each time, so give them both existingSecret values.
tls:
  # Serve HTTPS. The pods of a ring always use mutual TLS among themselves.
  enabled: true
  # A Secret with tls.crt, tls.key and ca.crt. The certificate must be for server and client authentication, and list
  # the name of the main Service.
  existingSecret: ""
  # Further names or IP addresses for the generated certificate, which lasts ten years.
  extraNames: []
  # The generated authorities, each in a Secret NAME-AUTHORITY. All are trusted, and the first signs the certificate.
  authorities: [ca]

auth:
  enabled: true
  # A Secret with web.yml, and with the tokens `operator` (admin) and `monitor` (read) for all tenants. With
  # tls.enabled, web.yml needs a tls_server_config that names tls.crt and tls.key in /etc/narthex/tls.
  existingSecret: ""
  # Each becomes a key of the Secret NAME-auth, beside `operator` and `monitor`. An entry may have a `selector`.
  tokens:
    agent: {roles: [write], tenants: [default-tenant]}
    grafana: {roles: [read], tenants: [default-tenant]}

ring:
  # Each receiver needs its own node. Lowering the number first drains the receivers that are removed.
  replicas: 3
  # Applies when the ring is founded; change it later with `narthex tools ring replication-factor`.
  replicationFactor: 3
  # preferred or required. A receiver learns its zone from the pod label topology.kubernetes.io/zone, which the
  # feature PodTopologyLabelsAdmission copies from the node.
  zoneSpread: preferred
  # Allows more than three receivers without that label, as in a cluster with one zone.
  allowWithoutZones: false
  # How long an upgraded receiver must be ready before the next one stops. The queriers' DNS records of its old
  # address must expire within this time.
  minReadySeconds: 30
  # How long the hooks wait for the ring. Helm's --timeout applies too.
  hookTimeout: 1h
  # Helm notices a scale-down itself. With Argo CD, set this while lowering `replicas`.
  alwaysDrain: false
  # An upgrade that restarts receivers is refused or paused while a member is down. Set this for an upgrade that is
  # meant to repair that member. Changing this value restarts the receivers.
  upgradeWhileDown: false

# The single node, or each receiver. A process sizes itself by its memory limit, which is also the default request.
receive:
  resources:
    requests: {cpu: 500m}
    limits: {memory: 4Gi}
  storage: {size: 50Gi, className: ""}

# Queriers of a ring. With none, the receivers serve the queries.
query:
  replicas: 0
  # Instead of `replicas`: run queriers, and leave their number to your autoscaler.
  autoscaled: false
  resources:
    requests: {cpu: 250m, memory: 1Gi}
    limits: {memory: 4Gi}

# A pod of a ring. A single node compacts within its own resources and storage.
compact:
  enabled: true
  resources:
    requests: {cpu: 250m, memory: 512Mi}
    limits: {memory: 4Gi}
  storage: {size: 50Gi, className: ""}

backup:
  # Such as "0 3 * * *". It turns on the admin API. Empty makes no backups.
  schedule: ""
  keep: 14
  # NarthexBackupOverdue fires once the last complete backup is this old.
  maxAge: 50h
  bucket:
    config: {}
    existingSecret: ""
  resources:
    requests: {cpu: 100m, memory: 256Mi}
    limits: {memory: 2Gi}

monitoring:
  # These two need the Prometheus Operator.
  serviceMonitor: false
  alerts: false
  # A ConfigMap for Grafana's sidecar.
  dashboard: false
  labels: {}

ingress:
  # Empty creates no Ingress. With tls.enabled, the controller must use HTTPS towards the pods.
  host: ""
  className: ""
  tlsSecret: ""
  # Allows tokens without tlsSecret, as for a controller that has a certificate of its own.
  allowWithoutTLS: false
  annotations: {}

# Only the release's pods may reach its gRPC port.
networkPolicy: true

# For all pods.
pod:
  # How long a stopping receiver or querier keeps serving, until Services and load balancers have noticed.
  shutdownDelaySeconds: 15
  labels: {}
  annotations: {}
  nodeSelector: {}
  tolerations: []
  priorityClassName: ""
  env: []
  volumes: []
  volumeMounts: []
  securityContext:
    runAsNonRoot: true
    runAsUser: 65532
    runAsGroup: 65532
    fsGroup: 65532
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile: {type: RuntimeDefault}
