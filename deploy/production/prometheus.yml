# For a Prometheus outside Kubernetes. Put metrics.token, ca.crt and the rules of deploy/prometheus beside this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml, slo.yaml]
# Without an Alertmanager, the alerts reach nobody.
alerting:
  alertmanagers:
    - static_configs:
        - targets: ["localhost:9093"]
# The rules and the boards ask for the first two jobs by name.
scrape_configs:
  - job_name: falconq
    scheme: https
    tls_config: {ca_file: ca.crt}
    authorization: {credentials_file: metrics.token}
    static_configs:
      - targets: ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"]
  # The outbox's relays. Delete this job if you have none.
  - job_name: falconq-outbox
    static_configs:
      - targets: ["10.0.1.1:8001", "10.0.1.2:8001"]
  # The node_exporter of the machine that takes the backups, with --collector.systemd.
  - job_name: node
    static_configs:
      - targets: ["10.0.1.1:9100"]
