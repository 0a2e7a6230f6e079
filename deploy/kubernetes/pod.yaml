# What all pods have in common. Kustomize ignores the kind and the name of this patch.
apiVersion: apps/v1
kind: Deployment
metadata: {name: any}
spec:
  template:
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      containers:
        - name: narthex
          image: narthex
          env:
            - {name: NARTHEX_CONFIG_FILE, value: /etc/narthex/narthex.yml}
            - {name: NARTHEX_DATA_DIR, value: /data}
            - {name: NARTHEX_HTTP_ADDRESS, value: ":10902"}
            - {name: NARTHEX_SHUTDOWN_DELAY, value: 5s}
          ports:
            - {name: http, containerPort: 10902}
          # Replaying a large WAL may take minutes.
          startupProbe:
            httpGet: {path: /-/healthy, port: http}
            periodSeconds: 5
            failureThreshold: 180
          livenessProbe:
            httpGet: {path: /-/healthy, port: http}
            periodSeconds: 15
            timeoutSeconds: 10
            failureThreshold: 8
          readinessProbe:
            httpGet: {path: /-/ready, port: http}
            periodSeconds: 5
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: config, mountPath: /etc/narthex, readOnly: true}
      volumes:
        - name: config
          configMap: {name: narthex}
