# For a Prometheus outside Kubernetes. Put metrics.token, ca.crt and the rules of deploy/prometheus beside this file.
global:
  scrape_interval: 15s
  evaluation_interval: 15s
rule_files: [alerts.yaml, slo.yaml]
scrape_configs:
  # The rules and the boards ask for a job with this name.
  - job_name: falconq
    scheme: https
    tls_config: {ca_file: ca.crt}
    authorization: {credentials_file: metrics.token}
    static_configs:
      - targets: ["10.0.0.1:8080", "10.0.0.2:8080", "10.0.0.3:8080"]
