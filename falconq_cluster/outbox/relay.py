"""The relay, which moves rows from the table to their topics in rounds.

A round is one transaction. It takes the table's lock, reads the oldest rows, publishes them, and deletes those that the
cluster has stored. If the relay dies before the commit, the next round publishes the same rows with the same
idempotency keys, so nothing is lost or stored twice.

Rules:
- Each row is a publish of its own, with its own idempotency key. The client lets overlapping publishes share a request.
- The rows of a topic that share a key form a *chain*. A row is sent only when the one before it is stored or refused.
- A row may cancel the flow of a unique key instead. That has no idempotency key, so the key's next row waits for the
  next round. Otherwise a repeated round would cancel the job of that row.
- If the cluster refuses the message itself, the row gets an error, and its chain goes on without it. A row that has
  merely expired is deleted instead.
- After any other failure, the row stays, and its topic is paused while the other topics go on.
- While a topic is paused for `delayed_full`, rows without a delay go on, unless their chain waits (passing.py).
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from falconq_cluster.client import ProblemError
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import DelayedFull
from falconq_cluster.outbox.chains import chains, unique_key_of
from falconq_cluster.outbox.passing import Passing
from falconq_cluster.outbox.publishes import BAD_MESSAGE, cancellation_of, has_merely_expired, is_of_one_topic, publish
from falconq_cluster.outbox.table import ADVICE, WAIT_S, DatabaseError, Row, Table

log = logging.getLogger("falconq.outbox")

ROUND_S = 0.5
"""A round starts publishes for this long, so that one long chain does not keep new rows waiting."""
GATHER_S = 0.05
"""A busy relay begins a round at most this often, so that each transaction serves many rows."""
PAUSE_S_MIN, PAUSE_S_MAX = 0.5, 10.0
"""A topic's pause doubles with each round in which none of its rows is stored."""
RECONNECT_S = 1.0
CHECK_S = 1.0
"""The relay checks this often whether it sees all rows."""
YIELDED_POLLS = 3
"""A relay that is cut off from the cluster leaves the lock free for so many polls, so that another one gets it."""


@dataclass(slots=True)
class Round:
    """What has become of a round's rows."""

    has_lock: bool
    has_rows: bool = False
    published: list[Row] = field(default_factory=list)
    expired: list[Row] = field(default_factory=list)
    refused: dict[str, str] = field(default_factory=dict)
    """The error of each bad row, by its key."""
    failures: dict[str, ProblemError] = field(default_factory=dict)
    """Why each topic must be paused. The round starts no further publish for these topics."""

    @property
    def is_cut_off(self) -> bool:
        """Whether nothing was stored, for a reason that another relay might not have."""
        return not (self.published or all(map(is_of_one_topic, self.failures.values())))


class _Pause(NamedTuple):
    until: float
    length_s: float
    is_of_one_topic: bool
    passing: Passing | None
    """It finds the rows that go on during the pause, if the cluster refuses only delayed ones."""


class OutboxRelay:
    """Publishes the table's rows until `stop`. `stop`, `is_live` and `is_ready` may be called from any thread."""

    def __init__(
        self,
        database: str,
        ask: Callable[[Call[None]], Awaitable[None]],
        *,
        poll_s: float,
        concurrency: int,
        timeout_s: float,
    ) -> None:
        """`ask` is that of a client whose timeout is `timeout_s`."""
        self.unseen: str | None = None
        """Why some rows are out of the relay's sight. It goes on with those that it sees."""
        self._database, self._ask = database, ask
        self._poll_s, self._concurrency, self._lock_s = poll_s, concurrency, timeout_s + WAIT_S
        self._pauses: dict[str, _Pause] = {}
        self._is_stopping = False
        self._can_use_table = False
        """Whether the latest round has committed, and each of its statements has had its effect."""
        self._active_at = time.monotonic()
        self._checked_at = -math.inf

    def stop(self) -> None:
        """Lets the publishes in progress end, and commits their round."""
        self._is_stopping = True

    def is_live(self) -> bool:
        """Whether the loop goes on, if only to reconnect. A round's own timeouts are shorter than this allows."""
        return time.monotonic() < self._active_at + 5 * self._lock_s

    def is_ready(self) -> bool:
        """Whether the whole table can be used, and rows wait only for reasons that a node has given for their topic."""
        has_cluster = all(pause.is_of_one_topic for pause in self._pauses.values())
        return self._can_use_table and has_cluster and not (self.unseen or self._is_stopping)

    async def run(self) -> None:
        """Runs rounds, and waits for the database whenever it fails."""
        logged: str | None = ""  # The failure that was logged last, or None while rounds succeed.
        while not self._is_stopping:
            try:
                async with Table.open(self._database, self._lock_s) as table:
                    while not self._is_stopping:
                        began = time.monotonic()
                        done = await self.run_round(table)
                        if logged is not None:
                            log.info("Relaying the rows of %s.", table.name)
                            logged = None
                        await self._sleep_until(self._next_round_at(done, began))
            except DatabaseError as error:
                self._can_use_table = False
                if (reason := str(error).partition("\n")[0]) != logged:  # Further lines may quote a row.
                    log.error(
                        "The table falconq_outbox can't be used, and the relay keeps trying: %s", logged := reason
                    )
                await self._sleep_until(time.monotonic() + RECONNECT_S)

    def _next_round_at(self, done: Round, began: float) -> float:
        if done.is_cut_off:
            return time.monotonic() + YIELDED_POLLS * self._poll_s
        return began + (min(GATHER_S, self._poll_s) if done.has_rows else self._poll_s)

    async def _sleep_until(self, moment: float) -> None:
        self._active_at = time.monotonic()
        while self._active_at < moment and not self._is_stopping:
            await asyncio.sleep(min(moment - self._active_at, GATHER_S))
            self._active_at = time.monotonic()

    async def run_round(self, table: Table) -> Round:
        """Publishes and settles the next rows, unless another relay has the lock. Raises: DatabaseError."""
        began = time.monotonic()
        async with table.transaction() as has_lock:
            await self._check_sight(table, began)
            paused = [topic for topic, pause in self._pauses.items() if began < pause.until]
            rows = [*await table.read(paused), *await self._read_passing(table, paused)] if has_lock else []
            this = Round(has_lock, bool(rows))
            # A relay that was frozen until it lost the lock must not publish what another has long since deleted.
            deadline = min(time.monotonic() + ROUND_S, began + self._lock_s)
            waiting = iter(chains(rows))
            async with asyncio.TaskGroup() as lanes:
                for _ in range(min(self._concurrency, len(rows))):
                    lanes.create_task(self._publish_chains(waiting, this, deadline))
            await table.delete([row.key for row in (*this.published, *this.expired)])
            # If this has no effect, the round still commits. Otherwise one bad row would keep all others in the table.
            are_marked = await table.refuse(this.refused)
        if this.expired:
            log.warning("%d rows had expired before they could be published, and were deleted.", len(this.expired))
        if not are_marked:
            log.error("A policy or a trigger keeps refused rows from getting their error; %s.", ADVICE)
        self._update_pauses(this, began)
        self._can_use_table = are_marked
        return this

    async def _read_passing(self, table: Table, paused: Sequence[str]) -> list[Row]:
        """Returns rows that may pass delayed ones. The topics take turns, so that a round has one search at most."""
        searches = filter(None, (self._pauses[topic].passing for topic in paused))
        search = min(searches, key=lambda each: each.next_at, default=None)
        return [] if search is None or time.monotonic() < search.next_at else await search.read(table)

    async def _check_sight(self, table: Table, now: float) -> None:
        if now >= self._checked_at + CHECK_S:
            unseen = await table.why_rows_are_unseen()
            if unseen and unseen != self.unseen:
                log.error("Rows of the table falconq_outbox can't be published: %s.", unseen)
            self.unseen = unseen
            self._checked_at = now

    async def _publish_chains(self, waiting: Iterator[list[Row]], this: Round, deadline: float) -> None:
        """Publishes one chain after the other. No publish starts after the monotonic time `deadline`."""
        for chain in waiting:
            cancelled: set[str] = set()
            for row in chain:
                if row.topic in this.failures or self._is_stopping or time.monotonic() > deadline:
                    break
                if cancelled and unique_key_of(row) in cancelled:
                    break
                await self._publish(row, this)
                if (flow := cancellation_of(row)) is not None:
                    cancelled.add(flow.unique_key)

    async def _publish(self, row: Row, this: Round) -> None:
        """Publishes the row, and records what becomes of it."""
        try:
            await self._ask(publish(row))
        except BAD_MESSAGE as error:
            if has_merely_expired(row, error):
                this.expired.append(row)
            else:
                this.refused[row.key] = f"{error.code.code}: {error.message}"
                text = "Row %d for topic %.100r was refused with %s. It stays in the table with its error."
                log.error(text, row.id, row.topic, error.code.code)
        except ProblemError as error:
            this.failures[row.topic] = error
        else:
            this.published.append(row)

    def _update_pauses(self, this: Round, began: float) -> None:
        # Rows that have passed during a pause say nothing about those that wait.
        still_paused = {topic for topic, pause in self._pauses.items() if began < pause.until}
        moving = {row.topic for row in this.published} - still_paused
        # A pause is remembered beyond its end, so that the next one can be longer.
        pauses = {
            topic: pause
            for topic, pause in self._pauses.items()
            if topic not in moving and began < pause.until + PAUSE_S_MAX
        }
        for topic, error in this.failures.items():
            length_s = min(2 * pauses[topic].length_s, PAUSE_S_MAX) if topic in pauses else PAUSE_S_MIN
            passing = self._passing(topic) if isinstance(error, DelayedFull) else None
            pauses[topic] = _Pause(time.monotonic() + length_s, length_s, is_of_one_topic(error), passing)
            if topic not in self._pauses or length_s == PAUSE_S_MAX:
                text = "The %s for topic %.100r wait because of %s: %s"
                log.warning(text, "delayed rows" if passing else "rows", topic, error.code.code, error.message)
        self._pauses = pauses  # It is replaced as a whole, because the probes read it in other threads.

    def _passing(self, topic: str) -> Passing:
        """Returns the search of the topic's last pause if it had one, since that knows the rows already."""
        last = self._pauses.get(topic)
        return (last and last.passing) or Passing(topic)
