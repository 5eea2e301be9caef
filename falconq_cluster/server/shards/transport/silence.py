"""Finds the members of another shard that have gone silent, such as a paused process or a machine that drops packets.

A missing response proves nothing, because its request may be a long poll or wait behind many others. So a member that
owes a response and has sent nothing for a moment gets a probe, on a link of its own that all requests share. If that
goes unanswered too, the other members are probed. The first member counts as *silent* if it has still sent nothing a
while after another one has answered. It stays so until any of its bytes arrives.

Rules:
- Members are compared with each other. A slow network, or a shard that hangs as a whole, makes none of them silent, and
  at least one member always counts as responsive.
- Time is measured by counting the periodic checks (sweeps), so a pause of this node is not mistaken for another's
  silence.
- A member owes its answer even if the request's client has left.
"""

import asyncio
from collections.abc import Collection, Iterable

from falconq_cluster.server.shards.transport.calls import Reach
from falconq_cluster.server.shards.transport.links import Contact, Dialler, Link
from falconq_cluster.server.shards.transport.wire import Kind, frame

SWEEP_MS = 100
"""Deadlines and silence are checked at this interval, which costs less than a timer for each request."""
PROBE_AFTER_MS = 200
COMPARE_AFTER_MS = 200
"""The other members are probed when a probe has had no answer for this long."""
ANSWER_MS_MIN = 600
RETRY_MS = 250
"""The pause after a probe that has failed."""
_PROBE = frame(Kind.CALL, Reach())
"""The call that is sent as a probe. Nodes of every release answer it without using their log or their disk."""


class _Member:
    """Tracks how long one member has not responded, and holds the probe that checks it."""

    __slots__ = ("contact", "is_silent", "link", "outlasted_ms", "probe", "quiet_ms")

    def __init__(self, address: str) -> None:
        self.contact = Contact(address)
        self.is_silent = False
        self.quiet_ms = 0
        """How long it has owed an answer and sent nothing."""
        self.outlasted_ms = 0
        """How much of `quiet_ms` has passed since another member answered."""
        self.probe: asyncio.Task[None] | None = None
        self.link: Link | None = None
        """The link of its probes."""

    def forget(self) -> None:
        self.is_silent = self.contact.is_asked = self.contact.has_answered = False
        self.quiet_ms = self.outlasted_ms = 0
        if self.probe is not None:
            self.probe.cancel()
        if self.link is not None:
            self.link.close()
        self.probe = self.link = None


class SilenceDetector:
    """Watches the members of one pool."""

    def __init__(self, dialler: Dialler, shard: str, cluster_id: str, *, answer_ms: int) -> None:
        """A member must answer a probe within `answer_ms` plus the duration of its last handshake."""
        self._dialler, self._shard, self._cluster_id = dialler, shard, cluster_id
        self._answer_ms = max(answer_ms, ANSWER_MS_MIN)
        self._timeout_ms = max(dialler.timeout_ms, self._answer_ms)
        self._members: dict[str, _Member] = {}

    @property
    def links(self) -> list[Link]:
        """The links of the probes, of which each member has at most one."""
        return [each.link for each in self._members.values() if each.link is not None]

    def set_addresses(self, addresses: Collection[str]) -> None:
        before = self._members
        self._members = {address: before.get(address) or _Member(address) for address in addresses}
        for address, member in before.items():
            if address not in addresses:
                member.forget()
        if all(each.is_silent for each in self._members.values()):
            self.forget()

    def contact(self, address: str) -> Contact:
        member = self._members.get(address)
        return Contact(address) if member is None else member.contact

    def is_silent(self, address: str) -> bool:
        member = self._members.get(address)
        return member is not None and member.is_silent

    def forget(self) -> None:
        """Ends all probes and drops their verdicts, which would otherwise grow stale."""
        for member in self._members.values():
            member.forget()

    def sweep(self, awaited: Iterable[Contact]) -> list[str]:
        """Returns the addresses that have become silent. `awaited` are the members with requests in progress."""
        members = self._members.values()
        if len(members) <= 1:
            return []
        for contact in awaited:
            contact.is_asked = True
        has_any_answered = any(each.contact.has_answered for each in members)
        found = []
        for member in members:
            if member.contact.has_answered:
                member.contact.has_answered = member.is_silent = False
                member.quiet_ms = member.outlasted_ms = 0
                if member.link is None or not member.link.is_open:
                    # Open the probe's link now. If a firewall later drops the pooled connections, it drops this one
                    # too, so the probe notices.
                    self._start_probe(member)
            elif member.contact.is_asked and self._falls_silent(member, has_other_answered=has_any_answered):
                member.is_silent = True
                if member.link is not None:
                    # The member may be alive and only its connections dead, so make the next probe open a new one.
                    member.link.close()
                found.append(member.contact.address)
        return found

    def _falls_silent(self, member: _Member, *, has_other_answered: bool) -> bool:
        """Notes one more interval without an answer from the member, and starts the probes that are due.

        Returns True only at the moment when the member begins to count as silent.
        """
        member.quiet_ms += SWEEP_MS
        if member.quiet_ms >= PROBE_AFTER_MS:
            self._start_probe(member)
        if member.is_silent:
            return False
        compared_ms = member.quiet_ms - PROBE_AFTER_MS - COMPARE_AFTER_MS
        if member.outlasted_ms or (has_other_answered and compared_ms > 0):
            member.outlasted_ms += SWEEP_MS
        elif compared_ms >= 0:
            for other in self._members.values():
                self._start_probe(other)
        handshake_ms = member.contact.handshake_ms // SWEEP_MS * SWEEP_MS
        return COMPARE_AFTER_MS + member.outlasted_ms >= self._answer_ms + handshake_ms

    def _start_probe(self, member: _Member) -> None:
        if member.probe is None or member.probe.done():
            member.contact.is_asked = True
            member.probe = asyncio.create_task(self._probe(member))

    async def _probe(self, member: _Member) -> None:
        """Makes the member send a handshake, or a response if the link is open. The link records that in `contact`."""
        link = member.link
        try:
            if link is None or not link.is_open:
                link = member.link = Link(member.contact)
                await link.open(self._dialler, self._shard, self._cluster_id)
            else:
                has_ended = asyncio.Event()
                link.send(_PROBE, lambda *_: has_ended.set())
                async with asyncio.timeout(self._timeout_ms / 1000):
                    await has_ended.wait()
        except OSError:  # This includes the timeout.
            assert link is not None
            link.close()
            await asyncio.sleep(RETRY_MS / 1000)
