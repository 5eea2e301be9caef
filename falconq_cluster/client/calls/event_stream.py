"""Parses an event stream and resumes it after a break, without I/O (WHATWG HTML, section 9.2).

Rules:
- A message counts as seen when the reader requests the next one. Resuming acknowledges only what was seen.
- A reader that stops releases the messages of ordered keys that it has received but not begun. Otherwise a message
  that always fails would take the later ones of its key to the dead letters.
"""

from collections import deque
from collections.abc import Iterator

import msgspec

from falconq_cluster.client.answers import Message, Settled
from falconq_cluster.client.calls.identity import worker_header
from falconq_cluster.client.calls.pulls import LEASES_MAX, events
from falconq_cluster.client.calls.reading import messages_reader
from falconq_cluster.client.calls.settlements import settle
from falconq_cluster.client.calls.values import Duration
from falconq_cluster.client.connections.exchange import Call
from falconq_cluster.client.errors import BadRequest, TopicNotFound
from falconq_cluster.client.workers.leasing.key_order import ordering_key
from falconq_cluster.client.workers.leasing.leases import lease_of

STOPPED = 204
"""This HTTP status means that another stream has replaced this one."""
OVER = frozenset({"replaced", "deleted"})
PAUSE_S = 0.1

_read_message = messages_reader(Message, None)


class Following:
    """The state of one consumer's stream, over all of its connections."""

    def __init__(self, topic: str, consumer: str, *, lease_ms: Duration | None, shared: bool) -> None:
        self._call = events(topic, consumer, lease_ms=lease_ms, shared=shared)
        self._source = topic, consumer
        self._name = worker_header()
        self._last_id = ""
        self._rest = b""
        self._fields: dict[str, list[str]] = {}
        self._events: deque[dict[str, list[str]]] = deque()
        """The fields of the complete events that the reader has not reached."""
        self._unsettled: list[str] = []
        """The leases of messages that were seen since the stream was last resumed."""
        self._has_connected = False
        self.is_over = False

    def connect(self) -> Call[None]:
        """Returns the call that opens or resumes the stream."""
        self._rest, self._fields = b"", {}
        return self._call.changed(headers={**self._call.headers, **self._name, "Last-Event-ID": self._last_id})

    def connected(self, status: int) -> None:
        """Records that the stream is open, which has acknowledged all messages seen before."""
        self._unsettled.clear()
        self._has_connected, self.is_over = True, status == STOPPED

    def refused(self, error: BadRequest | TopicNotFound) -> None:
        """Handles a refusal to resume the stream, and raises the error if it has neither of these two causes.

        If the topic was deleted, the stream ends. If a restore has made the last event's id invalid, its number is
        reset.
        """
        number, _, name = self._last_id.partition("-")
        if self._has_connected and isinstance(error, TopicNotFound):
            self.is_over = True
        elif name and number != "0":
            self._last_id = f"0-{name}"
        else:
            raise error

    def feed(self, data: bytes) -> Iterator[Message]:
        """Yields the messages that these bytes complete."""
        *lines, self._rest = (self._rest + data).split(b"\n")
        for line in lines:
            name, _, value = line.decode().partition(":")
            if name:
                self._fields.setdefault(name, []).append(value.removeprefix(" "))
            elif not line:
                self._events.append(self._fields)
                self._fields = {}
        while self._events:
            yield from self._event(self._events.popleft())

    def last_calls(self) -> Iterator[Call[Settled]]:
        """Yields the calls that settle the leases when the reader stops."""
        if self.is_over:
            return
        unread = [_read_message("\n".join(each["data"])) for each in self._events if each.get("event") == ["message"]]
        released = [lease_of(message) for message in unread if ordering_key(message) is not None]
        for start in range(0, len(self._unsettled), LEASES_MAX):
            yield settle(*self._source, ack=self._unsettled[start : start + LEASES_MAX])
        for start in range(0, len(released), LEASES_MAX):
            yield settle(*self._source, release=released[start : start + LEASES_MAX])

    def _event(self, fields: dict[str, list[str]]) -> Iterator[Message]:
        kind, data = fields.get("event", [""])[-1], "\n".join(fields.get("data", []))
        if kind == "goodbye":
            self.is_over = msgspec.json.decode(data)["reason"] in OVER
        elif kind == "message":
            message = _read_message(data)
            yield message
            self._last_id = fields["id"][-1]
            if message.lease is not None:
                self._unsettled.append(message.lease.id)
