# The store gateway. Its disk is only a cache, which makes restarts quick.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: narthex-store
spec:
  replicas: 1
  serviceName: narthex-store
  selector:
    matchLabels: &labels {app.kubernetes.io/component: store}
  template:
    metadata:
      labels: *labels
    spec:
      containers:
        - name: narthex
          args:
            - store
            - --grpc.address=:10901
            - --objstore.config-file=/etc/bucket/bucket.yml
          ports:
            - {name: grpc, containerPort: 10901}
          resources:
            requests: {cpu: 250m, memory: 1Gi}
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
        resources: {requests: {storage: 10Gi}}
---
# A store that is not ready keeps its name, so that queries report it instead of leaving out its data.
apiVersion: v1
kind: Service
metadata:
  name: narthex-store
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/component: store}
  ports:
    - {name: grpc, port: 10901, targetPort: grpc}
