"""The relay, which moves rows from the table to their topics in rounds.

A round is one transaction. It takes the table's lock, reads the oldest rows, publishes them, and deletes those that the
cluster has stored. If the relay dies before the commit, the next round publishes the same rows with the same
idempotency keys, so nothing is lost or stored twice.

Rules:
- Each row is a publish of its own, because the idempotency keys of a batch depend on the positions in it.
- The rows of a topic that share a key form a *chain*. A row is sent only when the one before it is stored or refused.
- If the cluster refuses the message itself, the row gets an error, and its chain goes on without it.
- After any other failure, the row stays, and its topic is paused while the other topics go on.
"""

from __future__ import annotations

import asyncio
import logging
import time
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import msgspec

from falconq_cluster.client import AsyncClient, ProblemError, errors
from falconq_cluster.client.calls.building import JSON, key_header, nothing, path
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.outbox.table import WAIT_S, DatabaseError, Row, Table

log = logging.getLogger("falconq.outbox")

ROUND_S = 0.5
"""A round starts publishes for this long, so that one long chain does not keep new rows waiting."""
GATHER_S = 0.05
"""A busy relay begins a round at most this often, so that each transaction serves many rows."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.5, 10.0
"""A topic's pause doubles with each round in which none of its rows is stored."""
RECONNECT_S = 1.0
BAD_MESSAGE = (
    errors.BadRequest,
    errors.BodyTooLarge,
    errors.KeyReused,
    errors.OffsetConflict,
    errors.SequenceGap,
    errors.UnknownField,
    errors.UnknownPartition,
    errors.UnknownPriority,
)
NO_CLUSTER = (errors.Unreachable, errors.Unauthenticated, errors.UnknownHost, errors.ProxyError)
"""These errors mean that the relay can publish to no topic at all."""


class _Keys(msgspec.Struct, rename="camel"):
    """The fields that make the order of publishes matter. A publish with a unique key may replace an earlier one."""

    partition_key: Any = None
    partition: Any = msgspec.field(name="partitionID", default=None)
    unique_key: Any = None


def _keys(row: Row) -> list[Hashable]:
    """Returns what the row may have in common with others, or else its own key."""
    try:
        values = msgspec.structs.astuple(msgspec.json.decode(row.body, type=_Keys))
    except (ValueError, RecursionError):  # The node will say what is wrong with it.
        values = ()
    return [(row.topic, kind, str(value)) for kind, value in enumerate(values) if value is not None] or [row.key]


def chains(rows: Sequence[Row]) -> list[list[Row]]:
    """Groups the rows that must be published one after the other. A row with several keys joins their chains."""
    joined_to: dict[Hashable, Hashable] = {}

    def chain_of(key: Hashable) -> Hashable:
        while key in joined_to:
            key = joined_to[key]
        return key

    keys = [_keys(row) for row in rows]
    for first, *others in keys:
        for other in others:
            if (joining := chain_of(other)) != (chain := chain_of(first)):
                joined_to[joining] = chain
    grouped: defaultdict[Hashable, list[Row]] = defaultdict(list)
    for row, (first, *_) in zip(rows, keys, strict=True):
        grouped[chain_of(first)].append(row)
    return list(grouped.values())


@dataclass(slots=True)
class _Round:
    """What has become of a round's rows."""

    deadline: float
    """No publish starts after this monotonic time."""
    published: list[Row] = field(default_factory=list)
    refused: dict[str, str] = field(default_factory=dict)
    """The error of each bad row, by its key."""
    failures: dict[str, ProblemError] = field(default_factory=dict)
    """Why each topic must be paused."""


class _Pause(NamedTuple):
    until: float
    length_s: float
    is_of_cluster: bool


class Relay:
    """Publishes the table's rows until `stop`. Its other methods may be called from any thread."""

    def __init__(
        self, database: str, client: AsyncClient, *, poll_s: float, concurrency: int, timeout_s: float
    ) -> None:
        self._database, self._client = database, client.within(timeout_s)
        self._poll_s, self._concurrency, self._lock_s = poll_s, concurrency, timeout_s + WAIT_S
        self._pauses: dict[str, _Pause] = {}
        self._is_connected = self._is_stopping = False
        self._active_at = time.monotonic()

    def stop(self) -> None:
        """Lets the publishes in progress end, and commits their round."""
        self._is_stopping = True

    def is_live(self) -> bool:
        """Whether the loop goes on, if only to reconnect. A round's own timeouts are shorter than this allows."""
        return time.monotonic() < self._active_at + 5 * self._lock_s

    def is_ready(self) -> bool:
        """Whether the table can be used, and no recent publish has found the whole cluster out of reach."""
        is_cut_off = any(pause.is_of_cluster for pause in self._pauses.values())
        return self._is_connected and not (is_cut_off or self._is_stopping)

    async def run(self) -> None:
        """Runs rounds, and waits for the database whenever it fails."""
        logged = None
        while not self._is_stopping:
            try:
                async with Table.open(self._database, self._lock_s) as table:
                    log.info("Relaying the rows of falconq_outbox.")
                    self._is_connected, logged = True, None
                    while not self._is_stopping:
                        began = time.monotonic()
                        has_rows = await self._run_round(table)
                        await self._sleep_until(began + (min(GATHER_S, self._poll_s) if has_rows else self._poll_s))
            except DatabaseError as error:
                self._is_connected = False
                if (reason := str(error).partition("\n")[0]) != logged:  # Further lines may quote a row.
                    log.error(
                        "The table falconq_outbox can't be used, and the relay keeps trying: %s", logged := reason
                    )
                await self._sleep_until(time.monotonic() + RECONNECT_S)

    async def _sleep_until(self, moment: float) -> None:
        self._active_at = time.monotonic()
        while self._active_at < moment and not self._is_stopping:
            await asyncio.sleep(min(moment - self._active_at, GATHER_S))
            self._active_at = time.monotonic()

    async def _run_round(self, table: Table) -> bool:
        """Returns whether there were rows to publish."""
        began = time.monotonic()
        # A pause is remembered beyond its end, so that the next one can be longer.
        self._pauses = {topic: pause for topic, pause in self._pauses.items() if began < pause.until + PAUSE_S_MAX}
        async with table.transaction() as has_lock:
            paused = [topic for topic, pause in self._pauses.items() if began < pause.until]
            if not (has_lock and (rows := await table.read(paused))):
                return False
            # A relay that was frozen until it lost the lock must not publish what another has long since deleted.
            this = _Round(min(time.monotonic() + ROUND_S, began + self._lock_s))
            waiting = iter(chains(rows))
            async with asyncio.TaskGroup() as lanes:
                for _ in range(min(self._concurrency, len(rows))):
                    lanes.create_task(self._publish_chains(waiting, this))
            await table.settle([row.key for row in this.published], this.refused)
        self._update_pauses(this)
        return True

    async def _publish_chains(self, waiting: Iterator[list[Row]], this: _Round) -> None:
        for chain in waiting:
            for row in chain:
                if row.topic in this.failures or self._is_stopping or time.monotonic() > this.deadline:
                    break
                try:
                    await self._client.ask(_publish(row))
                except BAD_MESSAGE as error:
                    this.refused[row.key] = f"{error.code.code}: {error.message}"
                    text = "Row %d for topic %.100r was refused with %s. It stays in the table with its error."
                    log.error(text, row.id, row.topic, error.code.code)
                except ProblemError as error:
                    this.failures[row.topic] = error
                else:
                    this.published.append(row)

    def _update_pauses(self, this: _Round) -> None:
        moving = {row.topic for row in this.published}
        pauses = {topic: pause for topic, pause in self._pauses.items() if topic not in moving}
        for topic, error in this.failures.items():
            length_s = min(2 * pauses[topic].length_s, PAUSE_S_MAX) if topic in pauses else PAUSE_S_MIN
            pauses[topic] = _Pause(time.monotonic() + length_s, length_s, isinstance(error, NO_CLUSTER))
            if topic not in self._pauses or length_s == PAUSE_S_MAX:
                log.warning("The rows for topic %.100r wait because of %s: %s", topic, error.code.code, error.message)
        self._pauses = pauses  # It is replaced as a whole, because the probes read it in other threads.


def _publish(row: Row) -> Call[None]:
    """Returns the row's publish. It does not wait for room, since that would hold up the whole round."""
    target = path("v1", "topics", row.topic, "messages")
    return Call("POST", target, nothing, row.body.encode(), {**JSON, **key_header(row.key)}, may_pause=False)
