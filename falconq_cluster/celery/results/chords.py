"""Sends the body of a chord once all tasks of its header have ended.

Nothing is counted, because a task that runs twice would count twice. Each task stores its *part*, and then looks
whether another one is missing. Reads are linearizable, so the last task finds none missing. Several may find that, and
a claim chooses the one that sends the body. A chord has these values in the store:

- `header` has the ids of the tasks, nested as their results will be, and `run` names the latest start of the chord.
- A part holds one task's outcome in one run. The task's own state can't be used instead: it may be forgotten, be from
  an earlier use of its id, or be set while the task still runs. A task that has replaced a member under a different id
  stores the part of the member at its `group_index`.
- `missing` names a task that had not ended, whereas all later ones had. Most tasks need to check only that one.
- `sender` names the only task that may send the body. It outlasts any wait of that task for the cluster.
- `claim` keeps two deliveries of that task from sending it together. It expires, because a delivery may die.
- `ended` names the run whose body was sent. It is separate from `run`, which a renewal could write back.
- `fresh` exists until the next renewal is due, and `renewer` names the task that is renewing.
- `queued` exists until the first task ends. No part is stored before it is gone.

A chord may last for any time, as long as its tasks end at most `result_chord_expires` apart. A stored value's expiry
can't be changed, so a task *renews* the chord: it stores the header and all parts again. To make that rare, they are
kept for one renewal interval longer than the setting says. The header must expire before any part, or the chord would
wait forever for an expired one. A chord deletes its parts when it ends. Otherwise they could fill the topic, and free
it only when the chords that wait for room expire too.

While a chord is queued, its header is kept much longer, because it may wait behind a backlog. In a full topic, that
wait lasts until earlier results expire, so an ordinary expiry would come too soon.
"""

import logging
import operator
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import Any, NamedTuple, Protocol, cast
from uuid import uuid4

from celery import states
from celery.canvas import maybe_signature
from celery.exceptions import ChordError
from celery.result import ResultSet

from falconq_cluster.celery.differences import send_body
from falconq_cluster.celery.results.store import WRITE_S, Entry, Store, map_concurrently
from falconq_cluster.celery.transport.writer import in_celerys_thread
from falconq_cluster.client import ProblemError
from falconq_cluster.client.errors import BodyTooLarge

log = logging.getLogger(__name__)

CLAIM_S = 60.0
"""The time for sending the body. If its sender dies unseen, the redelivered task takes over after this long."""
CLAIM_POLL_S = 0.5
SENDER_S = 86_400.0
"""How long the `sender` value is kept in a chord that never expires."""
QUEUED_S = 14 * 86_400.0
"""How long a chord waits for the end of its first task, unless its expiry is longer. It may have been purged."""
START_TRIES_MAX = 3
"""How often a task tries to give a queued chord its ordinary lifetime.

It tries again if its requests took so long that little of that lifetime is left. With a short expiry and a slow
cluster that happens every time, so without a limit the task would never end.
"""
READ_COUNT_MIN, READ_COUNT_MAX = 4, 256
KNOWN_RUNS_MAX = 16
RENEWAL_S_MAX = 3600.0
"""The longest renewal interval.

The interval normally equals the chord's expiry, and is capped because it is added to the lifetime of every part.
"""

Members = list["str | Members"]
Meta = dict[str, Any]
Metas = dict[str, Meta]


class Place(NamedTuple):
    """The position of a reporting task in its chord's header, and whether the task has actually run."""

    position: int | None
    """Its `group_index`."""
    has_run: bool


NO_PLACE = Place(None, has_run=True)


class Backend(Protocol):
    """What a chord needs of the result backend."""

    app: Any
    store: Store
    chord_keep_s: float | None
    chord_renewal_s: float
    known_members: dict[str, frozenset[str]]
    """The ids in the headers of the last few runs, so that a process reads a header once and not for each task."""

    def get_key_for_chord(self, group_id: str, key: str) -> str: ...
    def write_part(self, key: str, state: str, result: Any) -> None: ...
    def read_parts(self, keys: Sequence[str]) -> list[Meta | None]: ...
    def chord_error_from_stack(self, callback: Any, exc: Exception) -> object: ...


class Chord:
    """The chord whose header is the group with this id."""

    def __init__(self, backend: Backend, group_id: str) -> None:
        self._backend, self._store, self._id = backend, backend.store, group_id
        self._header, self._run, self._missing, self._claim, self._ended, self._fresh, self._renewer = (
            backend.get_key_for_chord(group_id, f".{name}")
            for name in ("header", "run", "missing", "claim", "ended", "fresh", "renewer")
        )
        self._sender, self._queued = (backend.get_key_for_chord(group_id, name) for name in (".sender", ".queued"))

    def begin(self, results: Any) -> None:
        """Stores the header, before any of its tasks is sent. A frozen chord may begin again, as another run."""
        members = _members_of(results)
        ids = list(_ids_in(members))
        if repeated := [each for each, count in Counter(ids).items() if count > 1]:
            raise ChordError(f"several tasks of the header have the id {repeated[0]}; give each its own")
        run, keep_s = uuid4().hex, self._backend.chord_keep_s
        if is_queued := bool(ids and keep_s and keep_s < QUEUED_S):
            keep_s = QUEUED_S
        entries = [Entry(self._header, members, keep_s), Entry(self._run, run, keep_s)]
        if keep_s:
            entries.append(Entry(self._fresh, "yes", self._backend.chord_renewal_s))
        if is_queued:
            entries.append(Entry(self._queued + run, "yes", keep_s))
        if ids:
            entries.append(Entry(self._missing, ids[-1], self._backend.chord_keep_s))
        try:
            self._store.set_many(entries)
        except BodyTooLarge as error:
            raise ChordError(f"the ids of the header's {len(ids)} tasks exceed the nodes' batch_bytes_max") from error

    def note_end(self, task_id: str, state: str, result: Any, body: Any, place: Place = NO_PLACE) -> None:
        """Stores the task's part, and sends or fails the body if it was the last one."""
        self._report(task_id, place, {"status": state, "result": result}, body, is_abandoned=False)

    def take_over(self, task_id: str, end: Meta | None, body: Any, place: Place = NO_PLACE) -> None:
        """Does what is left of `note_end` for a task whose process has died. `end` is None if Celery will report it."""
        self._report(task_id, place, end, body, is_abandoned=True)

    def _report(self, task_id: str, place: Place, end: Meta | None, body: Any, *, is_abandoned: bool) -> None:
        run, missing = self._store.get_many([self._run, self._missing], WRITE_S)
        run = run or ""
        member: str | None = task_id
        # A process knows the members of a run only once that is no longer queued.
        is_known = task_id in self._backend.known_members.get(run, ())
        if run and not is_known and (members := self._start(run)) is not None:
            member = self._member_for(run, members, task_id, place)
        if member is None:
            if self._take_claim(run, task_id, is_abandoned=is_abandoned):
                reason = f"The task {task_id} is not in the header of chord {self._id}; let a replacement keep the id"
                self._fail(maybe_signature(body, app=self._backend.app), reason, None)
                self._end(run, self._header_ids())
            return
        if run and end:
            self._backend.write_part(self._part(run, member), end["status"], end["result"])
        self._join(run, member, body, missing, is_abandoned=is_abandoned)

    def _start(self, run: str) -> Members | None:
        """Returns the header, and gives a queued chord its ordinary lifetime. Several tasks may do that at once."""
        members: Members | None = None
        for _ in range(START_TRIES_MAX):
            began = time.monotonic()
            is_queued, header, latest = self._store.get_many([self._queued + run, self._header, self._run], WRITE_S)
            members = cast("Members | None", header)
            if not (is_queued and self._backend.chord_keep_s):
                return members
            if members is not None and latest == run:  # Otherwise the chord has begun again, or has expired.
                self._keep_header(run, members, since=began)
            # After a longer wait for the cluster, too little of that lifetime is left, or it was not even written.
            if time.monotonic() - began < self._backend.chord_renewal_s:
                break
        self._store.delete(self._queued + run)
        return members

    def _keep_header(self, run: str, members: Members, *, since: float) -> None:
        """Makes the header expire before any part that is stored after `since`."""
        keep_s = self._backend.chord_keep_s
        entries = [Entry(self._header, members, keep_s), Entry(self._run, run, keep_s)]
        self._store.set_many(entries, since=since, is_renewal=True)

    def _member_for(self, run: str, members: Members, task_id: str, place: Place) -> str | None:
        """Returns the id in the header for which the task reports. An index is ambiguous if groups are nested."""
        known = self._backend.known_members
        if len(known) >= KNOWN_RUNS_MAX:
            known.clear()
        known[run] = ids = frozenset(_ids_in(members))
        if task_id in ids:
            return task_id
        if (
            all(isinstance(each, str) for each in members)
            and place.position is not None
            and place.position < len(members)
        ):
            return str(members[place.position])
        # An unknown id that has not run belongs to a group that was never sent, whose tasks are reported separately.
        return None if place.has_run else task_id

    def _join(self, run: str, task_id: str, body: Any, missing: str | None, *, is_abandoned: bool) -> None:
        """Ends the chord if it lacks no part. `missing` may be out of date, since it only says where to look first."""
        awaited = self._part(run, missing) if run and missing and missing != task_id else None
        ended, is_fresh, found = self._store.get_many([self._ended, self._fresh, awaited or self._header], WRITE_S)
        if run and ended == run:
            # A repeated task has stored its part again. If it is the sender, it may have died among the deletions.
            is_sender = self._store.get(self._sender + run, WRITE_S) == task_id
            self._end(run, self._header_ids() if is_sender else [task_id])
            return
        if awaited and found is None:
            if not is_fresh:
                self._leave_to_others(run, task_id, body, is_abandoned=is_abandoned)
            return
        members = found if run else None
        if awaited:
            members, ended = self._store.get_many([self._header, self._ended], WRITE_S)
        if ended is not None and (members is None or ended == run):
            return
        body = maybe_signature(body, app=self._backend.app)
        if members is None:
            if self._take_claim("", task_id, is_abandoned=is_abandoned):
                advice = f"raise result_chord_expires, or the limits of the topic {self._store.topic}"
                self._fail(body, f"The chord {self._id} has expired or was removed; {advice}", None)
                self._end("", [])
            return
        metas = self._read_all(run, list(_ids_in(members)), missing)
        if metas is None:
            self._leave_to_others(run, task_id, body, is_abandoned=is_abandoned)
        elif self._take_claim(run, task_id, is_abandoned=is_abandoned):
            self._send(body, members, metas)
            self._end(run, list(metas))

    def _leave_to_others(self, run: str, task_id: str, body: Any, *, is_abandoned: bool) -> None:
        """Renews a chord that lacks a part if that is due. It fails the chord if the part may have expired instead."""
        if self._backend.chord_keep_s and not self._store.get(self._fresh, WRITE_S):
            self._renew(run, task_id)
            if self._store.get(self._run, WRITE_S) is None:
                self._join("", task_id, body, None, is_abandoned=is_abandoned)

    def _header_ids(self) -> list[str]:
        return list(_ids_in(self._store.get(self._header, WRITE_S) or []))

    def _part(self, run: str, task_id: str) -> str:
        return self._backend.get_key_for_chord(self._id, f".{run}.{task_id}")

    def _read_parts(self, run: str, task_ids: Sequence[str]) -> Metas:
        found = self._backend.read_parts([self._part(run, each) for each in task_ids])
        return {task_id: meta for task_id, meta in zip(task_ids, found, strict=True) if meta is not None}

    def _has_ended(self, run: str) -> bool:
        """An empty `run` stands for a header that has expired, and matches any run."""
        ended = self._store.get(self._ended, WRITE_S)
        return ended is not None and run in ("", ended)

    def _renew(self, run: str, task_id: str) -> None:
        """Stores the chord again. If the renewing task dies, another one takes over after its claim."""
        renewal_s = self._backend.chord_renewal_s
        if not self._store.claim(self._renewer, task_id, min(CLAIM_S, renewal_s / 2)):
            return
        began = time.monotonic()
        if (members := self._store.get(self._header, WRITE_S)) is None:
            return
        map_concurrently(self._renew_part, [self._part(run, each) for each in _ids_in(members)])
        if self._store.get(self._run, WRITE_S) == run:  # Otherwise the chord has begun again, or has expired.
            self._keep_header(run, members, since=began)
            self._store.set(self._fresh, "yes", renewal_s, since=began)

    def _renew_part(self, name: str) -> None:
        if (value := self._store.get(name, WRITE_S)) is not None:
            self._store.set(name, value, self._backend.chord_keep_s, unless=partial(operator.ne, value))

    def _read_all(self, run: str, ids: list[str], missing: str | None) -> Metas | None:
        """Returns all parts, or else notes a task that has none. Tasks mostly end in order, so it reads backwards."""
        start = ids.index(missing) + 1 if missing in ids else len(ids)
        unread = ids[start:] + ids[:start]
        metas: Metas = {}
        while unread:
            count = min(len(metas) + READ_COUNT_MIN, READ_COUNT_MAX)
            unread, batch = unread[:-count], unread[-count:]
            metas |= self._read_parts(run, batch)
            if unready := [each for each in batch if each not in metas]:
                self._set(self._missing, unready[-1])
                return None
        return metas

    def _take_claim(self, run: str, task_id: str, *, is_abandoned: bool) -> bool:
        """Returns whether this task must send the body.

        A claim that already holds this task's id comes from an earlier delivery of the task, which may have died. No
        other task would take over, so this one waits until the chord has ended or the claim has expired. With
        `is_abandoned`, the earlier delivery is known to be dead, and this one takes over at once.
        """
        if not self._store.add(self._sender + run, task_id, self._backend.chord_keep_s or SENDER_S):
            return False
        claim = self._claim + run
        while True:
            is_taken = self._store.claim(claim, task_id, CLAIM_S)
            if self._has_ended(run):
                return False
            if is_taken or (holder := self._store.get(claim, WRITE_S)) not in (None, task_id):
                return is_taken
            if is_abandoned and holder:
                return True
            time.sleep(CLAIM_POLL_S)

    def _send(self, body: Any, members: Members, metas: Metas) -> None:
        for task_id in _ids_in(members):
            if metas[task_id]["status"] in states.PROPAGATE_STATES:
                cause = metas[task_id]["result"]
                self._fail(body, f"Dependency {task_id} raised {cause!r}", cause)
                return
        try:
            in_celerys_thread(partial(send_body, self._backend.app, body, _values_of(members, metas)))
        except Exception as error:  # noqa: BLE001 (the body's caller gets it)
            self._fail(body, f"Callback error: {error!r}", error)

    def _fail(self, body: Any, reason: str, cause: object) -> None:
        def fail() -> None:
            try:
                raise ChordError(reason) from (cause if isinstance(cause, Exception) else None)
            except ChordError as error:  # Celery stores the traceback of the exception that is being handled.
                log.exception("The chord %s has failed.", self._id)
                self._backend.chord_error_from_stack(body, error)

        in_celerys_thread(fail)

    def _end(self, run: str, task_ids: Sequence[str]) -> None:
        try:
            self._set(self._ended, run)
            self._store.delete_many([self._part(run, each) for each in task_ids])
        except ProblemError as error:  # Celery would report the task's end again, and the body would be sent twice.
            log.warning(
                "The end of chord %s was not fully stored, so a repeated task may repeat it: %s", self._id, error
            )

    def _set(self, name: str, value: object) -> None:
        self._store.set(name, value, self._backend.chord_keep_s)


def members_among(signatures: Iterable[Mapping[str, Any]] | None) -> Iterator[Mapping[str, Any]]:
    """Yields the options of those tasks in these unsent signatures for which a chord is already waiting."""
    for each in signatures or ():
        kind, options = each.get("subtask_type"), each.get("options") or {}
        if kind == "chord":  # It has not begun, so nothing waits for its header.
            yield from members_among(filter(None, [each["kwargs"].get("body")]))
        elif kind in ("chain", "group"):
            yield from members_among(each["kwargs"]["tasks"])
        elif all(options.get(name) for name in ("chord", "group_id", "task_id")):
            yield options
        yield from members_among(options.get("chain"))


def _members_of(results: Any) -> Members:
    return [_members_of(each.results) if isinstance(each, ResultSet) else str(each.id) for each in results]


def _ids_in(members: Members) -> Iterator[str]:
    for each in members:
        yield from [each] if isinstance(each, str) else _ids_in(each)


def _values_of(members: Members, metas: Mapping[str, Mapping[str, Any]]) -> list[Any]:
    return [metas[each]["result"] if isinstance(each, str) else _values_of(each, metas) for each in members]
