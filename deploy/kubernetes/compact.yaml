# One compactor is enough for most buckets. Further replicas divide the work through leases.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: narthex-compact
spec:
  replicas: 1
  serviceName: narthex-compact
  selector:
    matchLabels: &labels {app.kubernetes.io/component: compact}
  template:
    metadata:
      labels: *labels
    spec:
      containers:
        - name: narthex
          args:
            - compact
            - --wait
            - --objstore.config-file=/etc/bucket/bucket.yml
          resources:
            requests: {cpu: 250m, memory: 512Mi}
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
        resources: {requests: {storage: 50Gi}}
---
apiVersion: v1
kind: Service
metadata:
  name: narthex-compact
spec:
  clusterIP: None
  selector: {app.kubernetes.io/component: compact}
  ports:
    - {name: http, port: 10902, targetPort: http}
