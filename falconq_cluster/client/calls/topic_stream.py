"""Chooses the requests that read a topic's stream, without I/O. Each names its position, so any node can serve it.

The first request never waits. It turns `latest` into an offset, so that no retry can skip a message.
"""

from dataclasses import dataclass
from datetime import datetime
from typing import Any

import msgspec

from falconq_cluster.client.answers import Message, Page
from falconq_cluster.client.calls.building import path
from falconq_cluster.client.calls.reading import messages_reader
from falconq_cluster.client.calls.values import rfc3339
from falconq_cluster.client.connections.exchange import Call, Reply

WAIT_MS = 15_000
PAGE_COUNT = 1000
_OFFSETS = {None: "-1", "earliest": "-1", "latest": "now"}
_read_messages = messages_reader(Page, "messages")


@dataclass(frozen=True, slots=True)
class StreamPage:
    """The next messages of a topic, and the position after them."""

    messages: list[Message]
    """Each partition's messages are in their order. There may be none."""
    offset: str
    """Store this once the messages are processed. Pass it as `start` to continue, or to `seek`."""
    is_up_to_date: bool
    """Whether the reader has reached the end of the topic."""


class StreamReading:
    """The state of one reader. Send each `next_call`, and pass its result to `take`, until `is_over`."""

    def __init__(
        self, topic: str, start: str | datetime | None, *, follow: bool, count: int, header: tuple[str, str] | None
    ) -> None:
        self.count = count
        self.is_over = False
        self._topic, self._follows = topic, follow
        self._header = None if header is None else _header_text(header)
        self._time = rfc3339(start) if isinstance(start, datetime) else None
        self._offset = "-1" if isinstance(start, datetime) else _OFFSETS.get(start) or start
        self._until: str | None = None
        """Without `follow`, this is the topic's end when the reading began. Publishers could otherwise prolong it."""
        self._is_at_end = self._has_page = False

    @property
    def _lacks_end(self) -> bool:
        return not self._follows and self._until is None

    def next_call(self) -> Call[StreamPage]:
        if self._lacks_end:
            return self._call(offset="now")
        query = {"offset": self._offset, "fromTime": self._time, "max": self.count, "header": self._header}
        if self._is_at_end:
            return self._call(**query, live="long-poll", waitMs=WAIT_MS)
        return self._call(**query, until=self._until)

    def take(self, page: StreamPage) -> bool:
        """Moves past the page. Returns whether it is news to the reader: the first page, or one with a new offset."""
        if self._lacks_end:
            self._until = page.offset
            return False
        is_news = not self._has_page or page.offset != self._offset
        self._offset, self._is_at_end, self._has_page = page.offset, page.is_up_to_date, True
        self.is_over = page.is_up_to_date and not self._follows
        return is_news

    def _call(self, **query: Any) -> Call[StreamPage]:
        target = path("v1", "topics", self._topic, "stream", **query, envelope=True)
        return Call("GET", target, _read_page, wait_s=query.get("waitMs", 0) / 1000)


def _header_text(header: tuple[str, str]) -> str:
    name, value = msgspec.convert(header, tuple[str, str])
    if ":" in name:
        raise ValueError("a stream can't select by a header whose name has a colon")
    return f"{name}:{value}"


def _read_page(reply: Reply) -> StreamPage:
    messages = _read_messages(b'{"messages":%b}' % (reply.body or b"[]")).messages
    return StreamPage(messages, reply.headers["stream-next-offset"], "stream-up-to-date" in reply.headers)
