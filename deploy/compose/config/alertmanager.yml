# Alerts show at http://127.0.0.1:9093. Add an email, Slack or webhook configuration to the receiver to be notified.
route:
  receiver: default
  group_by: [alertname]
receivers:
  - name: default
