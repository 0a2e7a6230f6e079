apiVersion: batch/v1
kind: CronJob
metadata:
  name: narthex-backup
  labels: {app.kubernetes.io/name: narthex}
spec:
  schedule: "0 3 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      template:
        metadata:
          labels: {app.kubernetes.io/name: narthex, app.kubernetes.io/component: backup}
        spec:
          restartPolicy: Never
          automountServiceAccountToken: false
          enableServiceLinks: false
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            seccompProfile: {type: RuntimeDefault}
          containers:
            - name: narthex
              image: narthex
              args:
                - tools
                - backup
                - --keep=14
                - --server=https://narthex-write:10902
                - --objstore.config-file=/etc/bucket/bucket.yml
                - --objstore-backup.config-file=/etc/backup/bucket.yml
              env:
                - {name: NARTHEX_TLS_CA, value: /etc/credentials/ca.crt}
                - {name: NARTHEX_TOKEN_FILE, value: /etc/credentials/operator.token}
              resources:
                requests: {cpu: 100m, memory: 256Mi}
                limits: {memory: 2Gi}
              securityContext:
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities: {drop: [ALL]}
              volumeMounts:
                - {name: tmp, mountPath: /tmp}
                - {name: bucket, mountPath: /etc/bucket, readOnly: true}
                - {name: backup, mountPath: /etc/backup, readOnly: true}
                - {name: credentials, mountPath: /etc/credentials, readOnly: true}
          volumes:
            - {name: tmp, emptyDir: {}}
            - {name: bucket, secret: {secretName: narthex-bucket}}
            - {name: backup, secret: {secretName: narthex-backup}}
            - name: credentials
              secret:
                secretName: narthex-credentials
                items: [{key: ca.crt, path: ca.crt}, {key: operator.token, path: operator.token}]
