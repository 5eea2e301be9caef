# For deploy/compose; on Kubernetes, the chart's value monitoring says the same to the Prometheus Operator.
global:
  scrape_interval: 5s
  evaluation_interval: 15s
rule_files:
  - alerts.yaml
  - slo.yaml
scrape_configs:
  # The rules and the boards ask for this job.
  - job_name: falconq
    static_configs:
      - targets: ["falconq-0:8080", "falconq-1:8080", "falconq-2:8080"]
