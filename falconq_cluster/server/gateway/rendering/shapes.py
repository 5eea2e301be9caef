"""The response bodies that several resources share. Any other body is in the module of its route.

For all of them:
- Field names are the HTTP contract: fields are added, never renamed or removed.
- Every struct and field has a description, which /v1/openapi.json shows.
"""

from collections.abc import Sequence
from typing import Annotated, Any, Literal

import msgspec

from falconq_cluster.server.broker.api.deliveries import REASONS
from falconq_cluster.server.gateway.declarations import describe, reference
from falconq_cluster.server.gateway.rendering.jobs import JobAddressAnswer
from falconq_cluster.server.machine.views.history import Missing

COMMITTED = "message committed"
Headers = Annotated[
    msgspec.Raw,
    describe("Message headers as published.", type=["object", "null"], additionalProperties={"type": "string"}),
]


class PublishAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """The message is on the disks of a majority, at this position.

    The position is null for a repeated producer sequence when only a later sequence is remembered.
    """

    status: Annotated[str, describe("Outcome of the request.", const=COMMITTED)]
    topic: Annotated[str, describe("Topic name.")]
    partition: Annotated[int | None, describe("Partition number.")] = msgspec.field(name="partitionID")
    offset: Annotated[int | None, describe("Offset in its partition; null while the message is delayed.")]
    priority: Annotated[str | None, describe("Name of its priority level.")]
    level: Annotated[int | None, describe("Number of its priority level; 0 is the least urgent.")]
    id: Annotated[str | None, describe("Permanent message id.")]
    index: Annotated[int, describe("Log index of the append; for a duplicate without a position, that of the retry.")]
    timestamp: Annotated[str | None, describe("Time of the append, by the cluster's clock.", format="date-time")]
    duplicate: Annotated[
        bool,
        describe(
            "Whether this was a duplicate: an earlier publish with the same key or sequence appended the message."
        ),
    ]
    due_at: Annotated[
        str | None,
        describe("When it enters its level and gets its offset; null if it was not delayed.", format="date-time"),
    ]
    unique: Annotated[
        Literal["created", "kept", "replaced"] | msgspec.UnsetType,
        describe("What a publish with a `uniqueKey` has done. Unless it is `created`, `id` is an earlier job's."),
    ] = msgspec.UNSET


class MessageAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A stored message."""

    id: Annotated[str, describe("Permanent message id.")]
    message: Annotated[msgspec.Raw, describe("The JSON body, byte for byte as published.")]
    priority: Annotated[str, describe("Name of its priority level.")]
    level: Annotated[int, describe("Number of its priority level; 0 is the least urgent.")]
    offset: Annotated[int, describe("Offset in its partition.")]
    partition: Annotated[int, describe("Partition number.")] = msgspec.field(name="partitionID")
    timestamp: Annotated[str, describe("Time of the append, by the cluster's clock.", format="date-time")]
    headers: Headers
    partition_key: Annotated[str | None, describe("Key that determined its partition.")]
    delivery_count: Annotated[int, describe("Number of deliveries to the consumer, including this one.")]


class MissingAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """A partition from which messages after the requested position have been removed."""

    partition: Annotated[int, describe("Partition number.")] = msgspec.field(name="partitionID")
    whole_from: Annotated[int, describe("The offset from which on no message is missing.")]


def shown_missing(missing: Sequence[Missing]) -> list[MissingAnswer] | msgspec.UnsetType:
    return [MissingAnswer(*each) for each in missing] or msgspec.UNSET


class BatchAnswer(msgspec.Struct, frozen=True, rename="camel"):
    """Messages of a topic; for several partitions, partition, offsets and cursor are null."""

    consumer: Annotated[str | None, describe("Consumer name; null in a peek.")] = msgspec.field(name="consumerID")
    topic: Annotated[str, describe("Topic name.")]
    partition: Annotated[int | None, describe("Partition that the request named, or the only one.")] = msgspec.field(
        name="partitionID"
    )
    messages: Annotated[
        list[MessageAnswer], describe("Messages in order of delivery; in a peek, in the requested order.")
    ]
    count: Annotated[int, describe("Number of messages.")]
    start_offset: Annotated[
        int | None, describe("Lowest offset undelivered before this request; in a peek, lowest offset read.")
    ]
    next_offset: Annotated[
        int | None, describe("Lowest offset still undelivered; in a peek, first offset of the next page.")
    ]
    cursor: Annotated[
        dict[str, int] | None, describe("For each level, the offset after its last delivered message; null in a peek.")
    ]
    pending: Annotated[
        dict[str, int] | None, describe("For each level, the number of undelivered messages; null in a peek.")
    ]
    following: Annotated[
        int | None, describe("In a peek, value of `offset` for the next page; null on the last page.")
    ] = msgspec.field(name="next")
    reason: Annotated[
        str | None, describe("Why there are no messages; null if there are, and in a peek.", enum=[*REASONS, None])
    ]
    missing: Annotated[
        list[MissingAnswer] | msgspec.UnsetType,
        describe("Only in a peek from an offset or a time, and only if messages after that have been removed."),
    ] = msgspec.UNSET


class Problem(msgspec.Struct, frozen=True):
    """An error: the members of RFC 9457 section 3.1, and FalconQ's own."""

    type: Annotated[str, describe("URN of the error: `urn:falconq:problem:` and the code.")]
    title: Annotated[str, describe("Short text for the code.")]
    status: Annotated[int, describe("The HTTP status.")]
    detail: Annotated[str, describe("Explanation for people: what was refused, its value, and what to do.")]
    code: Annotated[str, describe("Error code for programs; never renamed.")]
    retryable: Annotated[bool, describe("Whether the request was not applied and may succeed if retried.")]
    message: Annotated[str, describe("The same as `detail`.")]
    details: Annotated[
        dict[str, Any],
        describe("Further data, such as `field`, the refused field, or `mistakes`, a list of `field` and `detail`."),
    ]
    job_status: Annotated[
        str | msgspec.UnsetType,
        describe("With a lookup's `message_not_found`, what is known of the job.", enum=["expired", "unknown"]),
    ] = msgspec.field(name="jobStatus", default=msgspec.UNSET)


class RangeAnswer(msgspec.Struct, frozen=True):
    """Consecutive messages of a batch."""

    partition: Annotated[int, describe("Partition number.")] = msgspec.field(name="partitionID")
    priority: Annotated[str, describe("Name of their priority level.")]
    offset: Annotated[int, describe("Offset of the first message; the others follow it.")]
    count: Annotated[int, describe("Number of messages.")]
    id: Annotated[str, describe("Id of the first message; the number after the dot rises by one for each next.")]


class BatchResultsAnswer(msgspec.Struct, rename="camel", frozen=True):
    """The outcome of a batch: one result per message or, with `Prefer: return=minimal`, ranges of positions."""

    results: Annotated[
        list[Annotated[Any, describe("", anyOf=[reference(PublishAnswer), reference(Problem)])]] | msgspec.UnsetType,
        describe("One result per message, in their order: a publish response or a problem."),
    ] = msgspec.UNSET
    count: Annotated[int | msgspec.UnsetType, describe("Number of messages; all are stored.")] = msgspec.UNSET
    ranges: Annotated[list[RangeAnswer] | msgspec.UnsetType, describe("Positions of the messages.")] = msgspec.UNSET
    final_job: Annotated[JobAddressAnswer | msgspec.UnsetType, describe("The final job of a forward.")] = msgspec.UNSET
