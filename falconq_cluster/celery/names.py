"""The names of the topics and consumers that stand for Celery's queues and exchanges.

The virtual host becomes a prefix. A name that the cluster does not accept is made valid and gets a digest, so that
different names stay different. Release 0.1.0 used neither, and the topics that it created may still hold tasks.
"""

from __future__ import annotations

import hashlib
import logging
import re
from collections.abc import Mapping
from contextlib import suppress
from functools import cache
from typing import Any

from falconq_cluster.celery.outages import Unavailable, briefly
from falconq_cluster.client import Client, Topic
from falconq_cluster.client.errors import Forbidden, TopicNotFound
from falconq_cluster.client.workers.leases import Source
from falconq_cluster.tasks.queues import count_unfinished

log = logging.getLogger(__name__)

CONSUMER = "celery"
"""The consumer that all workers of a durable queue share."""
NAME_CHARS_MAX = 200
DIGEST_CHARS = 8
WARNING_S = 1.0
"""The timeout for checking the topic of release 0.1.0.

That topic may be in another shard, whose outage must not block this queue.
"""
NOT_IN_NAMES = re.compile(r"[^A-Za-z0-9._-]")
EXACT_NAME_LEASE_MS = 60_001
"""This `leaseMs` value marks a new topic as belonging only to the queue of exactly its name.

Without it, the queue `build:large` would mistake the topic `build_large` for its own from release 0.1.0. The setting
works as a marker because every token can read it, and because pulls specify their own lease duration.
"""


def name_of(text: str) -> str:
    """Returns the text if it is a valid name, and otherwise a valid name that no other text has."""
    return text if _without_digest(text) == text else _with_digest(text)


class TopicNames:
    """Finds and remembers the topic for each queue or exchange of one virtual host."""

    def __init__(self, client: Client, virtual_host: str) -> None:
        self._client = client
        # Without a digest, the hosts `a` and `a.b` could share the topic `a.b.c`.
        host = _with_digest(virtual_host).replace(".", "_") if "." in virtual_host else virtual_host
        self._prefix = f"{name_of(host)}." if host else ""
        self._topics: dict[str, str] = {}

    def topic_of(self, name: str) -> str:
        if name not in self._topics:
            self._topics[name] = self._find(name)
        return self._topics[name]

    def settings_for(self, name: str, settings: Mapping[str, Any]) -> Mapping[str, Any]:
        """Returns the settings for a new topic, with `EXACT_NAME_LEASE_MS` if 0.1.0 could map another name to it."""
        topic = self.topic_of(name)
        is_ambiguous = topic == name and ("_" in topic or len(topic) == NAME_CHARS_MAX)
        return {**settings, "leaseMs": EXACT_NAME_LEASE_MS} if is_ambiguous else settings

    def warn_of_stranded_tasks(self, queue: str) -> None:
        """Warns if the queue is in a virtual host, and the topic that 0.1.0 used for it still has tasks."""
        topic, old = self.topic_of(queue), _without_digest(queue)
        with suppress(Forbidden, Unavailable), briefly(WARNING_S):
            if not self._prefix or self._old_topic(queue) is None:
                return
            if count := count_unfinished(self._client, Source(old, CONSUMER), with_leased=True):
                log.warning(
                    "The queue %r uses the topic %s, but the topic %s has %d unfinished tasks. If this application "
                    "sent them with release 0.1.0, which ignored the path of the broker URL, run a worker with the "
                    "URL's path removed until they are done.",
                    *(queue, topic, old, count),
                )

    def _find(self, name: str) -> str:
        topic = name_of(self._prefix + name)
        if self._prefix or topic == name or self._lookup(topic) is not None:
            return topic
        if (old := self._old_topic(name)) is None:
            return topic
        _warn_of_kept_topic(name, old.name, topic)
        return old.name

    def _old_topic(self, name: str) -> Topic | None:
        found = self._lookup(_without_digest(name))
        return None if found is None or found.settings.get("leaseMs") == EXACT_NAME_LEASE_MS else found

    def _lookup(self, topic: str) -> Topic | None:
        try:
            return self._client.topic(topic)
        except (TopicNotFound, Forbidden):
            return None


@cache
def _warn_of_kept_topic(name: str, old: str, new: str) -> None:
    log.warning(
        "%r keeps its existing topic %s, which it shares with any name that differs only in special characters. To "
        "move it to the topic %s, stop its programs and delete %s once it is empty.",
        *(name, old, new, old),
    )


def _without_digest(text: str) -> str:
    name = NOT_IN_NAMES.sub("_", text)
    return (name if name[:1].isalnum() or name[:1] == "_" else f"_{name}")[:NAME_CHARS_MAX]


def _with_digest(text: str) -> str:
    digest = hashlib.sha256(text.encode(errors="backslashreplace")).hexdigest()[:DIGEST_CHARS]
    return f"{_without_digest(text)[: NAME_CHARS_MAX - DIGEST_CHARS - 1]}-{digest}"
