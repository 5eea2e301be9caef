"""Response bodies of the activity routes. Field names are the HTTP contract: they are added, and never renamed."""

from __future__ import annotations

from typing import Annotated

import msgspec

from falconq_cluster.broker.api.activity import RATE_WINDOW_MS, SILENCE_MS, Status
from falconq_cluster.gateway.declarations import describe

_MEAN = f"per second, over the last {RATE_WINDOW_MS // 1000} s."

PublishRate = Annotated[float, describe(f"Messages published {_MEAN}")]
DeliveryRate = Annotated[float, describe(f"First deliveries {_MEAN} Retries are not counted.")]
AckRate = Annotated[float, describe(f"Messages acknowledged, or committed on delivery, {_MEAN}")]
Backlog = Annotated[int, describe("Messages that wait for their first delivery or for a retry.")]
InFlight = Annotated[int, describe("Messages that workers hold under a lease.")]
Matching = Annotated[int, describe("Number of rows on all pages together.")]


class ActivityCounts(msgspec.Struct, rename="camel"):
    """Counts and rates of some topics. Consumers count only where the token has the role `consume`."""

    publish_rate: PublishRate = 0
    delivery_rate: DeliveryRate = 0
    ack_rate: AckRate = 0
    backlog: Backlog = 0
    in_flight: InFlight = 0
    stored: Annotated[int, describe("Stored messages.")] = 0
    stored_bytes: Annotated[int, describe("Size of the stored messages.")] = 0
    delayed: Annotated[int, describe("Messages that wait for their due time.")] = 0
    dead_letters: Annotated[int, describe("Dead letters.")] = 0
    topics: Annotated[int, describe("Number of topics.")] = 0
    consumers: Annotated[int, describe("Number of consumers.")] = 0
    needing_attention: Annotated[int, describe("Number of consumers with `needsAttention`.")] = 0


class ActivityPoint(msgspec.Struct, frozen=True, rename="camel"):
    """One interval of the history: five seconds, or more in a cluster with very many topics."""

    at: Annotated[str, describe("End of the interval.", format="date-time")]
    publish_rate: Annotated[float, describe("Messages published per second.")]
    delivery_rate: Annotated[float, describe("First deliveries per second.")]
    ack_rate: Annotated[float, describe("Acknowledgements per second.")]
    backlog: Backlog


class ActivityReport(msgspec.Struct, frozen=True, rename="camel"):
    """Totals and their history."""

    read_at: Annotated[str, describe("When the node read these numbers.", format="date-time")]
    totals: Annotated[ActivityCounts, describe("The current totals.")]
    history: Annotated[list[ActivityPoint], describe("Up to 15 minutes since this node started, the oldest first.")]
    history_complete: Annotated[bool, describe("False if `history_series_max` left something out of the history.")]
    roles: Annotated[dict[str, list[str]], describe("Role -> patterns of the topics for which the caller has it.")]


class TopicActivityRow(msgspec.Struct, frozen=True, rename="camel"):
    """A topic with its counts and rates."""

    topic: Annotated[str, describe("Topic name.")]
    partitions: Annotated[int, describe("Number of partitions.")]
    holds_dead_letters: Annotated[bool, describe("Whether it is a dead-letter topic or queue.")]
    totals: Annotated[ActivityCounts, describe("Its counts and rates.")]
    is_sqs_queue: Annotated[bool, describe("Whether it is an SQS queue.")]


class TopicActivityPage(msgspec.Struct, frozen=True):
    """One page of topics."""

    topics: Annotated[list[TopicActivityRow], describe("The topics on this page.")]
    total: Matching


class ConsumerActivityRow(msgspec.Struct, frozen=True, rename="camel"):
    """A consumer with its rates and the state of its workers."""

    topic: Annotated[str, describe("Topic name.")]
    consumer: Annotated[str, describe("Consumer name.")]
    status: Annotated[
        Status,
        describe(
            f"`no_workers`: no lease is open, and nobody has pulled or waited on any node for {SILENCE_MS // 1000} s. "
            "`stalled`: it has workers and a backlog, and has settled nothing for as long. "
            "`failing`: most of its recent deliveries have failed. "
            "`rate_limited`: its workers take all that its `rate` or `ratePerKey` allows."
        ),
    ]
    needs_attention: Annotated[bool, describe("Whether it is failing, or its backlog will last over 15 minutes.")]
    backlog: Backlog
    in_flight: InFlight
    delivery_rate: DeliveryRate
    ack_rate: AckRate
    failure_rate: Annotated[float, describe(f"Failed deliveries {_MEAN}")]
    backlog_rate: Annotated[float, describe(f"Growth of the backlog {_MEAN} It is negative while the backlog shrinks.")]
    catch_up_ms: Annotated[int | None, describe("Estimated time until the backlog is gone, while workers shrink it.")]
    last_pull_at: Annotated[
        str | None,
        describe("When a worker last pulled or waited, to a few seconds; null if none has.", format="date-time"),
    ]
    oldest_age_ms: Annotated[int | None, describe("Age of the oldest message of the backlog; null without one.")]


class ConsumerActivityPage(msgspec.Struct, frozen=True):
    """One page of consumers."""

    consumers: Annotated[list[ConsumerActivityRow], describe("The consumers on this page.")]
    total: Matching
