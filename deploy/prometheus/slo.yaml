# Objectives for publishes, over 30 days: 99.9 % don't fail (5xx), and 99 % are answered within 0.25 s. To change them, change
# 0.001, 0.01 and le="0.25". k8s/chart/files/alerts/prometheusrule.yaml has the same groups.
# The critical alerts fire at 14.4 and 6 times the allowed share, which use up 30 days' allowance in about two and five days.
groups:
  - name: falconq-publishes
    rules:
      - record: namespace_job:falconq_publishes:rate5m
        expr: sum by (namespace, job) (rate(falconq_http_requests_total{method="POST",route=~".*/(publish|messages|messages:batch|messages:wait|sink|stream)"}[5m]))
      - record: namespace_job:falconq_failed_publishes:rate5m
        expr: >-
          sum by (namespace, job) (rate(falconq_http_requests_total{method="POST",route=~".*/(publish|messages|messages:batch|messages:wait|sink|stream)",status=~"5.."}[5m]))
          or 0 * namespace_job:falconq_publishes:rate5m
      # A publish that waits for its job has no meaningful latency.
      - record: namespace_job:falconq_timed_publishes:rate5m
        expr: sum by (namespace, job) (rate(falconq_http_latency_seconds_count{method="POST",route=~".*/(publish|messages|messages:batch|sink|stream)"}[5m]))
      - record: namespace_job:falconq_slow_publishes:rate5m
        expr: >-
          namespace_job:falconq_timed_publishes:rate5m
          - sum by (namespace, job) (rate(falconq_http_latency_seconds_bucket{method="POST",route=~".*/(publish|messages|messages:batch|sink|stream)",le="0.25"}[5m]))
      # Shares of all publishes. Less than one in ten seconds count as one in ten seconds: a single failure at night wakes nobody.
      - record: namespace_job:falconq_failed_publishes:ratio_rate5m
        expr: namespace_job:falconq_failed_publishes:rate5m / clamp_min(namespace_job:falconq_publishes:rate5m, 0.1)
      - record: namespace_job:falconq_failed_publishes:ratio_rate30m
        expr: avg_over_time(namespace_job:falconq_failed_publishes:rate5m[30m]) / clamp_min(avg_over_time(namespace_job:falconq_publishes:rate5m[30m]), 0.1)
      - record: namespace_job:falconq_failed_publishes:ratio_rate1h
        expr: avg_over_time(namespace_job:falconq_failed_publishes:rate5m[1h]) / clamp_min(avg_over_time(namespace_job:falconq_publishes:rate5m[1h]), 0.1)
      - record: namespace_job:falconq_failed_publishes:ratio_rate6h
        expr: avg_over_time(namespace_job:falconq_failed_publishes:rate5m[6h]) / clamp_min(avg_over_time(namespace_job:falconq_publishes:rate5m[6h]), 0.1)
      - record: namespace_job:falconq_failed_publishes:ratio_rate3d
        expr: avg_over_time(namespace_job:falconq_failed_publishes:rate5m[3d]) / clamp_min(avg_over_time(namespace_job:falconq_publishes:rate5m[3d]), 0.1)
      - record: namespace_job:falconq_slow_publishes:ratio_rate5m
        expr: namespace_job:falconq_slow_publishes:rate5m / clamp_min(namespace_job:falconq_timed_publishes:rate5m, 0.1)
      - record: namespace_job:falconq_slow_publishes:ratio_rate30m
        expr: avg_over_time(namespace_job:falconq_slow_publishes:rate5m[30m]) / clamp_min(avg_over_time(namespace_job:falconq_timed_publishes:rate5m[30m]), 0.1)
      - record: namespace_job:falconq_slow_publishes:ratio_rate1h
        expr: avg_over_time(namespace_job:falconq_slow_publishes:rate5m[1h]) / clamp_min(avg_over_time(namespace_job:falconq_timed_publishes:rate5m[1h]), 0.1)
      - record: namespace_job:falconq_slow_publishes:ratio_rate6h
        expr: avg_over_time(namespace_job:falconq_slow_publishes:rate5m[6h]) / clamp_min(avg_over_time(namespace_job:falconq_timed_publishes:rate5m[6h]), 0.1)
      - record: namespace_job:falconq_slow_publishes:ratio_rate3d
        expr: avg_over_time(namespace_job:falconq_slow_publishes:rate5m[3d]) / clamp_min(avg_over_time(namespace_job:falconq_timed_publishes:rate5m[3d]), 0.1)
      - alert: FalconQPublishesFail
        expr: >-
          (namespace_job:falconq_failed_publishes:ratio_rate1h > 14.4 * 0.001 and namespace_job:falconq_failed_publishes:ratio_rate5m > 14.4 * 0.001)
          or (namespace_job:falconq_failed_publishes:ratio_rate6h > 6 * 0.001 and namespace_job:falconq_failed_publishes:ratio_rate30m > 6 * 0.001)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of all publishes fail."
          description: >-
            Server errors have hit more than 1.44% of the publishes in both the last hour and the last five minutes, or
            more than 0.6% in both the last six hours and the last 30 minutes. The objective allows 0.1% to fail over 30
            days.
          runbook: >-
            Check whether other alerts fire, above all FalconQNoLeader and FalconQNodeNotReady. If none does, look up
            the error code from the body of a failed response in docs/reference/errors.md. For 504, see
            FalconQUnknownOutcomes. For 500, read the error in the node's log.
      - alert: FalconQFailedPublishesAddUp
        expr: namespace_job:falconq_failed_publishes:ratio_rate3d > 0.001 and namespace_job:falconq_failed_publishes:ratio_rate6h > 0.001
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of all publishes failed within three days."
          description: >-
            More than 0.1% of the publishes have failed in both the last three days and the last six hours. If that goes
            on, the cluster misses its objective that 99.9% succeed over 30 days.
          runbook: >-
            Use Grafana's Requests dashboard to find what the failed publishes have in common. Some publishes fail at
            each change of leader (see FalconQLeaderChanges). Publishes also fail if a load balancer keeps sending
            requests to a node that is stopping.
      - alert: FalconQPublishesSlow
        expr: >-
          (namespace_job:falconq_slow_publishes:ratio_rate1h > 14.4 * 0.01 and namespace_job:falconq_slow_publishes:ratio_rate5m > 14.4 * 0.01)
          or (namespace_job:falconq_slow_publishes:ratio_rate6h > 6 * 0.01 and namespace_job:falconq_slow_publishes:ratio_rate30m > 6 * 0.01)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value | humanizePercentage }} of all publishes take longer than 0.25 s."
          description: >-
            More than 14.4% of the publishes took that long in both the last hour and the last five minutes, or more
            than 6% in both the last six hours and the last 30 minutes. The objective allows 1% to be slow over 30 days.
            Publishers wait longer, but no message is lost.
          runbook: >-
            Set slow_request_ms to 250 on the nodes, and read the log event request_slow, which shows where each slow
            request spent its time. A high sync_ms points to the disk of the node that logged the event
            (FalconQSyncSlow). A high replication_ms points to the other members' disks or the network. A high queue_ms
            means too much load (FalconQOverloaded).
      - alert: FalconQSlowPublishesAddUp
        expr: namespace_job:falconq_slow_publishes:ratio_rate3d > 0.01 and namespace_job:falconq_slow_publishes:ratio_rate6h > 0.01
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of all publishes took longer than 0.25 s within three days."
          description: >-
            More than 1% of the publishes were this slow in both the last three days and the last six hours. If that
            goes on, the cluster misses its objective that 99% take under 0.25 s over 30 days.
          runbook: >-
            Find the cause as described for FalconQPublishesSlow. It is normal for a batch of thousands of messages to
            take longer than 0.25 s, so if you publish such batches, raise that threshold as the comment at the top of
            slo.yaml describes.
