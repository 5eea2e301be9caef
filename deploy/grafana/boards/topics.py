"""Topics and their consumers, by priority: what comes in, what waits, and what goes wrong."""

from deploy.grafana.board import Board, Choice
from deploy.grafana.panels import LARGEST, Panel, highest, largest, of, of_all_shards, quantile, rate, total

CHOSEN = ',topic=~"$topic"'
FAILED = f"rate({of('falconq_consumer_failed_deliveries_total', CHOSEN)}[$__rate_interval])"


def percentiles(metric: str) -> dict[str, str]:
    """The curves of the queues with the longest durations. An idle queue has no number, and `> 0` leaves it out."""
    return {
        f"{{{{topic}}}} {{{{consumer}}}}, {name}": largest(
            f"{quantile(share, metric, 'topic, consumer, ', CHOSEN)} > 0"
        )
        for name, share in (("median", 0.5), ("95th percentile", 0.95))
    }


TRAFFIC = [
    Panel(
        "Published, by topic",
        {"{{topic}}": largest(rate("falconq_topic_published_messages_total", "topic", CHOSEN))},
        "The busiest topics. Topics beyond `metrics_topics_max` are added up as (other).",
        "ops",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Published, by priority",
        {"{{priority}}": rate("falconq_topic_published_messages_total", "priority", CHOSEN)},
        "If most messages are urgent, none is: priorities help when the highest ones are few.",
        "ops",
        alerts=("FalconQOverloaded",),
    ),
    Panel(
        "Delivered, by topic",
        {"{{topic}}": largest(rate("falconq_topic_delivered_messages_total", "topic", CHOSEN))},
        "Each consumer counts. A topic that is missing here and is published to has no consumer that works.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Delivered, by priority",
        {"{{priority}}": rate("falconq_topic_delivered_messages_total", "priority", CHOSEN)},
        "Under load, strict topics deliver high priorities first, and weighted ones each its share.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
]
KEPT = [
    Panel(
        "Messages kept",
        {"{{topic}} {{priority}}": largest(highest("falconq_topic_stored_messages", "topic, priority", CHOSEN))},
        "The largest ones. A message stays until every consumer has finished it, or longer in an ordinary topic.",
        alerts=("FalconQDiskLow",),
    ),
    Panel(
        "Size",
        {"{{topic}}": largest(highest("falconq_topic_stored_bytes", "topic", CHOSEN))},
        "The largest topics, with their delayed messages and the outcomes of their jobs.",
        "bytes",
        alerts=("FalconQDiskLow",),
    ),
    Panel(
        "Age of the oldest message kept",
        {"{{topic}} {{priority}}": largest(highest("falconq_topic_oldest_age_seconds", "topic, priority", CHOSEN))},
        "It exceeds the topic's retention while a consumer has not finished that message.",
        "s",
        alerts=("FalconQDiskLow",),
    ),
    Panel(
        "Delayed messages",
        {"{{topic}}": largest(highest("falconq_topic_delayed_messages", "topic", CHOSEN))},
        "They wait for the time when they are due, by log time.",
        alerts=("FalconQDelayedNearlyFull", "FalconQLogTimeDiffers"),
    ),
]
EXPIRY = f"min by (topic) ({of('falconq_topic_dead_letter_expiry_seconds', CHOSEN)})"
ROOM = [
    Panel(
        "Fill level",
        {"{{topic}}": largest(highest("falconq_topic_fill_ratio", "topic", CHOSEN))},
        "Only topics that refuse publishes at a limit appear. Accepted work can take them beyond 100%.",
        "percentunit",
        alerts=("FalconQTopicNearlyFull",),
    ),
    Panel(
        "Waiting for room",
        {
            "{{topic}}, {{limit}}": largest(highest("falconq_waiting_for_room", "topic, limit", CHOSEN)),
            "consumer {{topic}} {{consumer}}": largest(
                highest("falconq_consumer_is_waiting_for_room", "topic, consumer", CHOSEN) + " > 0"
            ),
        },
        "A topic appears with the limit that holds back accepted work, and so does each consumer whose forwards wait.",
        alerts=("FalconQWaitingForRoom",),
    ),
    Panel(
        "Lost in the last 15 minutes",
        {"{{topic}}": largest(highest("falconq_topic_recently_lost_messages", "topic", CHOSEN))},
        "A topic appears if its retention has dropped unfinished messages or dead letters.",
        alerts=("FalconQMessagesLost",),
    ),
    Panel(
        "Lost dead letters",
        {"{{topic}}": largest(highest("falconq_topic_lost_dead_letters", "topic", CHOSEN))},
        "All that each dead-letter topic has ever dropped while it had no consumer. It should stay at 0.",
        alerts=("FalconQMessagesLost",),
    ),
    Panel(
        "Time until a dead letter expires",
        {"{{topic}}": f"bottomk({LARGEST}, {EXPIRY})"},
        "A dead-letter topic that drops by age appears while it has a letter that nobody has handled.",
        "s",
        alerts=("FalconQDeadLettersExpire",),
    ),
    Panel(
        "Fill level of dead letters",
        {"{{topic}}": largest(highest("falconq_topic_dead_letter_fill_ratio", "topic", CHOSEN))},
        "Only dead-letter topics that drop by size appear. At 100%, each new letter pushes out the oldest one.",
        "percentunit",
        alerts=("FalconQDeadLettersNearlyFull",),
    ),
]
CONSUMERS = [
    Panel(
        "Wait time",
        percentiles("falconq_consumer_job_wait_seconds"),
        "From when a job is due until its first try. If it rises, the queue needs more workers or a higher rate.",
        "s",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Run time",
        percentiles("falconq_consumer_job_run_seconds"),
        "From the start of a handler until its end.",
        "s",
        alerts=("FalconQLongJob",),
    ),
    Panel(
        "Messages left",
        {
            "{{topic}} {{consumer}} {{priority}}": largest(
                highest("falconq_consumer_lag_messages", "topic, consumer, priority", CHOSEN)
            )
        },
        "The largest ones. A consumer that keeps up comes back to 0; one that only rises needs more workers.",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "How long the oldest of them waits",
        {
            "{{topic}} {{consumer}} {{priority}}": largest(
                highest("falconq_consumer_oldest_age_seconds", "topic, consumer, priority", CHOSEN)
            )
        },
        "The best number to scale workers by. Low priorities wait for higher ones.",
        "s",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "In flight",
        {
            "{{topic}} {{consumer}} {{priority}}": largest(
                highest("falconq_consumer_in_flight_messages", "topic, consumer, priority", CHOSEN)
            )
        },
        "Leased to workers, or waiting for redelivery. If nothing is acknowledged meanwhile, workers hang.",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Due jobs that no worker takes",
        {"{{topic}} {{consumer}}": largest(highest("falconq_consumer_unattended_messages", "topic, consumer", CHOSEN))},
        "A queue appears while jobs are due, and no worker has taken one for a minute.",
        alerts=("FalconQNoWorkers",),
    ),
    Panel(
        "Not shown one by one",
        {
            "topics added up": of_all_shards("falconq_topic_summed_topics"),
            "consumers added up": of_all_shards("falconq_consumer_summed_consumers"),
            "consumers left out": of_all_shards("falconq_consumer_unshown_consumers"),
        },
        "(other) has what is added up. `metrics_topics_max` and `metrics_consumers_max` are the limits.",
        alerts=("FalconQLagNotShown",),
    ),
]
SETTLED = [
    Panel(
        "Failed deliveries",
        {"{{topic}} {{consumer}}": largest(f"max by (topic, consumer) ({FAILED})")},
        "Nacks, rejections and expired leases. `falconq consumer show` has a consumer's last errors.",
        "ops",
        alerts=("FalconQConsumerFailing",),
    ),
    Panel(
        "Failing consumers",
        {"{{topic}} {{consumer}}": largest(highest("falconq_consumer_is_failing", "topic, consumer", CHOSEN))},
        "A consumer is at 1 while at least half of its deliveries fail, or its last five did.",
        alerts=("FalconQConsumerFailing",),
    ),
    Panel(
        "Consumers that are behind",
        {"{{topic}} {{consumer}}": largest(highest("falconq_consumer_is_behind", "topic, consumer", CHOSEN))},
        "A consumer is at 1 while its backlog grows, or will last for more than 15 minutes.",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Rate-limited consumers",
        {"{{topic}} {{consumer}}": largest(highest("falconq_consumer_is_rate_limited", "topic, consumer", CHOSEN))},
        "A consumer is at 1 while its workers take all that its rates allow. More workers would not help it.",
        alerts=("FalconQRateTooLow",),
    ),
    Panel(
        "Unusually long jobs",
        {"{{topic}} {{consumer}}": largest(highest("falconq_consumer_long_job_seconds", "topic, consumer", CHOSEN))},
        "A consumer appears while its oldest job has run for `long_job_ms`, and far longer than its jobs usually do.",
        "s",
        alerts=("FalconQLongJob",),
    ),
    Panel(
        "Schedules that keep skipping",
        {
            "{{topic}} {{schedule}}": largest(
                highest("falconq_schedule_runs_skipped_in_a_row", "topic, schedule", CHOSEN)
            )
        },
        "A schedule appears once it has skipped three runs in a row, because its last job is not settled.",
        alerts=("FalconQScheduleSkipping",),
    ),
    Panel(
        "Runs of schedules",
        {"{{outcome}}": rate("falconq_schedule_runs_total", "outcome")},
        "Missed runs follow an outage. `falconq schedule show` tells why a run was refused, or waits for room.",
        "ops",
        alerts=("FalconQScheduleRefused",),
    ),
    Panel(
        "Acknowledged",
        {"{{topic}}": largest(rate("falconq_topic_acked_messages_total", "topic", CHOSEN))},
        "By workers with leases. Reads with `autoCommit` and the older `consume` acknowledge nothing.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Redelivered",
        {"{{topic}}": largest(rate("falconq_topic_redelivered_messages_total", "topic", CHOSEN))},
        "Few. Many mean that workers fail, or take longer than their leases.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
    Panel(
        "Moved to dead letters",
        {"{{topic}}": largest(rate("falconq_topic_dead_letters_total", "topic", CHOSEN))},
        "Workers failed at these as often as the topic allows, or rejected them. "
        "`falconq job list TOPIC --status dead` has the reasons.",
        "ops",
        alerts=("FalconQDeadLetters",),
    ),
    Panel(
        "Why leases ended",
        {
            "acknowledged": total("falconq_acked_messages_total"),
            "returned (nack)": total("falconq_nacked_messages_total"),
            "rejected": total("falconq_rejected_messages_total"),
            "expired": total("falconq_expired_leases_total"),
        },
        "Of all topics. Expired leases are those of workers that died or took too long.",
        "ops",
        alerts=("FalconQLagGrows",),
    ),
]
BOARD = Board(
    "topics",
    "FalconQ: topics and priorities",
    {
        "Traffic": TRAFFIC,
        "What topics keep": KEPT,
        "Room and losses": ROOM,
        "Consumers": CONSUMERS,
        "What became of deliveries": SETTLED,
    },
    (Choice("topic", "Topic", "falconq_topic_acked_messages_total"),),
)
