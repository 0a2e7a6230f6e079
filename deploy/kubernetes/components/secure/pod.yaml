apiVersion: apps/v1
kind: Deployment
metadata: {name: any}
spec:
  template:
    spec:
      containers:
        - name: narthex
          env:
            - {name: NARTHEX_WEB_CONFIG_FILE, value: /etc/credentials/web.yml}
          startupProbe: {httpGet: {scheme: HTTPS}}
          livenessProbe: {httpGet: {scheme: HTTPS}}
          readinessProbe: {httpGet: {scheme: HTTPS}}
          volumeMounts:
            - {name: credentials, mountPath: /etc/credentials, readOnly: true}
      volumes:
        - name: credentials
          secret:
            secretName: narthex-credentials
            items:
              - {key: web.yml, path: web.yml}
              - {key: grpc.yml, path: grpc.yml}
              - {key: ca.crt, path: ca.crt}
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.key}
