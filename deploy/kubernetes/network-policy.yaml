# The gRPC port gives access to all tenants and to the ring, so only Narthex's own pods may reach it.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: narthex
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/name: narthex}
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: 10902}]
    - ports: [{port: 10901}]
      from:
        - podSelector:
            matchLabels: {app.kubernetes.io/name: narthex}
