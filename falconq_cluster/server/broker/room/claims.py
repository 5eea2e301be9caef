"""Finds the credit of a write, which is the room that it frees by settling or replacing jobs.

The credit counts toward the limits that a node checks before it proposes: a token's quotas and low disks. Finding it
takes reads of the store, so that is done only when a write does not fit without it.
"""

from collections.abc import Iterable

from falconq_cluster.server.broker.api.publish import PublishBatch
from falconq_cluster.server.machine.commands.append import Append, AppendMany, AppendUnique
from falconq_cluster.server.machine.commands.codec import ClientOperation
from falconq_cluster.server.machine.commands.consumers import Redrive
from falconq_cluster.server.machine.commands.deliver import AckAndAppend
from falconq_cluster.server.machine.commands.edit import RedriveFromQueue, RedriveInOrder, RedriveMessage
from falconq_cluster.server.machine.format.records import iter_records
from falconq_cluster.server.machine.room.rule import Claim, Depth
from falconq_cluster.server.machine.views.topics import Views

LOOKUPS_MAX = 100
"""At most this many of a batch's unique keys are looked up, to find the room that replacing their jobs frees."""


def claim_of_batch(views: Views, batch: PublishBatch) -> Claim:
    """Returns the batch's claim on room, including the room that it frees by settling or replacing jobs."""
    if batch.source is not None and batch.leases:
        return views.claim_of_forward(*batch.source, batch.leases, batch.claim)
    unique = {
        (each.unique.unique_key, batch.partition_keys[at]): None
        for at, each in batch.options.items()
        if each.unique is not None
    }
    return _of_replacements(views, batch.topic, list(unique)[:LOOKUPS_MAX], batch.claim)


def disk_depth_allowed(views: Views, operation: ClientOperation, claim: Claim, mark_bytes: int) -> Depth:
    """Returns how far into the disks' reserve this operation may write.

    A disk is low if it has less than `mark_bytes` free.
    """
    if isinstance(operation, Redrive | RedriveMessage | RedriveInOrder | RedriveFromQueue):
        # A redrive may use the whole reserve, because it deletes the dead letter that it copies, and the job can end
        # only if it is retried.
        return Depth.LAST_RESERVE
    written: ClientOperation = operation
    if isinstance(operation, AckAndAppend):
        claim = views.claim_of_forward(operation.topic, operation.consumer, operation.leases, claim)
        written = operation.append
    elif isinstance(operation, AppendUnique):
        partition_key = next(iter_records(operation.parts[0].records)).key
        claim = _of_replacements(views, operation.topic, [(operation.unique_key, partition_key)], claim)
    parts = written.parts if isinstance(written, AppendMany) else [written] if isinstance(written, Append) else []
    added = sum(len(part.records) for part in parts)
    # Delayed messages count for every write. Disks have no room beyond their reserve, so a stage whose jobs delay
    # themselves could otherwise take all of it.
    return claim.depth_allowed(mark_bytes, views.sizes(written.topic).backlog, added, claim.freed_bytes)


def _of_replacements(views: Views, topic: str, unique_keys: Iterable[tuple[str, str | None]], claim: Claim) -> Claim:
    """Each unique key comes with its partition key."""
    sizes = [size for key in unique_keys if (size := views.waiting_size(topic, *key))]
    return claim.freeing(topic, len(sizes), sum(sizes)) if sizes else claim
