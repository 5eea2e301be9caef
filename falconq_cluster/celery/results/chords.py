"""Sends the body of a chord once all tasks of its header have ended.

Nothing is counted, because a task that runs twice would count twice. Each task stores its result, and then looks
whether another one is missing. Reads are linearizable, so the last task finds none missing. Several may find that, and
a claim chooses the one that sends the body. A chord has these values in the store:

- `header` has the ids of the tasks, nested as their results will be.
- `missing` names a task that had not ended, whereas all later ones had. Most tasks need to check only that one.
- `claim` names the task that is sending the body.
- `ended` names the run whose body was sent. It is not part of the header, which a renewal could write back.
- `fresh` exists until the next renewal is due, and `renewer` names the task that is renewing.

A chord may last for any time, as long as its tasks end at most `result_chord_expires` apart. A stored value's expiry
can't be changed, so a task *renews* the chord: it stores the header and all results again. To make that rare, they are
kept for one renewal interval longer than the setting says.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Protocol
from uuid import uuid4

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import ResultSet

from falconq_cluster.celery.results.store import WRITE_S, Store
from falconq_cluster.client import ProblemError
from falconq_cluster.client.errors import BodyTooLarge

log = logging.getLogger(__name__)

CLAIM_S = 60.0
"""The time for sending the body. If its sender dies, the redelivered task takes over after this long."""
CLAIM_POLL_S = 0.5
READ_COUNT_MAX = 256
RENEWAL_S_MAX = 3600.0
"""The renewal interval is the expiry, but at most this long, because the topic's retention must grow by as much."""

Members = list["str | Members"]
Metas = dict[str, dict[str, Any]]


class Backend(Protocol):
    """What a chord needs of the result backend."""

    app: Any
    store: Store
    chord_keep_s: float | None
    chord_renewal_s: float

    def get_key_for_chord(self, group_id: str, key: str) -> str: ...
    def read_parts(self, task_ids: Sequence[str]) -> Metas: ...
    def renew_parts(self, task_ids: Sequence[str]) -> None: ...
    def chord_error_from_stack(self, callback: Any, exc: Exception) -> object: ...


class Chord:
    """The chord whose header is the group with this id."""

    def __init__(self, backend: Backend, group_id: str) -> None:
        self._backend, self._store, self._id = backend, backend.store, group_id
        self._header, self._missing, self._claim, self._ended, self._fresh, self._renewer = (
            backend.get_key_for_chord(group_id, f".{name}")
            for name in ("header", "missing", "claim", "ended", "fresh", "renewer")
        )

    def begin(self, results: Any) -> None:
        """Stores the header, before any of its tasks is sent. A frozen chord may begin again, as another run."""
        members = _members_of(results)
        ids = list(_ids_in(members))
        if self._backend.chord_keep_s:
            self._store.set(self._fresh, "yes", self._backend.chord_renewal_s)
        try:
            self._set(self._header, {"run": uuid4().hex, "members": members})
        except BodyTooLarge as error:
            raise ChordError(f"the ids of the header's {len(ids)} tasks exceed the nodes' body_bytes_max") from error
        if ids:
            self._set(self._missing, ids[-1])

    def is_open(self) -> bool:
        """Whether the group is the header of a chord whose body has not been sent."""
        header = self._store.get(self._header)
        return header is not None and self._store.get(self._ended) != header["run"]

    def note_end(self, task_id: str, body: Any) -> None:
        """Sends or fails the body if this task, whose result is stored, was the last one."""
        missing = self._store.get(self._missing, WRITE_S)
        if missing not in (None, task_id) and not self._backend.read_parts([missing]):
            self._renew(task_id)
            return
        header = self._store.get(self._header, WRITE_S)
        run = "" if header is None else header["run"]
        if self._has_ended(run):
            return
        body = maybe_signature(body, app=self._backend.app)
        if header is None:
            if self._take_claim(run, task_id):
                self._fail(body, f"The chord {self._id} has expired; raise result_chord_expires", None)
                self._end(run)
            return
        metas = self._read_all(list(_ids_in(header["members"])), missing)
        if metas is None:
            self._renew(task_id)
        elif self._take_claim(run, task_id):
            self._send(body, header["members"], metas)
            self._end(run)

    def _has_ended(self, run: str) -> bool:
        """An empty `run` stands for a header that has expired, and matches any run."""
        ended = self._store.get(self._ended, WRITE_S)
        return ended is not None and run in ("", ended)

    def _renew(self, task_id: str) -> None:
        """Renews the chord if that is due. If the renewing task dies, another one takes over after its claim."""
        keep_s, renewal_s = self._backend.chord_keep_s, self._backend.chord_renewal_s
        if not keep_s or self._store.get(self._fresh, WRITE_S):
            return
        if not self._store.claim(self._renewer, task_id, min(CLAIM_S, renewal_s / 2)):
            return
        began = time.monotonic()
        if (header := self._store.get(self._header, WRITE_S)) is None:
            return
        self._backend.renew_parts(list(_ids_in(header["members"])))
        # These times count from the first result. A header that outlived a result would wait for it forever.
        for name, value, lasts_s in ((self._header, header, keep_s), (self._fresh, "yes", renewal_s)):
            if (left_s := began + lasts_s - time.monotonic()) > 0:
                self._store.set(name, value, left_s)

    def _read_all(self, ids: list[str], missing: str | None) -> Metas | None:
        """Returns all results, or else notes a task that has none. Tasks mostly end in order, so it reads backwards."""
        start = ids.index(missing) + 1 if missing in ids else len(ids)
        unread = ids[start:] + ids[:start]
        metas: Metas = {}
        while unread:
            count = min(len(metas) + 2, READ_COUNT_MAX)
            unread, batch = unread[:-count], unread[-count:]
            metas |= self._backend.read_parts(batch)
            if unready := [each for each in batch if each not in metas]:
                self._set(self._missing, unready[-1])
                return None
        return metas

    def _take_claim(self, run: str, task_id: str) -> bool:
        """Returns whether this task must send the body.

        A claim with the task's own id is from an earlier delivery, which may have died. Nobody else would take over
        from that one, so the task waits until the chord or the claim has ended.
        """
        claim = self._claim + run
        while True:
            is_taken = self._store.claim(claim, task_id, CLAIM_S)
            if self._has_ended(run):
                return False
            if is_taken or self._store.get(claim, WRITE_S) not in (None, task_id):
                return is_taken
            time.sleep(CLAIM_POLL_S)

    def _send(self, body: Any, members: Members, metas: Metas) -> None:
        for task_id in _ids_in(members):
            if metas[task_id]["status"] in states.PROPAGATE_STATES:
                cause = metas[task_id]["result"]
                self._fail(body, f"Dependency {task_id} raised {cause!r}", cause)
                return
        try:
            self._backend.app.amqp._retry_publish(body.delay, _values_of(members, metas))  # noqa: SLF001 (as Celery does)
        except Exception as error:  # noqa: BLE001 (the body's caller gets it)
            self._fail(body, f"Callback error: {error!r}", error)

    def _fail(self, body: Any, reason: str, cause: object) -> None:
        try:
            raise ChordError(reason) from (cause if isinstance(cause, Exception) else None)
        except ChordError as error:  # Celery stores the traceback of the exception that is being handled.
            log.exception("The chord %s has failed.", self._id)
            self._backend.chord_error_from_stack(body, error)

    def _end(self, run: str) -> None:
        try:
            self._set(self._ended, run)
        except ProblemError as error:  # Celery would report the task's end again, and the body would be sent twice.
            log.warning("The end of chord %s was not stored, so a repeated task would repeat it: %s", self._id, error)

    def _set(self, name: str, value: object) -> None:
        self._store.set(name, value, self._backend.chord_keep_s)


def _members_of(results: Any) -> Members:
    return [_members_of(each.results) if isinstance(each, ResultSet) else str(each.id) for each in results]


def _ids_in(members: Members) -> Iterator[str]:
    for each in members:
        yield from [each] if isinstance(each, str) else _ids_in(each)


def _values_of(members: Members, metas: Mapping[str, Mapping[str, Any]]) -> list[Any]:
    return [metas[each]["result"] if isinstance(each, str) else _values_of(each, metas) for each in members]
