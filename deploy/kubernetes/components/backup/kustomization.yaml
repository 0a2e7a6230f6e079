# A daily backup to the bucket.yml of the Secret narthex-backup. List it after the component `secure`.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
resources: [cron-job.yaml]
patches:
  # The patch's `test` operation fails without `secure`, because the admin API would then let anyone delete series.
  - target: {kind: StatefulSet, name: narthex-receive}
    patch: |
      - {op: test, path: /spec/template/spec/containers/0/readinessProbe/httpGet/scheme, value: HTTPS}
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --web.enable-admin-api}
