# A replicated Narthex cluster. It needs an image and the Secret narthex-bucket; see docs/reference/kubernetes.md.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [receive.yaml, store.yaml, query.yaml, compact.yaml, network-policy.yaml]
labels:
  - pairs: {app.kubernetes.io/name: narthex}
    includeSelectors: true
configMapGenerator:
  - name: narthex
    files: [narthex.yml]
patches:
  - path: pod.yaml
    target: {kind: StatefulSet|Deployment}
