# HTTPS with tokens, and mutual TLS between the pods. It needs the Secret narthex-credentials, with the files that
# deploy/credentials creates.
apiVersion: kustomize.config.k8s.io/v1alpha1
kind: Component
patches:
  - path: pod.yaml
    target: {kind: StatefulSet|Deployment, name: narthex-(receive|store|query|compact)}
  - target: {kind: StatefulSet|Deployment, name: narthex-(receive|store|query)}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --grpc.config.file=/etc/credentials/grpc.yml}
  - target: {kind: StatefulSet, name: narthex-(receive|compact)}
    patch: |
      - {op: add, path: /spec/template/spec/containers/0/args/-, value: --compact.identity-file=/etc/credentials/tls.crt}
  - path: query.yaml
  # Service meshes and gateways take the protocol from here, or else from the port's name.
  - target: {kind: Service, name: narthex-(write|query|compact)}
    patch: |
      - {op: add, path: /spec/ports/0/appProtocol, value: https}
