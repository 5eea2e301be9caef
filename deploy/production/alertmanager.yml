# Mails every alert. For a pager or a chat, see https://prometheus.io/docs/alerting/latest/configuration/.
route:
  receiver: operators
  group_by: [alertname]
receivers:
  - name: operators
    email_configs:
      - {to: operators@example.com, from: alertmanager@example.com, smarthost: "mail.example:587", send_resolved: true}
