# The store gateway is an endpoint, to which grpc.yml does not apply.
apiVersion: apps/v1
kind: Deployment
metadata: {name: narthex-query}
spec:
  template:
    spec:
      containers:
        - name: narthex
          env:
            - {name: NARTHEX_ENDPOINT_TLS, value: "true"}
            - {name: NARTHEX_ENDPOINT_TLS_CA, value: /etc/credentials/ca.crt}
            - {name: NARTHEX_ENDPOINT_TLS_CERT, value: /etc/credentials/tls.crt}
            - {name: NARTHEX_ENDPOINT_TLS_KEY, value: /etc/credentials/tls.key}
            - {name: NARTHEX_ENDPOINT_TLS_SERVER_NAME, value: narthex}
