# promtool test rules: the shares of publishes that fail and that are slow, and the alerts on them. "a+bxn" grows by b a minute.
rule_files:
  - slo.yaml
evaluation_interval: 5m

tests:
  - name: Of one publish a second a quarter fails and a quarter is slow; other requests don't count
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="200"}
        values: 0+30x120
      - series: falconq_http_requests_total{job="falconq", instance="b", method="POST", route="/v1/topics/{topic}/messages:batch", status="201"}
        values: 0+15x120
      - series: falconq_http_requests_total{job="falconq", instance="b", method="POST", route="/v1/topics/{topic}/messages:wait", status="503"}
        values: 0+15x120
      - series: falconq_http_requests_total{job="falconq", instance="b", method="GET", route="/v1/topics/{topic}/messages", status="503"}
        values: 0+60x120
      - series: falconq_http_requests_total{job="falconq", instance="b", method="POST", route="/v1/topics/{topic}/consumers/{consumer}/pull", status="503"}
        values: 0+60x120
      - series: falconq_http_latency_seconds_count{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish"}
        values: 0+60x120
      - series: falconq_http_latency_seconds_bucket{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", le="0.25"}
        values: 0+45x120
      - series: falconq_http_latency_seconds_count{job="falconq", instance="a", method="POST", route="/v1/topics/{topic}/consumers/{consumer}/pull"}
        values: 0+60x120
    promql_expr_test:
      - expr: round(label_replace({__name__=~"namespace_job:.*"}, "record", "$1", "__name__", "(.*)"), 0.001)
        eval_time: 2h
        exp_samples:
          - {labels: '{job="falconq", record="namespace_job:falconq_publishes:rate5m"}', value: 1}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:rate5m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:ratio_rate5m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:ratio_rate30m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:ratio_rate1h"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:ratio_rate6h"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:ratio_rate3d"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_timed_publishes:rate5m"}', value: 1}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:rate5m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:ratio_rate5m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:ratio_rate30m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:ratio_rate1h"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:ratio_rate6h"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:ratio_rate3d"}', value: 0.25}

  - name: Events that are sent to a sink are publishes
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/v1/topics/{topic}/sink", status="204"}
        values: 0+45x10
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/v1/topics/{topic}/sink", status="503"}
        values: 0+15x10
      - series: falconq_http_latency_seconds_count{job="falconq", instance="a", method="POST", route="/v1/topics/{topic}/sink"}
        values: 0+60x10
      - series: falconq_http_latency_seconds_bucket{job="falconq", instance="a", method="POST", route="/v1/topics/{topic}/sink", le="0.25"}
        values: 0+30x10
    promql_expr_test:
      - expr: round(label_replace({__name__=~"namespace_job:.*:rate5m"}, "record", "$1", "__name__", "(.*)"), 0.001)
        eval_time: 10m
        exp_samples:
          - {labels: '{job="falconq", record="namespace_job:falconq_publishes:rate5m"}', value: 1}
          - {labels: '{job="falconq", record="namespace_job:falconq_failed_publishes:rate5m"}', value: 0.25}
          - {labels: '{job="falconq", record="namespace_job:falconq_timed_publishes:rate5m"}', value: 1}
          - {labels: '{job="falconq", record="namespace_job:falconq_slow_publishes:rate5m"}', value: 0.5}

  - name: After six good hours 2 % fail for two hours; somebody is woken within one, and it is over half an hour after the last failure
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="200"}
        values: 0+1000x540
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="503"}
        values: 0x360 0+20x119 2380x60
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6h
      - expr: *firing
        eval_time: 6h30m
      - expr: *firing
        eval_time: 6h55m
        exp_samples:
          - {labels: '{alertname="FalconQPublishesFail"}', value: 1}
      - expr: *firing
        eval_time: 8h40m
        exp_samples:
          - {labels: '{alertname="FalconQFailedPublishesAddUp"}', value: 1}

  - name: Three of a thousand fail all the time
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="200"}
        values: 0+997x120
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="503"}
        values: 0+3x120
    promql_expr_test:
      - expr: *firing
        eval_time: 55m
      - expr: *firing
        eval_time: 2h
        exp_samples:
          - {labels: '{alertname="FalconQFailedPublishesAddUp"}', value: 1}

  - name: A few publishes an hour, and one of them fails
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="200"}
        values: 0+0.1x400
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="503"}
        values: 0x200 1x200
    promql_expr_test:
      - expr: count_over_time(ALERTS[400m])
        eval_time: 400m

  - name: A disk gets slow, and with it a fifth of all publishes
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", status="200"}
        values: 0+1000x420
      - series: falconq_http_latency_seconds_count{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish"}
        values: 0+1000x420
      - series: falconq_http_latency_seconds_bucket{job="falconq", instance="a", method="POST", route="/topic/{topic}/publish", le="0.25"}
        values: 0+1000x300 300000+800x120
    promql_expr_test:
      - expr: *firing
        eval_time: 5h
      - expr: *firing
        eval_time: 5h55m
        exp_samples:
          - {labels: '{alertname="FalconQPublishesSlow"}', value: 1}
      - expr: *firing
        eval_time: 7h
        exp_samples:
          - {labels: '{alertname="FalconQPublishesSlow"}', value: 1}
          - {labels: '{alertname="FalconQSlowPublishesAddUp"}', value: 1}

  - name: The text has the share
    interval: 1m
    input_series:
      - series: falconq_http_requests_total{job="falconq", namespace="shop", instance="a", method="POST", route="/topic/{topic}/publish", status="200"}
        values: 0+30x120
      - series: falconq_http_requests_total{job="falconq", namespace="shop", instance="a", method="POST", route="/topic/{topic}/publish", status="500"}
        values: 0+30x120
    alert_rule_test:
      - alertname: FalconQPublishesFail
        eval_time: 90m
        exp_alerts:
          - exp_labels: {severity: critical, job: falconq, namespace: shop}
            exp_annotations:
              summary: 50% of all publishes fail.
              description: >-
                Server errors have hit more than 1.44% of the publishes in both the last hour and the last five minutes,
                or more than 0.6% in both the last six hours and the last 30 minutes. The objective allows 0.1% to fail
                over 30 days.
              runbook: >-
                Check whether other alerts fire, above all FalconQNoLeader and FalconQNodeNotReady. If none does, look
                up the error code from the body of a failed response in docs/reference/errors.md. For 504, see
                FalconQUnknownOutcomes. For 500, read the error in the node's log.
