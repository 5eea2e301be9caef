# Made by deploy/prometheus/copy_alerts.py from alerts.yaml and slo.yaml: a chart can read only its own files.
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: falconq
  labels:
    app.kubernetes.io/name: falconq
spec:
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
            description: >-
              For two minutes, either all nodes have been down, or Prometheus has not been able to reach them. Most other
              alerts can't fire without metrics.
            runbook: >-
              Request /readyz from each node. If a node responds, fix Prometheus's scrape job or the network policy. If
              none responds, read the last lines of their logs and their exit codes, which FalconQNodeDown explains.
        - alert: FalconQNoLeader
          expr: max by (namespace, job, shard) (falconq_raft_is_leader) < 1
          for: 30s
          labels:
            severity: critical
          annotations:
            summary: "{{ $labels.shard }} has no leader, so its topics accept no publish or pull."
            description: >-
              There has been no leader for 30 seconds, although an election normally takes under a second. Writes are
              refused with 503 no_leader, and no acknowledged message is lost.
            runbook: >-
              Request /readyz from each node. The responses name the missing members. Bring back members until a majority
              is running and connected. Never delete a volume to make a node start.
        - alert: FalconQQuorumCritical
          expr: (falconq_raft_is_leader == 1) and (falconq_raft_configured_members > 1) and (falconq_raft_connected_peers + 1 <= floor(falconq_raft_configured_members / 2) + 1)
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: If one more node of {{ $labels.shard }} fails, the shard accepts no writes.
            description: >-
              For a minute, only the smallest possible majority of the members, such as two of three, has been running and
              connected to the leader.
            runbook: >-
              Run falconq cluster status to see which member is missing, and bring it back. Until it is back, don't drain,
              update or restart any other member.
        - alert: FalconQNodeDown
          expr: up{job="falconq"} == 0
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} can't be scraped."
            description: >-
              The node has been down, or out of reach of Prometheus, for two minutes. While it is down, its shard can
              survive one failure fewer.
            runbook: >-
              Read the node's last log lines, which name the cause, and its exit code. Code 70 means a bug, or that the
              node's data differs from that of the majority. Code 74 means a disk error, and 78 means that the node can't
              start with its settings or data. If the node is running, check the scrape job and the network.
        - alert: FalconQMemberMissing
          expr: (falconq_raft_is_leader == 1) and (falconq_raft_connected_peers + 1 < falconq_raft_configured_members) and (falconq_raft_connected_peers + 1 > floor(falconq_raft_configured_members / 2) + 1) unless on (namespace, job) up{job="falconq"} == 0
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: A member of {{ $labels.shard }} is not connected to the leader.
            description: >-
              The shard can survive one failure fewer. Prometheus has no target for a pod that is pending or deleted, so
              FalconQNodeDown does not fire for it.
            runbook: >-
              Run falconq cluster status to see which member is missing. On Kubernetes, kubectl describe pod says why its
              pod does not run.
        - alert: FalconQNodeNotReady
          expr: falconq_node_is_ready == 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} is running, but does not serve clients."
            description: >-
              It has not been ready for five minutes, so the other nodes have to serve its clients.
            runbook: >-
              Request the node's /readyz, whose response gives the reason. If the node is catching up, wait, and check
              that its falconq_raft_applied_index grows. If there is no leader, see FalconQNoLeader.
        - alert: FalconQNodeLags
          expr: max by (namespace, job, shard) (falconq_raft_commit_index) - on (namespace, job, shard) group_right () falconq_raft_applied_index > 5000
          for: 3m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} is {{ $value }} entries behind."
            description: >-
              For three minutes, the node has had more than 5,000 committed log entries left to apply. Reads from this
              node return old data, and its clients wait longer for their responses.
            runbook: >-
              Compare this node's disk sync time and CPU use with those of the other members, and give this node a faster
              disk or more CPU time if it is the slow one.
        - alert: FalconQLeaderChanges
          expr: max by (namespace, job, shard) (max_over_time(falconq_raft_current_term[15m]) - min_over_time(falconq_raft_current_term[15m])) > 4
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: The leader of {{ $labels.shard }} changed {{ $value }} times within 15 minutes.
            description: >-
              Each change of leader halts writes for up to a second. Restarting the leader causes one change, but more
              than four in 15 minutes suggest a fault.
            runbook: >-
              Look for slow disk syncs (FalconQSyncSlow), CPU limits, and packet loss between the nodes. The log events
              campaign_started, leader_elected and leader_stepped_down give the Raft terms and the reasons for the
              changes.
        - alert: FalconQSyncSlow
          expr: histogram_quantile(0.99, sum by (namespace, job, shard, instance, le) (rate(falconq_journal_sync_seconds_bucket[5m]))) > 0.1
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The 99th percentile of the disk sync time of {{ $labels.instance }} is {{ $value | humanizeDuration }}.
            description: >-
              For five minutes, more than 1% of its syncs have taken over 100 ms. Every publish waits until a majority of
              the members has synced it to disk. A leader steps down if its disk stalls for sync_stall_ms (800 ms by
              default) while the other members' disks are much faster.
            runbook: >-
              Check the volume's IOPS and throughput limits, and whether other programs write to it. If the nodes need
              faster disks, replace the disk of one node at a time.
        - alert: FalconQDiskLow
          expr: falconq_disk_free_bytes / falconq_disk_size_bytes < 0.15
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} has {{ $value | humanizePercentage }} of its disk left."
            description: >-
              Less than 15% of the disk has been free for five minutes. New messages are refused with 429 disk_low once a
              majority of the members has less than disk_low_bytes free. All members store the same data, so their disks
              fill at the same pace.
              {{- range printf "sort_desc(falconq_largest_topic_bytes{job=%q, instance=%q})" $labels.job $labels.instance | query }}
              Topic {{ .Labels.topic }} holds {{ .Value | humanize1024 }}B
              {{- with .Labels.consumer }}, and its consumer {{ . }} is furthest behind{{ end }}.{{ end }}
            runbook: >-
              Enlarge the volumes, or free room in the largest topics, which the alert and falconq topic list name. A
              message stays until every consumer has finished it, so start the workers of the consumer that is behind, or
              delete that consumer if nobody uses it. A topic without consumers keeps everything, so purge it if nobody
              will read it. A shorter retention frees finished messages. Retry or delete dead letters. To delete the
              stored results of jobs, run falconq topic delete-outcomes. Never delete a node's files to make room.
        - alert: FalconQDiskFillsSoon
          expr: predict_linear(falconq_disk_free_bytes[1h], 4 * 3600) < 0 and falconq_disk_free_bytes / falconq_disk_size_bytes < 0.4
          for: 15m
          labels:
            severity: critical
          annotations:
            summary: The disk of {{ $labels.instance }} will be full within four hours if it keeps filling as in the last hour.
            description: >-
              Less than 40% of the disk is free. Once a majority of the members has less than disk_low_bytes free, new
              messages get 429 disk_low.
              {{- range printf "sort_desc(falconq_largest_topic_bytes{job=%q, instance=%q})" $labels.job $labels.instance | query }}
              Topic {{ .Labels.topic }} holds {{ .Value | humanize1024 }}B
              {{- with .Labels.consumer }}, and its consumer {{ . }} is furthest behind{{ end }}.{{ end }}
            runbook: >-
              Enlarge the volumes or free room now, as described for FalconQDiskLow. Slow down the publishers if you can.
        - alert: FalconQStoreDamaged
          expr: falconq_store_is_repairing == 1 or time() - falconq_store_repaired_timestamp_seconds < 3600 and falconq_store_repaired_timestamp_seconds > 0
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} has found its store damaged."
            description: >-
              The node is copying an intact store from another member, or has done so within the last hour. It serves no
              clients during that repair. If it finds damage again within a day of the repair, it exits.
            runbook: >-
              Look at the kernel's log and the disk's health, and plan to replace the disk. If the node is not ready, its
              /readyz says what the repair is waiting for. Don't delete the node's data while the repair is unfinished.
        - alert: FalconQStoreNotChecked
          expr: falconq_store_check_overdue_seconds > 86400
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: The check of the data of {{ $labels.instance }} is more than a day late.
            description: >-
              Each node regularly reads all its data to find damage. Without that check, damage in data that no client
              reads stays unnoticed, so fewer members may have an intact copy than you expect.
            runbook: >-
              Run falconq cluster status to see the progress of the check, and look for store_check_failed in the node's
              log. If the check takes too long, raise store_check_bytes_per_s. A node that restarts begins its check from
              the start.
        - alert: FalconQLogTimeDiffers
          expr: abs(falconq_raft_log_time_skew_seconds) > 5
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: Log time differs by {{ $value }} s from the clock of {{ $labels.instance }}.
            description: >-
              The difference has been more than five seconds for two minutes. Log time is the cluster's clock for
              timestamps, delays, times to live and schedules, and it follows the clocks of a majority. If the alert fires
              for one node only, that node's own clock is wrong. If log time is ahead on all nodes, the clocks of a
              majority were ahead earlier.
            runbook: >-
              Check the clocks of all nodes, for example with chronyc tracking, and correct them. If log time is behind
              the corrected clocks, it jumps forward by itself. If log time is ahead of them, the difference shrinks by
              only three seconds a minute. To set log time back at once, run falconq cluster reset-clock. If the cluster
              has several shards, run it for each affected shard, with --shard.
        - alert: FalconQNoWorkers
          expr: max by (namespace, job, topic, consumer) (max_over_time(falconq_consumer_unattended_messages[1m])) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "No worker takes the jobs of {{ $labels.topic }}, although {{ $value }} are due."
            description: >-
              For five minutes, jobs have been due and none has run. The due jobs include retries whose time has come, and
              jobs whose leases have expired. A paused queue does not raise this alert.
            runbook: >-
              Start the workers, or read in their logs why they exit. If an autoscaler should start them, check that it
              can read the queue's number of due jobs. If the workers run only at certain times, silence the alert for
              this topic. If no program will use the consumer in the alert's labels again, delete that consumer.
        - alert: FalconQLagGrows
          expr: >-
            (max by (namespace, job, topic, consumer, priority) (falconq_consumer_lag_messages) > max by (namespace, job, topic, consumer, priority) (falconq_consumer_lag_messages offset 10m))
            and (max by (namespace, job, topic, consumer, priority) (falconq_consumer_oldest_age_seconds) > 300)
            unless on (namespace, job, topic, consumer) (max by (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_behind[10m])) == 0)
            unless on (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_rate_limited[1m]) > 0)
            unless on (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_waiting_for_room[1m]) > 0)
          for: 10m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.consumer }} falls behind on {{ $labels.topic }}, priority {{ $labels.priority }}: {{ $value }} messages wait."
            description: >-
              For ten minutes, this consumer's backlog has been growing, and its oldest message has been more than five
              minutes old. The dashboard has shown it as behind in that time. If that goes on, jobs run later and later,
              and the topic may reach its retention limit, where it refuses new messages or drops old ones.
            runbook: >-
              Check that the workers are running, and that their jobs succeed. If the workers can't keep up, start more of
              them. If nobody needs the messages, stop the workers and then delete the consumer. A worker that still runs
              would create the deleted consumer again, and then repeat finished jobs that the topic still holds.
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
            description: >-
              For ten minutes, messages have been published faster than the consumer's rate or the rates of its keys
              allow, and its oldest waiting message has been more than five minutes old. More workers would not help.
            runbook: >-
              Raise the rate with falconq consumer set, or publish less. If keys have rates, falconq consumer keys shows
              which of them have a backlog, and falconq limit set changes the rate of one.
        - alert: FalconQScheduleRefused
          expr: sum by (namespace, job, shard) (increase(falconq_schedule_runs_total{outcome="refused"}[10m])) > 0
          labels:
            severity: warning
          annotations:
            summary: The message of a schedule was refused.
            description: >-
              At least once in the last ten minutes, a schedule was due and could not publish, for example because its
              topic was full. A run that lacks room waits until there is room. Further runs that become due during that
              wait count as missed once they are a minute late. A run that was refused for another reason is not repeated.
            runbook: >-
              Find the schedule's name in the leader's log event schedule_run_refused, and read the error with falconq
              schedule show. If the error names a limit, raise that limit or free room, as described for
              FalconQWaitingForRoom. The waiting run is then published automatically, unless it is late enough to count as
              missed and the schedule has missed=skip. If the cause is another one, fix it, and publish the message with
              falconq schedule run.
        - alert: FalconQScheduleSkipping
          expr: max by (namespace, job, topic, schedule) (max_over_time(falconq_schedule_runs_skipped_in_a_row[1m])) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "The schedule {{ $labels.schedule }} of {{ $labels.topic }} has skipped {{ $value }} runs in a row."
            description: >-
              The schedule has been skipping its runs for at least five minutes. It has the setting skipIfUnsettled, so it
              publishes nothing until the job of its last run has ended.
            runbook: >-
              Run falconq schedule show with --json. The field waitsFor names the unfinished job, its consumer, and the
              reason why the job has not ended. Depending on the reason, restart the worker that hangs, retry or give up
              the failing job, or resume the paused consumer. If FalconQWaitingForRoom fires too, handle that alert first,
              because the job may just be waiting for room. Delete a consumer only if no program will use it again.
        - alert: FalconQLongJob
          expr: max by (namespace, job, topic, consumer) (max_over_time(falconq_consumer_long_job_seconds[1m])) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "A job of {{ $labels.consumer }} on {{ $labels.topic }} has been running for {{ $value }} seconds."
            description: >-
              The job has run for longer than long_job_ms (five minutes by default), and three times as long as any job
              that this consumer has recently finished. The job may be hanging, and no other worker can take it while its
              worker keeps extending the lease.
            runbook: >-
              Run falconq consumer workers to find the job and its worker's host and process. If the job hangs, restart
              that worker, and give its handlers a time limit. If FalconQWaitingForRoom fires too, handle that alert
              first, because a Celery task may just be waiting for room to store its result. If such long jobs are normal,
              raise long_job_ms.
        - alert: FalconQConsumerFailing
          expr: max by (namespace, job, topic, consumer) (max_over_time(falconq_consumer_is_failing[1m])) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.consumer }} fails to process the messages of {{ $labels.topic }}."
            description: >-
              For five minutes, at least half of this consumer's deliveries, or all of its last five deliveries, have
              ended in a nack, a rejection or an expired lease. Jobs that keep failing become dead letters.
            runbook: >-
              Read the consumer's last errors with falconq consumer show or falconq top. If no error is shown, its workers
              are crashing, or are taking longer than their leases last. Run falconq consumer pause so that the jobs don't
              use up their tries, fix the cause, and then run falconq consumer resume.
        - alert: FalconQDeadLetters
          expr: sum by (namespace, job, topic) (increase(falconq_topic_dead_letters_total[10m])) > 0
          labels:
            severity: warning
          annotations:
            summary: Messages of {{ $labels.topic }} have become dead letters.
            description: >-
              In the last ten minutes, at least one message was rejected by a worker, or failed as often as its topic or
              SQS queue allows. Such a job does not run again until you retry it.
            runbook: >-
              Read the reasons with falconq job list TOPIC --status dead. After fixing the cause, run falconq job retry
              TOPIC --status dead.
        - alert: FalconQDeadLettersExpire
          expr: min by (namespace, job, topic) (min_over_time(falconq_topic_dead_letter_expiry_seconds[1m])) < 3 * 86400
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.topic }} drops its oldest dead letter in {{ $value | humanizeDuration }}."
            description: >-
              In less than three days, a dead letter that nobody has retried or deleted will reach the topic's age limit
              and be deleted. It may be the only copy of a failed job.
            runbook: >-
              List the dead jobs with falconq job list --status dead and the topic that they came from, and end them with
              falconq job retry or falconq job delete. To keep them until then, set overflow=reject on the topic that the
              alert names. For an SQS dead-letter queue, raise its MessageRetentionPeriod instead.
        - alert: FalconQDeadLettersNearlyFull
          expr: max by (namespace, job, topic) (max_over_time(falconq_topic_dead_letter_fill_ratio[1m])) >= 0.5
          labels:
            severity: warning
          annotations:
            summary: Dead letters fill {{ $value | humanizePercentage }} of the size limit of {{ $labels.topic }}.
            description: >-
              The alert fires at 50%, because an outage that fails every job can fill the other half within minutes. At
              the limit, the oldest dead letters are deleted to make room for new ones.
            runbook: >-
              Pause the failing consumer, and retry or delete the dead letters. To drop none, set overflow=reject on the
              topic that the alert names. Then give the topic that they come from overflow=reject and a size limit, toward
              which its dead letters count.
        - alert: FalconQMessagesLost
          expr: max by (namespace, job, topic) (falconq_topic_recently_lost_messages) > 0
          labels:
            severity: warning
          annotations:
            summary: The retention of {{ $labels.topic }} has dropped {{ $value }} messages that somebody still needed.
            description: >-
              In the last 15 minutes, a topic whose overflow drops messages has removed a dead letter, or a message that a
              consumer had not finished. The cluster can't bring these messages back, and may drop more. Messages that you
              purge don't trigger this alert.
            runbook: >-
              Set overflow=reject on the topic, so that it refuses new messages instead of dropping old ones, or raise its
              retention. Each consumer's field named lost counts the messages that it has missed. Start that consumer's
              workers, or delete the consumer if nobody uses it. If the topic is meant to drop what slow consumers have
              not read, silence this alert for that topic.
        - alert: FalconQTopicNearlyFull
          expr: max by (namespace, job, topic) (max_over_time(falconq_topic_fill_ratio[1m])) >= 0.8
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.topic }} has used {{ $value | humanizePercentage }} of its limit."
            description: >-
              For two minutes, the topic has used at least 80% of its retention limit or of its quota storedBytes. At the
              limit, new publishes get 429, but workers can still finish the jobs that were already accepted.
            runbook: >-
              Run falconq topic list to see whether messages, outcomes (the stored statuses and results of jobs) or dead
              letters take the room. If messages do, start more workers. If outcomes do, run falconq topic
              delete-outcomes. If dead letters do, retry or delete them. If you can free nothing, raise the limit,
              provided that the disks have room. The topic name (other) stands for all topics that have no metrics of
              their own. To find the full one among them, sort the topics by their fill level in FalconQ's own dashboard.
        - alert: FalconQDelayedNearlyFull
          expr: max by (namespace, job, shard) (max_over_time(falconq_delayed_fill_ratio[1m])) >= 0.8
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: Delayed messages have used {{ $value | humanizePercentage }} of their limit in {{ $labels.shard }}.
            description: >-
              For two minutes, delayed messages have used at least 80% of delayed_max, or those of one topic 80% of
              delayed_per_topic_max. At the limit, publishes with a delay get 429 delayed_full, and all others go on.
            runbook: >-
              Raise the limit on all nodes, and restart them one at a time. Or cancel delayed jobs that are no longer
              needed; the metric falconq_topic_delayed_messages shows which topics have them.
        - alert: FalconQWaitingForRoom
          expr: max by (namespace, job, topic, limit) (max_over_time(falconq_waiting_for_room[1m])) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: Accepted work waits for room in {{ $labels.topic }}, at the limit {{ $labels.limit }}.
            description: >-
              For five minutes, the limit that the alert names has refused forwards, results or runs of schedules,
              although they may exceed that limit by a reserve. The affected jobs keep their leases and don't fail, but
              they can't finish until there is room. More workers for those jobs would not help.
            runbook: >-
              If the workers of the full topic have stopped, start them. If dead letters fill the topic, retry or delete
              them. If the topic keeps its messages for a consumer that nobody uses, delete that consumer. Otherwise raise
              the limit that the alert names, which is the topic's retention, a quota of the topic or of the token that
              writes to it, or a setting of the nodes. If the limit is disk_low_bytes, free disk space instead, as
              described for FalconQDiskLow. FalconQ's own dashboard shows which consumer is waiting, and the error that it
              gets.
        - alert: FalconQLagNotShown
          expr: max by (namespace, job, shard) (falconq_consumer_unshown_consumers) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The metrics leave out the lag of {{ $value }} consumers.
            description: >-
              For five minutes, the metrics have lacked the lag of at least one consumer, so FalconQLagGrows can't fire
              for it. Measuring a consumer's lag takes one lookup for each priority of each partition, such as 30 lookups
              for ten partitions with three priorities. A scrape makes at most 20,000 lookups in all, and at most 500 for
              one consumer.
            runbook: >-
              Read the lag of the consumers that the metrics leave out from GET /v1/topics/{topic}/consumers. To reduce
              the number of lookups, delete consumers that nobody uses, or give new topics fewer partitions.
        - alert: FalconQUnknownOutcomes
          expr: sum by (namespace, job, shard) (increase(falconq_broker_unknown_outcomes_total[5m])) > 0
          labels:
            severity: warning
          annotations:
            summary: Clients were told that an outcome is unknown (504).
            description: >-
              In the last five minutes, at least one request timed out while its write was in progress. The client can't
              know whether that write took effect. Retrying a publish is safe with an Idempotency-Key, but can store the
              message twice without one.
            runbook: >-
              Check whether other alerts fire, such as FalconQLeaderChanges or FalconQSyncSlow, and handle those first. If
              none does, the clients' timeouts are too short for this load, so raise them.
        - alert: FalconQTwoProcesses
          expr: sum by (namespace, job, shard, instance) (increase(falconq_raft_refused_processes_total[5m])) > 0
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.instance }} refuses a second process under a member's name."
            description: >-
              At least once in the last five minutes, two processes have claimed to be the same member. The cluster
              records which disk each member has, and admits only the process with that disk. No data is lost, but the
              refused process never becomes ready.
            runbook: >-
              Read the log event second_process_refused, whose field peer names the member. Of the two processes with that
              name, stop the one that is not ready, and make sure that it does not start again. Look for that process in
              an old pod, or on a machine that was thought to be dead.
        - alert: FalconQOverloaded
          expr: sum by (namespace, job, shard) (rate(falconq_broker_refused_operations_total[5m])) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.shard }} refuses operations with 429, because too many are waiting to be committed."
            description: >-
              Writes arrive faster than the shard can commit them, so the writes that wait on a node have reached
              waiting_operations_max or waiting_bytes_max. Clients have to retry the refused requests.
            runbook: >-
              Spread the clients over all nodes, and publish in batches. Check whether slow disks (FalconQSyncSlow) or a
              lack of CPU time hold the shard back.
        - alert: FalconQRequestsFail
          expr: sum by (namespace, job) (rate(falconq_http_requests_total{status=~"5..",route!~"/readyz|/livez"}[5m])) / sum by (namespace, job) (rate(falconq_http_requests_total{route!~"/readyz|/livez"}[5m])) > 0.01
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: "{{ $value | humanizePercentage }} of all requests fail."
            description: >-
              For five minutes, more than 1% of the responses have been server errors. A request that got 503 had no
              effect, and one that got 504 may or may not have taken effect. A 500 means a bug.
            runbook: >-
              Look up the error code from the body of a failed response in docs/reference/errors.md. For 503, see
              FalconQNoLeader and FalconQNodeNotReady. For 500, read the error in the node's log.
        - alert: FalconQShardMissing
          expr: max by (namespace, job) (falconq_directory_shards) - count by (namespace, job) (count by (namespace, job, shard) (falconq_raft_current_term)) > 0
          for: 1m
          labels:
            severity: critical
          annotations:
            summary: "{{ $value }} shards have no node that can be scraped."
            description: >-
              For a minute, all members of at least one shard have been down or out of reach of Prometheus. The shard's
              topics may be unavailable, and the alerts that need its metrics can't fire.
            runbook: >-
              Run falconq shard list. If a shard does not respond, start its members. If all shards respond, add the
              members that Prometheus does not scrape to its scrape job.
        - alert: FalconQDirectoryCopyOld
          expr: min by (namespace, job, shard) (falconq_directory_copy_age_seconds) > 60
          for: 1m
          labels:
            severity: warning
          annotations:
            summary: "{{ $labels.shard }} has not heard from shard-0 for {{ $value | humanizeDuration }}."
            description: >-
              This shard's copy of the directory, which lists the shards, their families and the tokens, is more than 60
              seconds old. The shard still serves its topics, but it still accepts tokens that were revoked since it last
              heard from shard-0.
            runbook: >-
              Check that shard-0 has a leader, and that this shard can reach the addresses in its setting named directory.
              The event directory_unreachable in this shard's log gives the reason.
        - alert: FalconQFamiliesPaused
          expr: max by (namespace, job, shard) (falconq_families_moving) > 0
          for: 15m
          labels:
            severity: critical
          annotations:
            summary: A move has paused {{ $value }} families of {{ $labels.shard }} for 15 minutes.
            description: >-
              Requests for the topics of these families get 503 until the move is finished or aborted.
            runbook: >-
              Run falconq shard list, and follow its advice. Make sure that both the source and the target shard are
              running, or abort the move by repeating its falconq shard move command with --abort.
        - alert: FalconQMoveFailing
          expr: max by (namespace, job, state) (falconq_family_moves{state!="running"}) > 0
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The move of {{ $value }} families is in the state {{ $labels.state }}.
            description: >-
              For five minutes, a move to another shard has been in the state failed or retrying. The source shard still
              stores and serves the families.
            runbook: Run falconq shard list, which shows the reason. After fixing that cause, run falconq shard move again, or add --abort to that command to give the move up.
    - name: falconq-installation
      rules:
        - alert: FalconQCertificateExpiring
          expr: min by (namespace, job, instance) (falconq_certificate_expiry_timestamp_seconds) - time() < 21 * 86400
          for: 1h
          labels:
            severity: warning
          annotations:
            summary: A certificate of {{ $labels.instance }} or of its CA expires within 21 days.
            description: >-
              After that, clients and other nodes can't connect to this node.
            runbook: >-
              Run configure.sh with systemd, or helm upgrade with Helm, to renew the certificate. If falconq certs show says that it is the CA's,
              replace the CA.
        - alert: FalconQBackupFailed
          expr: >-
            node_systemd_unit_state{name="falconq-backup.service", state="failed"} == 1
            or (kube_cronjob_status_last_schedule_time{cronjob="falconq-backup"}
            unless kube_cronjob_status_last_successful_time{cronjob="falconq-backup"}
            >= kube_cronjob_status_last_schedule_time{cronjob="falconq-backup"}
            unless kube_cronjob_status_active{cronjob="falconq-backup"} > 0)
          for: 5m
          labels:
            severity: warning
          annotations:
            summary: The last scheduled backup has failed.
            description: >-
              This alert needs kube-state-metrics, or a node_exporter with its systemd collector on the machine that takes
              the backups.
            runbook: >-
              Read the log of the backup's job, or run journalctl -u falconq-backup. Fix the cause, and run the backup again.
        # Kubernetes lists no target for relays without pods, so their series `up` ends instead of becoming 0.
        - alert: FalconQOutboxStalled
          expr: >-
            max by (namespace, job) (falconq_outbox_oldest_age_seconds{job="falconq-outbox"}) > 60
            or (max by (namespace, job) (max_over_time(up{job="falconq-outbox"}[1d]))
            unless max by (namespace, job) (falconq_outbox_oldest_age_seconds{job="falconq-outbox"}))
          for: 2m
          labels:
            severity: critical
          annotations:
            summary: The rows of the outbox are not being published.
            description: >-
              A row has waited for more than a minute, or no relay can read the table. The rows are not lost. If you
              have removed the relays for good, this alert ends a day later.
            runbook: Start the relays if they are down. Otherwise their logs say why they can't publish.
        - alert: FalconQOutboxRowsRefused
          expr: max by (namespace, job) (falconq_outbox_refused_rows{job="falconq-outbox"}) > 0
          for: 2m
          labels:
            severity: warning
          annotations:
            summary: The cluster has refused {{ $value }} rows of the outbox.
            description: >-
              These rows stay in the table, with the reason in the column error.
            runbook: Correct each row and set its error to NULL, or delete it.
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
