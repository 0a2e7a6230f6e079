# Three receivers that each hold a copy of every series.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: narthex-receive
spec:
  replicas: 3
  serviceName: narthex-receive
  # The first pod founds the ring only after the others have responded, so all must start together.
  podManagementPolicy: Parallel
  minReadySeconds: 30
  selector:
    matchLabels: &labels {app.kubernetes.io/component: receive}
  template:
    metadata:
      labels: *labels
    spec:
      topologySpreadConstraints:
        - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: *labels}}
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - {topologyKey: kubernetes.io/hostname, labelSelector: {matchLabels: *labels}}
      containers:
        - name: narthex
          args:
            - receive
            - --grpc.address=:10901
            - --cluster.advertise=$(POD_NAME).narthex-receive:10901
            - --cluster.join=narthex-receive-0.narthex-receive:10901,narthex-receive-1.narthex-receive:10901,narthex-receive-2.narthex-receive:10901
            - --cluster.zone=$(ZONE)
            - --objstore.config-file=/etc/bucket/bucket.yml
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # Empty unless the cluster copies this label from the node to the pod.
            - name: ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
          ports:
            - {name: grpc, containerPort: 10901}
          resources:
            requests: {cpu: 500m, memory: 2Gi}
            limits: {memory: 4Gi}
          volumeMounts:
            - {name: bucket, mountPath: /etc/bucket, readOnly: true}
      volumes:
        - name: bucket
          secret: {secretName: narthex-bucket}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 20Gi}}
---
# Gives each receiver its name, also while it is not ready: they become ready by reaching each other.
apiVersion: v1
kind: Service
metadata:
  name: narthex-receive
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: receive}
  ports:
    - {name: grpc, port: 10901, targetPort: grpc}
---
# Where agents send.
apiVersion: v1
kind: Service
metadata:
  name: narthex-write
spec:
  selector: {app.kubernetes.io/component: receive}
  ports:
    - {name: http, port: 10902, targetPort: http}
---
# A write needs two of its three copies.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: narthex-receive
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/component: receive}
