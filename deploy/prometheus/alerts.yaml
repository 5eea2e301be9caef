# Alerts on a FalconQ cluster, whose scrape job is named falconq. docs/operate/alerts.md has a section for each.
# k8s/chart/files/alerts/prometheusrule.yaml has the same groups: python deploy/prometheus/copy_alerts.py
groups:
  - name: falconq
    rules:
      - alert: FalconQNoMetrics
        expr: absent(up{job="falconq"} == 1)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: No node of the cluster can be scraped.
          description: Either all nodes are down, or Prometheus does not reach them; nothing else would be noticed now.
          runbook: Request a node's /readyz. If it responds, fix the scrape job or the network policy; if none does, look at why the processes ended (their logs' last lines, exit codes 70, 74, 78).
      - alert: FalconQNoLeader
        expr: max by (namespace, job, shard) (falconq_raft_is_leader) < 1
        for: 30s
        labels:
          severity: critical
        annotations:
          summary: No node of {{ $labels.shard }} leads; its topics accept no publish or pull.
          description: There has been no leader for 30 s, although an election takes under a second. Writes are refused with 503 no_leader and lose nothing.
          runbook: Check /readyz on each node; it names who is missing. Bring back members until a majority runs and is connected. Never delete volumes to get there.
      - alert: FalconQQuorumCritical
        expr: (falconq_raft_is_leader == 1) and (falconq_raft_configured_members > 1) and (falconq_raft_connected_peers + 1 <= floor(falconq_raft_configured_members / 2) + 1)
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: With one more node of {{ $labels.shard }} gone, its writes stop.
          description: The leader is connected to just enough members for a majority.
          runbook: Bring back the missing member before anything else; drain, update and restart nothing meanwhile.
      - alert: FalconQNodeDown
        expr: up{job="falconq"} == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} can't be scraped."
          description: The node has been down, or out of reach of Prometheus, for two minutes.
          runbook: Look at its last log lines and exit code. 70 is a bug or a divergence, 74 a disk error, 78 a start that can't work; the log says which.
      - alert: FalconQNodeNotReady
        expr: falconq_node_is_ready == 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} runs and does not serve."
          description: It has not been ready for five minutes, so the cluster has one node less than it seems to have.
          runbook: Its /readyz says why, in words. While it catches up, its applied index grows; without a leader, see FalconQNoLeader.
      - alert: FalconQNodeLags
        expr: max by (namespace, job, shard) (falconq_raft_commit_index) - on (namespace, job, shard) group_right () falconq_raft_applied_index > 5000
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is {{ $value }} entries behind."
          description: It applies more slowly than the cluster commits, and the gap exceeds 5,000 entries. It shows old data, and its clients wait for their responses.
          runbook: Compare its sync time and CPU with the others'. A member that falls behind the journal gets a snapshot by itself.
      - alert: FalconQLeaderChanges
        expr: max by (namespace, job, shard) (max_over_time(falconq_raft_current_term[15m]) - min_over_time(falconq_raft_current_term[15m])) > 4
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: The leader of {{ $labels.shard }} changed {{ $value }} times within 15 minutes.
          description: Each change halts writes for up to a second. A restart causes one, and more than four in 15 minutes suggest another cause.
          runbook: Look for slow syncs (FalconQSyncSlow), CPU limits, and packets lost between nodes. Logs have campaign_started, leader_elected and leader_stepped_down, with terms and reasons.
      - alert: FalconQSyncSlow
        expr: histogram_quantile(0.99, sum by (namespace, job, shard, instance, le) (rate(falconq_journal_sync_seconds_bucket[5m]))) > 0.1
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} needs {{ $value | humanizeDuration }} for a sync (99 %)."
          description: More than 1% of its syncs take over 100 ms, and every publish waits for a sync on a majority. Above 800 ms a leader steps down.
          runbook: Look at the volume's IOPS and throughput limits, and at what else writes there. Move the node to a faster disk, one node at a time.
      - alert: FalconQDiskLow
        expr: falconq_disk_free_bytes / falconq_disk_size_bytes < 0.15
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left."
          description: That is less than 15%. New messages are refused (disk_low) before the disks are full; all members fill at the same pace.
          runbook: >-
            Enlarge the volumes, or find the largest topics with falconq topic list. A work queue holds only unfinished
            and dead jobs, so let its workers finish them, and don't give it an age limit, which would drop them. On
            another topic, a shorter retention frees room, but also drops what slow consumers have not read; name its
            size limit again, because a new retention replaces all limits. falconq topic delete-outcomes frees results.
            Never delete a node's files to make room.
      - alert: FalconQDiskFillsSoon
        expr: predict_linear(falconq_disk_free_bytes[1h], 4 * 3600) < 0 and falconq_disk_free_bytes / falconq_disk_size_bytes < 0.4
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: At this pace the disk of {{ $labels.instance }} is full within four hours.
          description: Free space is below 40 % and shrinks by the hour.
          runbook: Act now as for FalconQDiskLow, and slow down publishers if you can.
      - alert: FalconQStoreDamaged
        expr: falconq_store_is_repairing == 1 or time() - falconq_store_repaired_timestamp_seconds < 3600 and falconq_store_repaired_timestamp_seconds > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has found its store damaged."
          description: It is repairing the store from the other members, or has done so within the last hour. If damage comes back within a day, the node stops.
          runbook: Look at the kernel's log and the disk's health, and plan to replace the disk. If the node is not ready, its /readyz says what the repair waits for; keep its data until then.
      - alert: FalconQStoreNotChecked
        expr: falconq_store_check_overdue_seconds > 86400
        for: 1h
        labels:
          severity: warning
        annotations:
          summary: The check of the data of {{ $labels.instance }} is more than a day late.
          description: Damage in data that nobody reads stays unnoticed, so there may be fewer intact copies than members.
          runbook: See its progress in falconq cluster status. Raise store_check_bytes_per_s if a pass takes too long; a restart begins it again. Look for store_check_failed in the log.
      - alert: FalconQLogTimeDiffers
        expr: abs(falconq_raft_log_time_skew_seconds) > 5
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: Log time is {{ $value }} s off the clock of {{ $labels.instance }}.
          description: Timestamps, delays, times to live and schedules run by log time, which follows the clocks of a majority. If one node differs, only its own clock is wrong. If log time is ahead on all nodes, a majority's clocks were wrong.
          runbook: Check the clocks of all nodes (chronyc tracking). Once they are right, log time steps forward by itself, but comes back by only 3 s a minute. If it stays far ahead, run falconq cluster reset-clock, with --shard if there are several.
      - alert: FalconQLagGrows
        expr: >-
          (max by (namespace, job, topic, consumer, priority) (falconq_consumer_lag_messages) > max by (namespace, job, topic, consumer, priority) (falconq_consumer_lag_messages offset 10m))
          and (max by (namespace, job, topic, consumer, priority) (falconq_consumer_oldest_age_seconds) > 300)
          unless on (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_rate_limited[1m]) > 0)
          unless on (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_waiting_for_room[1m]) > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} falls behind on {{ $labels.topic }}, priority {{ $labels.priority }}: {{ $value }} messages wait."
          description: More is published than this consumer takes, for ten minutes, and the oldest message has waited for five.
          runbook: Check whether its workers run or fail. If they are too slow, start more with the same consumer name. If nobody wants the messages, delete the consumer. Stop its workers first, or they will create it again and repeat finished jobs.
      - alert: FalconQRateTooLow
        expr: >-
          (max by (namespace, job, topic, consumer, priority) (falconq_consumer_lag_messages) > max by (namespace, job, topic, consumer, priority) (falconq_consumer_lag_messages offset 10m))
          and (max by (namespace, job, topic, consumer, priority) (falconq_consumer_oldest_age_seconds) > 300)
          and on (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_rate_limited[1m]) > 0)
          unless on (namespace, job, topic, consumer) (max_over_time(falconq_consumer_has_pause[1m]) > 0)
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} falls behind on {{ $labels.topic }} at its delivery rate: {{ $value }} messages wait."
          description: For ten minutes, more has been published than the consumer's rate or ratePerKey allows it to take. More workers would not help.
          runbook: Raise the rate with falconq consumer set, or publish less. With ratePerKey, falconq consumer keys shows whose messages wait.
      - alert: FalconQScheduleRefused
        expr: sum by (namespace, job, shard) (increase(falconq_schedule_runs_total{outcome="refused"}[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: The message of a schedule was refused.
          description: >-
            In the last ten minutes, a schedule was due and could not publish, as when its topic is full. A run that
            lacks room waits for it, and the schedule then goes on as after an outage. A run that was refused for
            another reason is not repeated.
          runbook: >-
            The leader's log event schedule_run_refused names the schedule, and falconq schedule show has the error. If
            the run lacks room, make room and it is published by itself, unless it has become too late and the schedule
            has missed=skip. After fixing any other cause, run falconq schedule run.
      - alert: FalconQScheduleSkipping
        expr: max by (namespace, job, topic, schedule) (max_over_time(falconq_schedule_runs_skipped_in_a_row[1m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The schedule {{ $labels.schedule }} of {{ $labels.topic }} has skipped {{ $value }} runs in a row."
          description: It has skipIfUnsettled, and the job of its last run is still not settled.
          runbook: >-
            The schedule's field waitsFor names the job, the consumer and the reason. Restart a worker that hangs, retry
            or give up a failing job, or resume a paused consumer. If FalconQWaitingForRoom fires too, the job may only
            wait for room. Delete a consumer only if no program will use it again.
      - alert: FalconQLongJob
        expr: max by (namespace, job, topic, consumer) (max_over_time(falconq_consumer_long_job_seconds[1m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "A job of {{ $labels.consumer }} on {{ $labels.topic }} has been running for {{ $value }} seconds."
          description: That is more than long_job_ms, and three times as long as any job that this consumer has lately finished. Its worker still holds the lease.
          runbook: >-
            The consumer's list of workers names the job, its host and its process. If it hangs, restart that worker,
            and give its handlers a time limit. But if FalconQWaitingForRoom fires too, a Celery task may only wait to
            store its result. If such jobs are normal, raise long_job_ms.
      - alert: FalconQConsumerFailing
        expr: max by (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_failing[1m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.consumer }} fails to process the messages of {{ $labels.topic }}."
          description: At least half of its deliveries, or its last five, end in a nack, a rejection or an expired lease.
          runbook: Read its last errors with falconq consumer show or falconq top. If there is none, its workers crash or outlast their leases. While you fix the cause, falconq consumer pause keeps the messages from using up their deliveries.
      - alert: FalconQDeadLetters
        expr: sum by (namespace, job, topic) (increase(falconq_topic_dead_letters_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Messages of {{ $labels.topic }} have become dead letters.
          description: In the last ten minutes, workers rejected messages, or failed at them as often as the topic or SQS queue allows.
          runbook: Read the reasons with falconq dlq list. After fixing the cause, run falconq job retry TOPIC --status dead, or for an SQS queue falconq dlq redrive TOPIC --to failed.
      - alert: FalconQDeadLettersExpire
        expr: min by (namespace, job, topic) (min_over_time(falconq_topic_dead_letter_expiry_seconds[1m])) < 3 * 86400
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.topic }} drops its oldest dead letter in {{ $value | humanizeDuration }}."
          description: A dead letter that nobody has handled reaches the age limit in less than three days, which leaves time for a weekend. It may be the only copy of a failed job.
          runbook: >-
            Read the letters with falconq dlq list, and retry or delete them. To keep them for longer, give the topic
            that the alert names a longer retention, and repeat its size limit if it has one. Or raise the
            MessageRetentionPeriod of an SQS queue.
      - alert: FalconQDeadLettersNearlyFull
        expr: max by (namespace, job, topic) (max_over_time(falconq_topic_dead_letter_fill_ratio[1m])) >= 0.5
        labels:
          severity: warning
        annotations:
          summary: Dead letters take {{ $value | humanizePercentage }} of the size at which {{ $labels.topic }} drops them.
          description: That is at least half, and an outage can use up the rest within minutes. At the limit, each new dead letter pushes out the oldest one.
          runbook: >-
            Pause the failing consumer, and retry or delete the letters. To keep all of them, make the topic that they
            come from a work queue with a size limit, and then set retention=forever on the topic that the alert names.
            They then count toward the queue's limit.
      - alert: FalconQMessagesLost
        expr: max by (namespace, job, topic) (falconq_topic_recently_lost_messages) > 0
        labels:
          severity: critical
        annotations:
          summary: The retention of {{ $labels.topic }} has dropped {{ $value }} messages that somebody still needed.
          description: In the last 15 minutes, a limit of age or size has removed messages that a consumer had not settled, jobs of a work queue, or dead letters. They can't be brought back, and more may follow. A purge does not count.
          runbook: >-
            Raise the topic's retention at once, or make it a work queue, which refuses new messages instead. For dead
            letters, see FalconQDeadLettersNearlyFull. Each consumer's field lost says whose messages they were; start
            its workers, or delete it if nobody uses it. If the topic is meant to drop what slow consumers miss, silence
            this alert for it.
      - alert: FalconQTopicNearlyFull
        expr: max by (namespace, job, topic) (max_over_time(falconq_topic_fill_ratio[1m])) >= 0.8
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.topic }} has used {{ $value | humanizePercentage }} of its limit."
          description: That is at least 80% of its retention or of its quota storedBytes. At the limit, publishes get 429, while jobs that were accepted still end.
          runbook: >-
            falconq topic list shows whether messages, outcomes or dead letters take the room. Start more workers for
            waiting jobs, retry or delete dead letters, or free results with falconq topic delete-outcomes. Otherwise
            raise the limit, if the disks have room. For the topic (other), sort the dashboard's topics by their fill
            level.
      - alert: FalconQWaitingForRoom
        expr: max by (namespace, job, topic, limit) (max_over_time(falconq_waiting_for_room[1m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: Accepted work waits for room in {{ $labels.topic }}, at the limit {{ $labels.limit }}.
          description: For five minutes, forwards, results or runs of schedules have been refused although they may use the limit's reserve. Their jobs keep their leases and don't fail, but more workers would not help.
          runbook: >-
            If the topic's own workers have stopped, start them. If dead letters fill it, retry or delete them, and if a
            consumer that nobody uses holds its messages, delete that. Otherwise raise the limit, which is the topic's
            retention or quotas, a quota of the writer's token, or a setting of the nodes; with disk_low_bytes, see
            FalconQDiskLow. The dashboard shows which consumer waits, and the refusal with its advice.
      - alert: FalconQLagNotShown
        expr: max by (namespace, job, shard) (falconq_consumer_unshown_consumers) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The metrics leave out the lag of {{ $value }} consumers.
          description: A scrape reads 20,000 levels of partitions, and at most 500 for one consumer. FalconQLagGrows can't see what is beyond.
          runbook: Use GET /v1/topics/{topic}/consumers for the lag of those that matter. Delete consumers that nobody uses, or use fewer partitions in new topics.
      - alert: FalconQUnknownOutcomes
        expr: sum by (namespace, job, shard) (increase(falconq_broker_unknown_outcomes_total[5m])) > 0
        labels:
          severity: warning
        annotations:
          summary: Clients were told that an outcome is unknown (504).
          description: Requests timed out while their operations were under way. Those may or may not have been applied; with an Idempotency-Key a retry is safe.
          runbook: Look at what else fires now. If nothing does, clients' deadlines are too short for this load.
      - alert: FalconQTwoProcesses
        expr: sum by (namespace, job, shard, instance) (increase(falconq_raft_refused_processes_total[5m])) > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses a second process under a member's name."
          description: Two processes say that they are the same member; only the one whose disk is on record takes part. Nothing is lost, and the other one never gets ready.
          runbook: The log line second_process_refused names the member and both disks. End the process whose disk is not on record for good, an old pod or machine that was thought dead.
      - alert: FalconQOverloaded
        expr: sum by (namespace, job, shard) (rate(falconq_broker_refused_operations_total[5m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.shard }} refuses operations with 429, because too many wait."
          description: More comes in than the cluster can commit.
          runbook: Spread clients over all nodes, publish in batches, find the slow part (FalconQSyncSlow, CPU). The limits are waiting_operations_max and waiting_bytes_max.
      - alert: FalconQRequestsFail
        expr: sum by (namespace, job) (rate(falconq_http_requests_total{status=~"5..",route!~"/readyz|/livez"}[5m])) / sum by (namespace, job) (rate(falconq_http_requests_total{route!~"/readyz|/livez"}[5m])) > 0.01
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value | humanizePercentage }} of all requests fail."
          description: More than 1% of responses are server errors. After 503 nothing was done, after 504 the outcome is unknown, and 500 is a bug.
          runbook: The error code says which (docs/reference/errors.md). With 503, see FalconQNoLeader and FalconQNodeNotReady; a 500 has a line in the node's log.
      - alert: FalconQShardMissing
        expr: max by (namespace, job) (falconq_directory_shards) - count by (namespace, job) (count by (namespace, job, shard) (falconq_raft_current_term)) > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} shards have no node that can be scraped."
          description: All members of a shard are down or out of reach of Prometheus, so no other alert describes that shard.
          runbook: Run falconq shard list. Start the members of a shard that does not respond. If all respond, add the missing ones to the scrape job.
      - alert: FalconQDirectoryCopyOld
        expr: min by (namespace, job, shard) (falconq_directory_copy_age_seconds) > 60
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.shard }} has not heard from shard-0 for {{ $value | humanizeDuration }}."
          description: The shard serves its families, but still accepts tokens that were revoked since then.
          runbook: Check that shard-0 has a leader, and that this shard reaches the addresses in its directory setting. Its log has directory_unreachable with the reason.
      - alert: FalconQFamiliesPaused
        expr: max by (namespace, job, shard) (falconq_families_moving) > 0
        for: 15m
        labels:
          severity: critical
        annotations:
          summary: A split or a move has paused {{ $value }} families of {{ $labels.shard }} for 15 minutes.
          description: Requests for the topics of these families get 503 until it is finished or aborted.
          runbook: Run falconq shard list. Continue a split with falconq shard split, or abort it with falconq shard remove and the name of the new shard. For a move, bring both shards back, or run falconq shard move with --abort.
      - alert: FalconQMoveFailing
        expr: max by (namespace, job, state) (falconq_family_moves{state!="running"}) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: The move of {{ $value }} families is in the state {{ $labels.state }}.
          description: The families serve in their present shard, and do not reach the one that was wanted.
          runbook: Run falconq shard list, which shows the reason. After fixing that cause, run falconq shard move again, or give the move up with --abort.
