"""Checks that reads are not stale, and that a deleted topic's messages stay deleted.

A linearizable read must show everything that was acknowledged, or shown by another linearizable read, before it began.
A session's read must reach its `FalconQ-Min-Index`, and never show less than the session's previous read.
"""

from collections import defaultdict
from collections.abc import Iterator

from chaos.judge.operations import Anomaly, History, Read


def judge_read(history: History) -> Iterator[Anomaly]:
    """Yields all anomalies of reads."""
    yield from _stale(history)
    yield from _sessions(history)
    yield from _reappeared(history)


def _ends(read: Read) -> list[list[int]]:
    return [row for row in read.rows if len(row) == 2]  # noqa: PLR2004


def _describe(history: History, read: Read, row: list[int] | None = None) -> str:
    what = "" if row is None else f", partition {row[0]} ends at {row[1]}"
    return (
        f"{history.moment(read.start)} client {read.p} reads {read.topic} ({read.mode}, minimum {read.minimum}) on "
        f"{read.node}; {history.moment(read.end)}, index {read.index}{what}"
    )


def _stale(history: History) -> Iterator[Anomaly]:
    reads = sorted((read for read in history.reads if read.mode == "linearizable"), key=lambda read: read.start)
    if not reads:
        return
    deleted = {deletion.topic for deletion in history.deletions}
    shown: list[tuple[int, str, int, int, str]] = [
        (publish.end, publish.topic, publish.partition, publish.offset + 1, history.describe_publish(publish))
        for publish in history.publishes.values()
        if publish.end is not None and publish.topic not in deleted
    ]
    shown += [
        (read.end, read.topic, row[0], row[1], _describe(history, read, row)) for read in reads for row in _ends(read)
    ]
    shown.sort()
    known: dict[tuple[str, int], tuple[int, str]] = {}
    place = 0
    for read in reads:
        while place < len(shown) and shown[place][0] < read.start:
            _, topic, partition, end, line = shown[place]
            if end > known.get((topic, partition), (0, ""))[0]:
                known[topic, partition] = (end, line)
            place += 1
        for row in _ends(read):
            end, line = known.get((read.topic, row[0]), (0, ""))
            if row[1] < end:
                summary = f"{read.topic}/{row[0]}: a linearizable read ends at {row[1]}, but {end} was known earlier"
                yield Anomaly("stale_linearizable_read", summary, (line, _describe(history, read, row)))


def _sessions(history: History) -> Iterator[Anomaly]:
    last: dict[tuple[int, str, int], tuple[Read, list[int]]] = {}
    for read in history.reads:
        if read.mode != "session":
            continue
        if read.index < read.minimum:
            summary = f"a read asked for index {read.minimum} and got index {read.index}"
            yield Anomaly("session_went_back", summary, (_describe(history, read),))
        for row in _ends(read):
            session = (read.p, read.topic, row[0])
            earlier = last.get(session)
            if earlier is not None and read.minimum >= earlier[0].index and row[1] < earlier[1][1]:
                lines = (_describe(history, *earlier), _describe(history, read, row))
                yield Anomaly("session_went_back", f"client {read.p} saw {earlier[1][1]}, then {row[1]}", lines)
            last[session] = (read, row)


def _reappeared(history: History) -> Iterator[Anomaly]:
    """Checks that a read after a topic's successful deletion shows no message from before it."""
    deletions = defaultdict(list)
    for deletion in history.deletions:
        if deletion.end is not None:
            deletions[deletion.topic].append(deletion)
    for read in history.reads:
        for row in read.rows:
            publish = history.publishes.get(row[2]) if len(row) > 2 and read.topic in deletions else None  # noqa: PLR2004
            if publish is None or publish.end is None:
                continue
            for deletion in deletions[read.topic]:
                if publish.end < deletion.start and deletion.end is not None and deletion.end < read.start:
                    lines = (history.describe_publish(publish), _describe(history, read))
                    yield Anomaly("deleted_came_back", f"{publish.v} of a deleted topic has reappeared", lines)
