# promtool test rules: each alert where it must fire, and where it must not. "a+bxn" is a series that grows by b a step.
rule_files:
  - alerts.yaml
evaluation_interval: 15s

tests:
  - name: A healthy cluster through a leader change and a restart is silent
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x240
      - series: up{job="falconq", instance="b"}
        values: 1x100 0x3 1x137
      - series: falconq_raft_is_leader{job="falconq", instance="a", shard="shard-0"}
        values: 1x100 0x140
      - series: falconq_raft_is_leader{job="falconq", instance="b", shard="shard-0"}
        values: 0x101 1x139
      - series: falconq_raft_configured_members{job="falconq", instance="a", shard="shard-0"}
        values: 3x240
      - series: falconq_raft_connected_peers{job="falconq", instance="a", shard="shard-0"}
        values: 2x50 1x3 2x187
      - series: falconq_node_is_ready{job="falconq", instance="b", shard="shard-0"}
        values: 1x100 0x8 1x132
      - series: falconq_raft_current_term{job="falconq", instance="a", shard="shard-0"}
        values: 7x100 8x140
      - series: falconq_raft_commit_index{job="falconq", instance="a", shard="shard-0"}
        values: 0+10000x240
      - series: falconq_raft_applied_index{job="falconq", instance="a", shard="shard-0"}
        values: 0+10000x240
      - series: falconq_raft_applied_index{job="falconq", instance="b", shard="shard-0"}
        values: 0+10000x100 1000000x3 1050000+10000x135
      - series: falconq_journal_sync_seconds_bucket{job="falconq", instance="a", le="0.1", shard="shard-0"}
        values: 0+1000x240
      - series: falconq_journal_sync_seconds_bucket{job="falconq", instance="a", le="+Inf", shard="shard-0"}
        values: 0+1001x240
      - series: falconq_disk_free_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 5e9-1e4x240
      - series: falconq_disk_size_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 1e10x240
      - series: falconq_raft_log_time_skew_seconds{job="falconq", instance="a", shard="shard-0"}
        values: 0x50 -9x4 -2x186
      - series: falconq_broker_unknown_outcomes_total{job="falconq", instance="a", shard="shard-0"}
        values: 3x240
      - series: falconq_broker_refused_operations_total{job="falconq", instance="a", shard="shard-0"}
        values: 0x50 9x190
      - series: falconq_http_requests_total{job="falconq", instance="a", route="/topic/{topic}/publish", status="200"}
        values: 0+1000x240
      - series: falconq_http_requests_total{job="falconq", instance="a", route="/topic/{topic}/publish", status="503"}
        values: 0+1x240
      - series: falconq_http_requests_total{job="falconq", instance="a", route="/readyz", status="503"}
        values: 0+100x240
    promql_expr_test:
      - expr: &firing count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 10m
      - expr: *firing
        eval_time: 26m
      - expr: *firing
        eval_time: 60m

  - name: Nothing can be scraped
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x20 0x40
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQNoMetrics"}', value: 1}
          - {labels: '{alertname="FalconQNodeDown"}', value: 1}

  - name: Nobody leads
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_is_leader{job="falconq", instance="a", shard="shard-0"}
        values: 1x20 0x40
      - series: falconq_raft_is_leader{job="falconq", instance="b", shard="shard-0"}
        values: 0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 5m15s
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FalconQNoLeader"}', value: 1}

  - name: One of three is gone and the leader knows
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_is_leader{job="falconq", instance="a", shard="shard-0"}
        values: 1x60
      - series: falconq_raft_configured_members{job="falconq", instance="a", shard="shard-0"}
        values: 3x60
      - series: falconq_raft_connected_peers{job="falconq", instance="a", shard="shard-0"}
        values: 2x20 1x40
    promql_expr_test:
      - expr: *firing
        eval_time: 5m45s
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="FalconQQuorumCritical"}', value: 1}

  - name: One of five is gone, which is not critical
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_is_leader{job="falconq", instance="a", shard="shard-0"}
        values: 1x60
      - series: falconq_raft_configured_members{job="falconq", instance="a", shard="shard-0"}
        values: 5x60
      - series: falconq_raft_connected_peers{job="falconq", instance="a", shard="shard-0"}
        values: 4x20 3x40
    promql_expr_test:
      - expr: *firing
        eval_time: 15m

  - name: A single node has nobody to lose
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_is_leader{job="falconq", instance="a", shard="shard-0"}
        values: 1x60
      - series: falconq_raft_configured_members{job="falconq", instance="a", shard="shard-0"}
        values: 1x60
      - series: falconq_raft_connected_peers{job="falconq", instance="a", shard="shard-0"}
        values: 0x60
    promql_expr_test:
      - expr: *firing
        eval_time: 15m

  - name: A node is down
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: up{job="falconq", instance="b"}
        values: 1x20 0x40
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQNodeDown"}', value: 1}

  - name: A node runs and does not serve
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_node_is_ready{job="falconq", instance="a", shard="shard-0"}
        values: 1x20 0x40
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FalconQNodeNotReady"}', value: 1}

  - name: A node applies less than is committed
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_commit_index{job="falconq", instance="a", shard="shard-0"}
        values: 0+10000x60
      - series: falconq_raft_applied_index{job="falconq", instance="b", shard="shard-0"}
        values: 0+9000x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FalconQNodeLags"}', value: 1}

  - name: The leader changes again and again
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_current_term{job="falconq", instance="a", shard="shard-0"}
        values: 7x20 8 9 10 11 12 13x35
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQLeaderChanges"}', value: 1}

  - name: A disk syncs slowly
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_journal_sync_seconds_bucket{job="falconq", instance="a", shard="shard-0", le="0.1"}
        values: 0+97x80
      - series: falconq_journal_sync_seconds_bucket{job="falconq", instance="a", shard="shard-0", le="0.2"}
        values: 0+100x80
      - series: falconq_journal_sync_seconds_bucket{job="falconq", instance="a", shard="shard-0", le="+Inf"}
        values: 0+100x80
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FalconQSyncSlow"}', value: 1}

  - name: A disk has little left and it does not shrink
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_disk_free_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 1.4e9x80
      - series: falconq_disk_size_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 1e10x80
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FalconQDiskLow"}', value: 1}

  - name: A disk will be full in two hours
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_disk_free_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 5e9-7e6x480
      - series: falconq_disk_size_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 1e10x480
    promql_expr_test:
      - expr: *firing
        eval_time: 30m
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FalconQDiskFillsSoon"}', value: 1}

  - name: A store is repaired, and the alert ends an hour later
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_store_is_repairing{job="falconq", instance="a", shard="shard-0"}
        values: 0x20 1x19 0x440
      - series: falconq_store_repaired_timestamp_seconds{job="falconq", instance="a", shard="shard-0"}
        values: 0x40 600x440
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="FalconQStoreDamaged"}', value: 1}
      - expr: *firing
        eval_time: 60m
        exp_samples:
          - {labels: '{alertname="FalconQStoreDamaged"}', value: 1}
      - expr: *firing
        eval_time: 75m

  - name: A check is more than a day late
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_store_check_overdue_seconds{job="falconq", instance="a", shard="shard-0"}
        values: 86000+15x480
    promql_expr_test:
      - expr: *firing
        eval_time: 60m
      - expr: *firing
        eval_time: 70m
        exp_samples:
          - {labels: '{alertname="FalconQStoreNotChecked"}', value: 1}

  - name: Log time is ahead of a node's clock
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_log_time_skew_seconds{job="falconq", instance="a", shard="shard-0"}
        values: 0x20 9x40
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQLogTimeDiffers"}', value: 1}

  - name: Log time is behind a node's clock
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_log_time_skew_seconds{job="falconq", instance="a", shard="shard-0"}
        values: 0x20 -9x40
    promql_expr_test:
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQLogTimeDiffers"}', value: 1}

  - name: A consumer falls behind, also over a change of leader
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+10x60 _x60
      - series: falconq_consumer_lag_messages{job="falconq", instance="b", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: _x60 610+10x60
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+15x60 _x60
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="b", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: _x60 915+15x60
    promql_expr_test:
      - expr: *firing
        eval_time: 19m
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="FalconQLagGrows"}', value: 1}

  - name: The lag of one priority grows, but the alert waits until the consumer's status agrees
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+10x200
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+15x200
      - series: falconq_consumer_is_behind{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: 0x120 1x80
    promql_expr_test:
      - expr: *firing
        eval_time: 29m
      - expr: *firing
        eval_time: 42m
        exp_samples:
          - {labels: '{alertname="FalconQLagGrows"}', value: 1}

  - name: A consumer falls behind at its delivery rate
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x120
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+10x120
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+15x120
      - series: falconq_consumer_is_rate_limited{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: 1x120
    promql_expr_test:
      - expr: *firing
        eval_time: 21m
        exp_samples:
          - {labels: '{alertname="FalconQRateTooLow"}', value: 1}

  - name: A backlog behind a pause asks neither for more workers nor for a higher rate
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x120
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+10x120
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+15x120
      - series: falconq_consumer_is_rate_limited{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: 1x120
      - series: falconq_consumer_has_pause{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: 1x120
    promql_expr_test:
      - expr: *firing
        eval_time: 25m

  - name: A consumer that waits for room is not told to start more workers
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x120
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+10x120
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 0+15x120
      - series: falconq_consumer_is_waiting_for_room{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: 1x120
      - series: falconq_waiting_for_room{job="falconq", instance="a", topic="next", limit="retention", shard="shard-0"}
        values: 1x120
    promql_expr_test:
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="FalconQWaitingForRoom"}', value: 1}

  - name: One wait for room is brief, and another lasts through a restart and a gap
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_waiting_for_room{job="falconq", instance="a", topic="brief", limit="retention", shard="shard-0"}
        values: 1x10 stale
      - series: falconq_waiting_for_room{job="falconq", instance="a", topic="t", limit="quotas.storedBytes", shard="shard-0"}
        values: 1x10 stale
      - series: falconq_waiting_for_room{job="falconq", instance="b", topic="t", limit="quotas.storedBytes", shard="shard-0"}
        values: _x13 1x27 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 12m
    alert_rule_test:
      - alertname: FalconQWaitingForRoom
        eval_time: 5m
        exp_alerts:
          - exp_labels: {severity: warning, job: falconq, topic: t, limit: quotas.storedBytes}
            exp_annotations:
              summary: Accepted work waits for room in t, at the limit quotas.storedBytes.
              description: >-
                For five minutes, the limit that the alert names has refused forwards, results or runs of schedules,
                although they may exceed that limit by a reserve. The affected jobs keep their leases and don't fail,
                but they can't finish until there is room. More workers for those jobs would not help.
              runbook: >-
                If the workers of the full topic have stopped, start them. If dead letters fill the topic, retry or
                delete them. If the topic keeps its messages for a consumer that nobody uses, delete that consumer.
                Otherwise raise the limit that the alert names, which is the topic's retention, a quota of the topic or
                of the token that writes to it, or a setting of the nodes. If the limit is disk_low_bytes, free disk
                space instead, as described for FalconQDiskLow. FalconQ's own dashboard shows which consumer is waiting,
                and the error that it gets.

  - name: A burst fills one topic briefly, and another stays nearly full through a change of leader
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_topic_fill_ratio{job="falconq", instance="a", topic="burst", shard="shard-0"}
        values: 0.1 1x2 0.79x76
      - series: falconq_topic_fill_ratio{job="falconq", instance="a", topic="(other)", shard="shard-0"}
        values: 0.5x19 0.8x4 stale
      - series: falconq_topic_fill_ratio{job="falconq", instance="b", topic="(other)", shard="shard-0"}
        values: _x26 0.9x14 0.2x40
    promql_expr_test:
      - expr: *firing
        eval_time: 2m
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="FalconQTopicNearlyFull"}', value: 1}
      - expr: *firing
        eval_time: 12m

  - name: Delayed messages approach their limit, which is then raised
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_delayed_fill_ratio{job="falconq", instance="a", shard="shard-0"}
        values: 0.79x19 0.8x20 0.4x40
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQDelayedNearlyFull"}', value: 1}
      - expr: *firing
        eval_time: 12m

  - name: A dead letter comes within three days of its age limit, and is then retried
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x40
      - series: falconq_topic_dead_letter_expiry_seconds{job="falconq", instance="a", topic="t.dead", shard="shard-0"}
        values: 259770-60x20 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 14m
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FalconQDeadLettersExpire"}', value: 1}
      - expr: *firing
        eval_time: 23m

  - name: Dead letters come near the size at which they are dropped
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_topic_dead_letter_fill_ratio{job="falconq", instance="a", topic="t.dead", shard="shard-0"}
        values: 0.49x19 0.5x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 5m
        exp_samples:
          - {labels: '{alertname="FalconQDeadLettersNearlyFull"}', value: 1}

  - name: Old losses that a restart replays are silent, and the first new loss fires once for all nodes
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x160
      - series: falconq_lost_messages_total{job="falconq", instance="a", shard="shard-0"}
        values: 700x10 _x3 0 700x140
      - series: falconq_topic_lost_dead_letters{job="falconq", instance="b", topic="t.dead", shard="shard-0"}
        values: _x12 700x140
      - series: falconq_topic_recently_lost_messages{job="falconq", instance="a", topic="t", shard="shard-0"}
        values: _x40 1x8 stale
      - series: falconq_topic_recently_lost_messages{job="falconq", instance="b", topic="t", shard="shard-0"}
        values: _x40 1x60 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 10m
        exp_samples: &lost
          - {labels: '{alertname="FalconQMessagesLost"}', value: 1}
      - expr: *firing
        eval_time: 20m
        exp_samples: *lost
      - expr: *firing
        eval_time: 27m

  - name: A schedule's message is refused
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_schedule_runs_total{job="falconq", instance="a", outcome="published", shard="shard-0"}
        values: 0+1x80
      - series: falconq_schedule_runs_total{job="falconq", instance="a", outcome="refused", shard="shard-0"}
        values: 0x40 1x39
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="FalconQScheduleRefused"}', value: 1}

  - name: One consumer fails briefly, and then another goes on failing through a change of leader
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x100
      - series: falconq_consumer_is_failing{job="falconq", instance="a", topic="t", consumer="brief", shard="shard-0"}
        values: 0x3 1x11 0x36 stale
      - series: falconq_consumer_is_failing{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: 0x39 1x12 stale
      - series: falconq_consumer_is_failing{job="falconq", instance="b", topic="t", consumer="c", shard="shard-0"}
        values: _x54 1x25 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 6m
      - expr: *firing
        eval_time: 14m
      - expr: *firing
        eval_time: 15m15s
        exp_samples:
          - {labels: '{alertname="FalconQConsumerFailing"}', value: 1}
      - expr: *firing
        eval_time: 22m

  - name: An autoscaler starts one queue's workers in time, and another's stay dead through a change of leader
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x100
      - series: falconq_consumer_unattended_messages{job="falconq", instance="a", topic="scaled", consumer="c", shard="shard-0"}
        values: 5x11 stale
      - series: falconq_consumer_unattended_messages{job="falconq", instance="a", topic="hourly", shard="shard-0"}
        values: _x40 1x11 stale
      - series: falconq_consumer_unattended_messages{job="falconq", instance="b", topic="hourly", shard="shard-0"}
        values: _x54 1x25 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 5m15s
      - expr: *firing
        eval_time: 14m
      - expr: *firing
        eval_time: 15m15s
        exp_samples:
          - {labels: '{alertname="FalconQNoWorkers"}', value: 1}
      - expr: *firing
        eval_time: 22m

  - name: A job hangs and its schedule keeps skipping, until the worker is restarted
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x100
      - series: falconq_consumer_long_job_seconds{job="falconq", instance="a", topic="t", consumer="c", shard="shard-0"}
        values: _x4 300+15x40 stale
      - series: falconq_schedule_runs_skipped_in_a_row{job="falconq", instance="a", topic="t", schedule="s", shard="shard-0"}
        values: _x4 3+1x40 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
      - expr: *firing
        eval_time: 7m
        exp_samples:
          - {labels: '{alertname="FalconQLongJob"}', value: 1}
          - {labels: '{alertname="FalconQScheduleSkipping"}', value: 1}
      - expr: *firing
        eval_time: 13m

  - name: A worker begins to reject messages
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_topic_dead_letters_total{job="falconq", instance="a", topic="t", shard="shard-0"}
        values: 7x40 8+1x39
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 12m
        exp_samples:
          - {labels: '{alertname="FalconQDeadLetters"}', value: 1}

  - name: There are more consumers than a scrape shows
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_consumer_unshown_consumers{job="falconq", instance="a", shard="shard-0"}
        values: 0x19 3x60
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FalconQLagNotShown"}', value: 1}

  - name: A consumer has much left, and gets on
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 10000-10x240
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="c", priority="low", shard="shard-0"}
        values: 9000x240
      - series: falconq_consumer_lag_messages{job="falconq", instance="a", topic="t", consumer="busy", priority="low", shard="shard-0"}
        values: 100+1x240
      - series: falconq_consumer_oldest_age_seconds{job="falconq", instance="a", topic="t", consumer="busy", priority="low", shard="shard-0"}
        values: 9x240
    promql_expr_test:
      - expr: *firing
        eval_time: 40m

  - name: An outcome is unknown, and after five minutes that is over
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_broker_unknown_outcomes_total{job="falconq", instance="a", shard="shard-0"}
        values: 0x20 2x40
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FalconQUnknownOutcomes"}', value: 1}
      - expr: *firing
        eval_time: 12m

  - name: Operations are refused for a while
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_broker_refused_operations_total{job="falconq", instance="a", shard="shard-0"}
        values: 0x20 0+50x40
    promql_expr_test:
      - expr: *firing
        eval_time: 9m
      - expr: *firing
        eval_time: 11m
        exp_samples:
          - {labels: '{alertname="FalconQOverloaded"}', value: 1}

  - name: A second process under a member's name is refused, and later there is none any more
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_raft_refused_processes_total{job="falconq", instance="a", shard="shard-0"}
        values: 0x20 1+1x20 21x80
    promql_expr_test:
      - expr: *firing
        eval_time: 5m
      - expr: *firing
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="FalconQTwoProcesses"}', value: 1}
      - expr: *firing
        eval_time: 25m

  - name: Requests fail, and probes do not count
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x480
      - series: falconq_http_requests_total{job="falconq", instance="a", route="/readyz", status="200"}
        values: 0+900x60
      - series: falconq_http_requests_total{job="falconq", instance="a", route="/topic/{topic}/publish", status="200"}
        values: 0+97x60
      - series: falconq_http_requests_total{job="falconq", instance="a", route="/topic/{topic}/publish", status="503"}
        values: 0+3x60
    promql_expr_test:
      - expr: *firing
        eval_time: 4m
      - expr: *firing
        eval_time: 6m
        exp_samples:
          - {labels: '{alertname="FalconQRequestsFail"}', value: 1}

  - name: The texts name the node and the value
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_disk_free_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 1.4e9x80
      - series: falconq_disk_size_bytes{job="falconq", instance="a", shard="shard-0"}
        values: 1e10x80
      - series: falconq_largest_topic_bytes{job="falconq", instance="a", shard="shard-0", topic="audit"}
        values: 1048576x80
      - series: falconq_largest_topic_bytes{job="falconq", instance="a", shard="shard-0", topic="orders", consumer="old"}
        values: 5368709120x80
      - series: falconq_largest_topic_bytes{job="falconq", instance="b", shard="shard-1", topic="elsewhere"}
        values: 1e9x80
    alert_rule_test:
      - alertname: FalconQDiskLow
        eval_time: 6m
        exp_alerts:
          - exp_labels: {severity: warning, job: falconq, instance: a, shard: shard-0}
            exp_annotations:
              summary: a has 14% of its disk left.
              description: >-
                Less than 15% of the disk has been free for five minutes. New messages are refused with 429 disk_low
                once a majority of the members has less than disk_low_bytes free. All members store the same data, so
                their disks fill at the same pace. Topic orders holds 5GiB, and its consumer old is furthest behind.
                Topic audit holds 1MiB.
              runbook: >-
                Enlarge the volumes, or free room in the largest topics, which the alert and falconq topic list name. A
                message stays until every consumer has finished it, so start the workers of the consumer that is behind,
                or delete that consumer if nobody uses it. A topic without consumers keeps everything, so purge it if
                nobody will read it. A shorter retention frees finished messages. Retry or delete dead letters. To
                delete the stored results of jobs, run falconq topic delete-outcomes. Never delete a node's files to
                make room.

  - name: Healthy shards with logs of different lengths are silent
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x60
      - series: falconq_raft_commit_index{job="falconq", instance="a", shard="shard-0"}
        values: 900000+10x60
      - series: falconq_raft_applied_index{job="falconq", instance="a", shard="shard-0"}
        values: 900000+10x60
      - series: falconq_raft_commit_index{job="falconq", instance="b", shard="shard-1"}
        values: 7+10x60
      - series: falconq_raft_applied_index{job="falconq", instance="b", shard="shard-1"}
        values: 7+10x60
    promql_expr_test:
      - expr: *firing
        eval_time: 10m

  - name: The leader of one shard does not hide that another has none, and the alerts name the shard
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x60
      - series: falconq_raft_is_leader{job="falconq", instance="a", shard="shard-0"}
        values: 1x60
      - series: falconq_raft_is_leader{job="falconq", instance="b", shard="shard-1"}
        values: 0x60
      - series: falconq_raft_current_term{job="falconq", instance="a", shard="shard-0"}
        values: 40x60
      - series: falconq_raft_current_term{job="falconq", instance="b", shard="shard-1"}
        values: 1+1x60
      - series: falconq_broker_refused_operations_total{job="falconq", instance="a", shard="shard-0"}
        values: 0x60
      - series: falconq_broker_refused_operations_total{job="falconq", instance="b", shard="shard-1"}
        values: 0+9x60
    promql_expr_test:
      - expr: count by (alertname, shard) (ALERTS{alertstate="firing"})
        eval_time: 10m
        exp_samples:
          - {labels: '{alertname="FalconQNoLeader", shard="shard-1"}', value: 1}
          - {labels: '{alertname="FalconQLeaderChanges", shard="shard-1"}', value: 1}
          - {labels: '{alertname="FalconQOverloaded", shard="shard-1"}', value: 1}

  - name: All members of shard 0 vanish, and the copy of another shard grows old
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="b"}
        values: 1x80
      - series: falconq_raft_current_term{job="falconq", instance="a", shard="shard-0"}
        values: 1x40 stale
      - series: falconq_raft_current_term{job="falconq", instance="b", shard="shard-1"}
        values: 1x80
      - series: falconq_raft_current_term{job="falconq", instance="c", shard="shard-1"}
        values: 1x80
      - series: falconq_directory_shards{job="falconq", instance="b", shard="shard-1"}
        values: 2x80
      - series: falconq_directory_copy_age_seconds{job="falconq", instance="b", shard="shard-1"}
        values: 2x40 15+15x39
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 15m
        exp_samples:
          - {labels: '{alertname="FalconQShardMissing"}', value: 1}
          - {labels: '{alertname="FalconQDirectoryCopyOld"}', value: 1}

  - name: Families stay paused
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_families_moving{job="falconq", instance="a", shard="shard-0"}
        values: 2x80
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FalconQFamiliesPaused"}', value: 1}

  - name: One move runs for long, and later another one fails
    interval: 15s
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x80
      - series: falconq_family_moves{job="falconq", instance="a", shard="shard-0", state="running"}
        values: 1x80
      - series: falconq_family_moves{job="falconq", instance="a", shard="shard-0", state="failed"}
        values: 0x40 1x40
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 16m
        exp_samples:
          - {labels: '{alertname="FalconQMoveFailing"}', value: 1}

  - name: A certificate has 21 days and ten minutes left
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: falconq_certificate_expiry_timestamp_seconds{job="falconq", instance="a", port="http"}
        values: 1815000x200
    promql_expr_test:
      - expr: *firing
        eval_time: 65m
      - expr: *firing
        eval_time: 75m
        exp_samples:
          - {labels: '{alertname="FalconQCertificateExpiring"}', value: 1}

  - name: The backup's unit fails
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: node_systemd_unit_state{name="falconq-backup.service", state="failed"}
        values: 0x10 1x20
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="FalconQBackupFailed"}', value: 1}

  - name: The backup's job succeeds, and the next one runs for long and fails
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: kube_cronjob_status_last_schedule_time{cronjob="falconq-backup"}
        values: 0x10 600x30
      - series: kube_cronjob_status_last_successful_time{cronjob="falconq-backup"}
        values: 30x40
      - series: kube_cronjob_status_active{cronjob="falconq-backup"}
        values: 0x10 1x10 0x20
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 20m
      - expr: *firing
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="FalconQBackupFailed"}', value: 1}

  - name: A row of the outbox waits
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: up{job="falconq-outbox", instance="r"}
        values: 1x20
      - series: falconq_outbox_oldest_age_seconds{job="falconq-outbox", instance="r"}
        values: 0x10 0+60x10
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="FalconQOutboxStalled"}', value: 1}

  - name: The only relay stops responding
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: up{job="falconq-outbox", instance="r"}
        values: 1x10 0x10
      - series: falconq_outbox_oldest_age_seconds{job="falconq-outbox", instance="r"}
        values: 0x10 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="FalconQOutboxStalled"}', value: 1}

  - name: One of five members has no pod
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: falconq_raft_is_leader{job="falconq", instance="a"}
        values: 1x200
      - series: falconq_raft_configured_members{job="falconq", instance="a"}
        values: 5x200
      - series: falconq_raft_connected_peers{job="falconq", instance="a"}
        values: 4x10 3x30
    promql_expr_test:
      - expr: *firing
        eval_time: 15m
      - expr: *firing
        eval_time: 25m
        exp_samples:
          - {labels: '{alertname="FalconQMemberMissing"}', value: 1}

  - name: The relays have no pods
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: up{job="falconq-outbox", instance="r"}
        values: 1x10 stale
      - series: falconq_outbox_oldest_age_seconds{job="falconq-outbox", instance="r"}
        values: 0x10 stale
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 14m
        exp_samples:
          - {labels: '{alertname="FalconQOutboxStalled"}', value: 1}
      - expr: *firing
        eval_time: 3h
        exp_samples:
          - {labels: '{alertname="FalconQOutboxStalled"}', value: 1}

  - name: A row of the outbox is refused
    interval: 1m
    input_series:
      - series: up{job="falconq", instance="a"}
        values: 1x200
      - series: falconq_outbox_refused_rows{job="falconq-outbox", instance="r"}
        values: 0x10 1x10
    promql_expr_test:
      - expr: *firing
        eval_time: 10m
      - expr: *firing
        eval_time: 18m
        exp_samples:
          - {labels: '{alertname="FalconQOutboxRowsRefused"}', value: 1}
