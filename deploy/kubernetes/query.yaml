apiVersion: apps/v1
kind: Deployment
metadata:
  name: narthex-query
spec:
  replicas: 2
  selector:
    matchLabels: &labels {app.kubernetes.io/component: query}
  template:
    metadata:
      labels: *labels
    spec:
      topologySpreadConstraints:
        - {topologyKey: topology.kubernetes.io/zone, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: *labels}}
        - {topologyKey: kubernetes.io/hostname, maxSkew: 1, whenUnsatisfiable: ScheduleAnyway, labelSelector: {matchLabels: *labels}}
      containers:
        - name: narthex
          args:
            - query
            - --grpc.address=127.0.0.1:10901
            # Any member that responds names the others, also those that join later.
            - --cluster.join=narthex-receive-0.narthex-receive:10901,narthex-receive-1.narthex-receive:10901,narthex-receive-2.narthex-receive:10901
            - --endpoint=narthex-store-0.narthex-store:10901
          resources:
            requests: {cpu: 250m, memory: 512Mi}
            limits: {memory: 4Gi}
      volumes:
        - {name: data, emptyDir: {}}
---
# Where Grafana queries.
apiVersion: v1
kind: Service
metadata:
  name: narthex-query
spec:
  selector: {app.kubernetes.io/component: query}
  ports:
    - {name: http, port: 10902, targetPort: http}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: narthex-query
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/component: query}
