"""Checks what consumers received against what was published and acknowledged.

It finds redeliveries after an ack, overlapping leases, priority inversions, undelivered messages and wrong dead
letters. It reports only what a client can be sure of: an operation takes effect at some time between its request and
its response. A lease is certain for only nine tenths of its duration, because the cluster's clock runs up to 5 % fast
while it catches up with the wall clock.
"""

from bisect import bisect_left
from collections import defaultdict
from collections.abc import Iterator
from itertools import pairwise

from chaos.judge.operations import NEVER, Anomaly, Fetch, History

LEASE_CERTAIN_TENTHS = 9
MILLISECOND = 1_000_000

Row = list[int]
"""A delivered message: [partition, offset, value, level, delivery count, lease]. Only a pull has the last."""
Group = tuple[str, str]
"""A topic and a consumer."""
Delivery = tuple[Fetch, Row]
ByOffset = dict[tuple[int, int], list[Delivery]]
"""Maps a partition and an offset to the deliveries of that message."""


def judge_delivered(history: History) -> Iterator[Anomaly]:
    """Yields all anomalies of deliveries."""
    groups: dict[Group, list[Fetch]] = defaultdict(list)
    for fetch in history.fetches:
        groups[fetch.topic, fetch.consumer].append(fetch)
    for group, fetches in sorted(groups.items()):
        fetches.sort(key=lambda fetch: fetch.start)
        _backdate_retries(fetches)
        by_offset = _group_deliveries(fetches)
        yield from _contents(history, group[0], by_offset)
        yield from _attempts(history, fetches)
        yield from _redelivered(history, group, by_offset)
        yield from _leased_twice(history, group, by_offset)
        if history.policies.get(group[0], "strict") == "strict":
            yield from _inverted(history, fetches, by_offset)
    yield from _undelivered(history, groups)
    yield from _dead_letters(history)


def _backdate_retries(fetches: list[Fetch]) -> None:
    """Gives each retry the start of its attempt's first try, which may have taken the messages."""
    first: dict[int, int] = {}
    for fetch in fetches:
        if fetch.attempt >= 0:
            fetch.start = first.setdefault(fetch.attempt, fetch.start)


def _group_deliveries(fetches: list[Fetch]) -> ByOffset:
    """Groups the deliveries by partition and offset. Retries with the same attempt id count as one delivery."""
    by_offset: ByOffset = defaultdict(list)
    seen: set[int] = set()
    for fetch in fetches:
        if not fetch.rows or fetch.attempt in seen:
            continue
        if fetch.attempt >= 0:
            seen.add(fetch.attempt)
        for row in fetch.rows:
            by_offset[row[0], row[1]].append((fetch, row))
    return by_offset


def _contents(history: History, topic: str, by_offset: ByOffset) -> Iterator[Anomaly]:
    stored = {
        partition: dict(zip(longest.offsets, longest.values, strict=True))
        for (name, partition), nodes in history.stored.items()
        if name == topic
        for longest in [max(nodes.values(), key=lambda one: len(one.offsets))]
    }
    for (partition, offset), deliveries in by_offset.items():
        for fetch, row in deliveries:
            value = row[2]
            line = history.describe_fetch(fetch, row)
            publish = history.publishes.get(value)
            kept = stored.get(partition, {}).get(offset, value)
            if publish is None:
                yield Anomaly("phantom", f"{fetch.topic}: nobody published {value}, which was delivered", (line,))
            elif publish.failed:
                summary = f"{value} was refused but delivered"
                yield Anomaly("failure_took_effect", summary, (history.describe_publish(publish), line))
            elif kept != value or deliveries[0][1][2] != value:
                summary = f"{fetch.topic}/{partition}: offset {offset} was delivered as {value} but stores {kept}"
                yield Anomaly("offset_with_two_values", summary, (history.describe_publish(publish), line))


def _attempts(history: History, fetches: list[Fetch]) -> Iterator[Anomaly]:
    first: dict[int, Fetch] = {}
    for fetch in fetches:
        if fetch.attempt < 0 or fetch.rows is None:
            continue
        if not fetch.rows and fetch.attempt not in first:
            continue  # An attempt without messages is not remembered.
        earlier = first.setdefault(fetch.attempt, fetch)
        if earlier.rows != fetch.rows:
            lines = (history.describe_fetch(earlier), history.describe_fetch(fetch))
            yield Anomaly("attempt_with_two_answers", f"attempt {fetch.attempt} got two different batches", lines)


def _redelivered(history: History, group: Group, by_offset: ByOffset) -> Iterator[Anomaly]:
    """Checks that no message is delivered after its ack succeeded, and that `consume` delivers each one once."""
    released: dict[int, tuple[int, str]] = {}
    for request in history.ack_requests:
        if (request.topic, request.consumer) != group or request.end is None:
            continue
        for lease in (*request.acks, *request.rejects):
            if lease not in request.lost:
                line = f"{history.moment(request.start)} client {request.p} acks lease {lease}; "
                released[lease] = (request.end, line + history.moment(request.end))
    for deliveries in by_offset.values():
        ended, line, first = NEVER, "", deliveries[0]
        for fetch, row in deliveries:
            if fetch.lease_ms < 0:
                if (fetch, row) is not first and fetch is not first[0]:
                    lines = (history.describe_fetch(*first), history.describe_fetch(fetch, row))
                    yield Anomaly("redelivered_after_ack", f"{row[2]} was delivered again to {group[1]}", lines)
                continue
            if fetch.start > ended:
                acked = (history.describe_fetch(*first), line, history.describe_fetch(fetch, row))
                yield Anomaly("redelivered_after_ack", f"{row[2]} was acked and delivered again to {group[1]}", acked)
            ending = released.get(row[5])
            if ending is not None and ending[0] < ended:
                ended, line = ending
                first = (fetch, row)


def _leased_twice(history: History, group: Group, by_offset: ByOffset) -> Iterator[Anomaly]:
    """Checks that no message is leased again before its earlier lease can have ended."""
    freed: dict[int, int] = {}
    for request in history.ack_requests:
        if (request.topic, request.consumer) == group and not request.failed:
            for lease in (*request.acks, *request.nacks, *request.rejects):
                freed[lease] = min(freed.get(lease, NEVER), request.start)
    for deliveries in by_offset.values():
        leased = sorted((one for one in deliveries if one[0].lease_ms >= 0), key=lambda one: one[1][4])
        for (earlier, row), (later, other) in pairwise(leased):
            certain_until = earlier.start + earlier.lease_ms * MILLISECOND * LEASE_CERTAIN_TENTHS // 10
            certain_until = min(certain_until, freed.get(row[5], NEVER))
            if later.end is not None and later.end < certain_until:
                lines = (history.describe_fetch(earlier, row), history.describe_fetch(later, other))
                summary = (
                    f"{row[2]} was leased to client {earlier.p} until {history.moment(certain_until)} and to {later.p}"
                )
                yield Anomaly("leased_twice", summary, lines)


def _inverted(history: History, fetches: list[Fetch], by_offset: ByOffset) -> Iterator[Anomaly]:
    """Checks strict priorities: no message is delivered while a more urgent one is certainly waiting."""
    waiting: list[tuple[int, int, int, Delivery]] = []
    for deliveries in by_offset.values():
        fetch, row = deliveries[0]
        publish = history.publishes.get(row[2])
        if publish is not None and publish.end is not None and row[4] <= 1:
            waiting.append((publish.end, row[3], fetch.start, (fetch, row)))
    waiting.sort(key=lambda one: one[0])
    urgent: dict[int, tuple[list[int], list[int], list[Delivery]]] = {}
    for level in {one[1] for one in waiting}:
        ends: list[int] = []
        latest: list[int] = []
        whose: list[Delivery] = []
        for end, its_level, start, one in waiting:
            if its_level == level:
                ends.append(end)
                is_later = not latest or start > latest[-1]
                latest.append(start if is_later else latest[-1])
                whose.append(one if is_later else whose[-1])
        urgent[level] = (ends, latest, whose)
    answered = {id(one[0]) for deliveries in by_offset.values() for one in deliveries}
    for fetch in fetches:
        if not fetch.rows or fetch.end is None or id(fetch) not in answered:
            continue
        least = min(fetch.rows, key=lambda row: row[3])
        for level, (ends, latest, whose) in urgent.items():
            index = bisect_left(ends, fetch.start) - 1
            if level > least[3] and index >= 0 and latest[index] > fetch.end:
                other, row = whose[index]
                lines = (
                    history.describe_publish(history.publishes[row[2]]),
                    history.describe_fetch(fetch, least),
                    history.describe_fetch(other, row),
                )
                summary = f"level {least[3]} was delivered while {row[2]} of level {level} waited"
                yield Anomaly("priority_inverted", summary, lines)


def _undelivered(history: History, groups: dict[Group, list[Fetch]]) -> Iterator[Anomaly]:
    """Checks that a drained consumer has received every acknowledged message."""
    for topic, consumer in sorted(history.drained):
        fetches = groups.get((topic, consumer), [])
        if _has_lost_response(fetches):
            continue
        values = {row[2] for fetch in fetches for row in fetch.rows or ()}
        for value, publish in history.publishes.items():
            if publish.topic == topic and publish.end is not None and value not in values:
                yield Anomaly(
                    "undelivered", f"{value} was never delivered to {consumer}", (history.describe_publish(publish),)
                )


def _has_lost_response(fetches: list[Fetch]) -> bool:
    """Returns whether a `consume` never got its response, so that the messages that it took are unknown."""
    answered = {fetch.attempt for fetch in fetches if fetch.rows is not None}
    return any(
        fetch.rows is None and fetch.lease_ms < 0 and (fetch.attempt < 0 or fetch.attempt not in answered)
        for fetch in fetches
    )


def _dead_letters(history: History) -> Iterator[Anomaly]:
    """Checks that a rejected message is in the dead-letter topic once, and that an acked one is not there."""
    if not history.dead_letters:
        return
    of_lease = {row[5]: (fetch, row) for fetch in history.fetches for row in fetch.rows or () if len(row) > 5}  # noqa: PLR2004
    counts: dict[tuple[str, int], int] = defaultdict(int)
    for (topic, _), nodes in history.stored.items():
        for value in max(nodes.values(), key=lambda stored: len(stored.values)).values:
            counts[topic, value] += 1
    for request in history.ack_requests:
        target = history.dead_letters.get(request.topic)
        if target is None or request.end is None:
            continue
        for leases, wanted in ((request.rejects, 1), (request.acks, 0)):
            for lease in leases:
                delivery = of_lease.get(lease)
                if delivery is None or lease in request.lost:
                    continue
                count = counts[target, delivery[1][2]]
                if count != wanted:
                    summary = f"{delivery[1][2]} occurs {count} times in {target} instead of {wanted}"
                    yield Anomaly("dead_letter_not_once", summary, (history.describe_fetch(*delivery),))
