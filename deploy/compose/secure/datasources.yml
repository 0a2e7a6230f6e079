apiVersion: 1
datasources:
  - name: Narthex
    uid: narthex
    type: prometheus
    access: proxy
    url: $NARTHEX_URL
    isDefault: true
    jsonData:
      httpMethod: POST
      timeInterval: 5s
      prometheusType: Prometheus
      tlsAuthWithCACert: true
      httpHeaderName1: Authorization
    secureJsonData:
      tlsCACert: $__file{/run/secrets/ca.crt}
      httpHeaderValue1: Bearer $__file{/run/secrets/grafana.token}
