"""Checks what the nodes store after a run against the responses that publishers got.

It finds messages that are lost, invented, duplicated, reordered or stored despite a refusal, gaps in the offsets, and
differences between nodes. Each node is compared with the one that has the most messages, and only that one is checked
further. Topics that were deleted during the run are left to `reading.py`.
"""

from array import array
from collections.abc import Iterator

from chaos.judge.operations import NEVER, Anomaly, History, Publish, Stored


def judge_stored(history: History) -> Iterator[Anomaly]:
    """Yields all anomalies of the stored messages."""
    yield from _digests(history)
    found: dict[int, tuple[str, int, int]] = {}
    longest: dict[tuple[str, int], Stored] = {}
    deleted = {deletion.topic for deletion in history.deletions}
    for (topic, partition), nodes in sorted(history.stored.items()):
        if topic in deleted:
            continue
        reference = max(nodes.values(), key=lambda stored: len(stored.offsets))
        longest[topic, partition] = reference
        yield from _differences(history, topic, partition, nodes, reference)
        yield from _gaps(topic, partition, reference)
        yield from _contents(history, topic, partition, reference, found)
        yield from _order(history, topic, partition, reference)
    yield from _acknowledged(history, found, longest, deleted)


def _digests(history: History) -> Iterator[Anomaly]:
    yield from (Anomaly("not_whole", detail) for detail in history.not_whole)
    for moment, digests in history.digests.items():
        if len(set(digests.values())) > 1:
            lines = tuple(f"{node}: {digest}" for node, digest in sorted(digests.items()))
            yield Anomaly("stores_differ", f"the nodes' stores differ at one applied index, after {moment}", lines)


def _differences(
    history: History, topic: str, partition: int, nodes: dict[str, Stored], reference: Stored
) -> Iterator[Anomaly]:
    whose = next(node for node, stored in nodes.items() if stored is reference)
    for node, stored in nodes.items():
        if stored.offsets == reference.offsets and stored.values == reference.values:
            if stored.levels != reference.levels:
                yield Anomaly("stores_differ", f"{topic}/{partition}: {node} and {whose} have messages on other levels")
            continue
        there = dict(zip(stored.offsets, stored.values, strict=True))
        for offset, value in zip(reference.offsets, reference.values, strict=True):
            other = there.get(offset)
            if other is None:
                publish = history.publishes.get(value)
                lines = (history.describe_publish(publish),) if publish is not None else ()
                yield Anomaly(
                    "lost_on_one_node",
                    f"{topic}/{partition}: {whose} has {value} at offset {offset}, {node} has nothing there",
                    lines,
                )
            elif other != value:
                yield Anomaly(
                    "offset_with_two_values",
                    f"{topic}/{partition}: offset {offset} is {value} on {whose} and {other} on {node}",
                    _describe(history, value, other),
                )


def _gaps(topic: str, partition: int, stored: Stored) -> Iterator[Anomaly]:
    offsets = stored.offsets
    if not offsets or offsets == array("q", range(offsets[0], offsets[0] + len(offsets))):
        return
    for place in range(1, len(offsets)):
        before, after = offsets[place - 1], offsets[place]
        if after == before and stored.values[place] != stored.values[place - 1]:
            yield Anomaly("offset_with_two_values", f"{topic}/{partition}: offset {after} is there twice")
        elif after != before + 1:
            yield Anomaly("gap", f"{topic}/{partition}: offset {after} comes after {before}")


def _contents(
    history: History, topic: str, partition: int, stored: Stored, found: dict[int, tuple[str, int, int]]
) -> Iterator[Anomaly]:
    """Checks that each stored message was published to this topic, was not refused, and is stored once."""
    publishes = history.publishes
    where = (topic, partition)
    levels = stored.levels
    for place, (offset, value) in enumerate(zip(stored.offsets, stored.values, strict=True)):
        publish = publishes.get(value)
        if publish is None or publish.topic != topic:
            if publish is None or history.dead_letters.get(publish.topic) != topic:
                lines = () if publish is None else (history.describe_publish(publish),)
                yield Anomaly("phantom", f"{topic}/{partition}: nobody published {value}, at offset {offset}", lines)
            continue
        if publish.failed:
            yield Anomaly(
                "failure_took_effect",
                f"{topic}/{partition}: {value} was refused but is stored at offset {offset}",
                (history.describe_publish(publish),),
            )
        earlier = found.setdefault(value, (*where, offset))
        if earlier != (topic, partition, offset):
            yield Anomaly(
                "duplicate" if publish.keyed else "appended_twice",
                f"{topic}/{partition}: {value} is stored at offset {offset} and at {earlier}",
                (history.describe_publish(publish),),
            )
        elif publish.level not in (levels[place], -1):
            yield Anomaly(
                "wrong_level",
                f"{topic}/{partition}: {value} was published to level {publish.level} and is on {levels[place]}",
                (history.describe_publish(publish),),
            )


def _order(history: History, topic: str, partition: int, stored: Stored) -> Iterator[Anomaly]:
    """Checks that no message precedes one that was acknowledged before it was sent."""
    earliest: Publish | None = None
    earliest_end = NEVER
    of_producer: dict[int, Publish] = {}
    publishes = history.publishes
    for value in reversed(stored.values):
        publish = publishes.get(value)
        if publish is None or publish.topic != topic:
            continue
        start, end = publish.start, publish.end
        own = of_producer.get(publish.p)
        if own is not None and own.end is not None and own.end < start:
            yield _misplaced(history, "order_of_producer", topic, partition, publish, own)
        elif earliest is not None and earliest_end < start:
            yield _misplaced(history, "order_in_real_time", topic, partition, publish, earliest)
        if end is None:
            continue
        if end < earliest_end:
            earliest, earliest_end = publish, end
        if own is None or own.end is None or end < own.end:
            of_producer[publish.p] = publish


def _misplaced(history: History, code: str, topic: str, partition: int, publish: Publish, witness: Publish) -> Anomaly:
    return Anomaly(
        code,
        f"{topic}/{partition}: {publish.v} precedes {witness.v}, which was acknowledged before {publish.v} was sent",
        (history.describe_publish(witness), history.describe_publish(publish)),
    )


def _acknowledged(
    history: History, found: dict[int, tuple[str, int, int]], longest: dict[tuple[str, int], Stored], deleted: set[str]
) -> Iterator[Anomaly]:
    """Checks that each acknowledged message is stored at the partition and offset of its response."""
    answered: dict[tuple[str, int], set[int]] = {}
    for value, publish in history.publishes.items():
        if publish.end is None:
            continue
        if publish.other_offset >= 0:
            yield Anomaly(
                "duplicate",
                f"{value} was acknowledged with offset {publish.offset} and with {publish.other_offset}",
                (history.describe_publish(publish),),
            )
        if publish.topic in deleted:
            continue
        place = found.get(value)
        if place is not None and place[1] == publish.partition and place[2] == publish.offset:
            continue
        where = (publish.topic, publish.partition)
        if where not in longest:
            if not longest:
                offsets = answered.setdefault(where, set())
                if publish.offset >= 0 and publish.offset in offsets:  # A delayed message has no offset yet.
                    yield _two_values(history, publish, None)
                offsets.add(publish.offset)
                continue
            yield Anomaly(
                "lost_tail", f"{value} is lost with its whole partition", (history.describe_publish(publish),)
            )
            continue
        stored = longest[where]
        holder = _value_at(stored, publish.offset)
        if place is not None or holder is not None:
            yield _two_values(history, publish, holder)
        if place is None:
            yield _lost(history, publish, stored)


def _two_values(history: History, publish: Publish, holder: int | None) -> Anomaly:
    return Anomaly(
        "offset_with_two_values",
        f"{publish.topic}/{publish.partition}: {publish.v} was acknowledged with offset {publish.offset}, which "
        + ("was acknowledged twice" if holder is None else f"holds {holder}"),
        _describe(history, publish.v, *(() if holder is None else (holder,))),
    )


def _lost(history: History, publish: Publish, stored: Stored) -> Anomaly:
    if not stored.offsets or publish.offset > stored.offsets[-1]:
        code = "lost_tail"
    else:
        code = "lost_prefix" if publish.offset < stored.offsets[0] else "lost_middle"
    summary = (
        f"{publish.topic}/{publish.partition}: {publish.v} was acknowledged at offset {publish.offset} and is gone"
    )
    return Anomaly(code, summary, (history.describe_publish(publish),))


def _value_at(stored: Stored, offset: int) -> int | None:
    if not stored.offsets:
        return None
    place = offset - stored.offsets[0]
    if 0 <= place < len(stored.offsets) and stored.offsets[place] == offset:
        return stored.values[place]
    return None


def _describe(history: History, *values: int) -> tuple[str, ...]:
    publishes = [history.publishes[value] for value in values if value in history.publishes]
    return tuple(history.describe_publish(publish) for publish in sorted(publishes, key=lambda publish: publish.start))
