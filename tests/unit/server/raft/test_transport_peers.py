"""Peers of a transport that come and go while it runs."""

import asyncio
from dataclasses import replace

from falconq_cluster.server.machine.format.cluster_rows import MemberChanges
from tests.unit.server.raft.transport_rig import (
    QUICK,
    Caller,
    Member,
    make_frame,
    on_both_loops,
    started,
    stopped,
    until,
)


@on_both_loops
async def test_peers_that_come_are_connected_and_those_that_go_get_what_was_sent_and_are_refused():
    a, b, c = Member("a", "b"), Member("b", "a"), Member("c", "a")
    await started(a, b, c, introduce=False)
    a.knows(b)
    c.knows(a)
    await until(lambda: a.transport.is_connected("b"))
    assert not a.transport.is_connected("c")
    a.transport.set_peers(["b", "c"], {"c": c.address})
    await until(lambda: a.transport.is_connected("c") and c.transport.is_connected("a"))
    a.transport.send("b", make_frame(7))
    a.transport.set_peers(["c"], {})
    await until(lambda: b.events.of("a") == ["up", "down"] and a.events.of("b") == ["up", "down"])
    assert b.events.numbers() == [7]
    b.knows(a)
    await until(lambda: "'b' is not a member" in b.events.refusals.get("a", ""))
    a.transport.set_peers(["b", "c"], {})
    await until(lambda: a.transport.is_connected("b"))
    assert a.events.of("c") == ["up"]
    await stopped(a, b, c)


@on_both_loops
async def test_a_member_that_was_called_during_its_lookup_dials_again_when_the_connection_ends():
    asked: list[str] = []

    async def resolve(host: str, port: int) -> list[str]:
        asked.append(host)
        if len(asked) == 1:
            await asyncio.Event().wait()
        return [host]

    a, b = Member("a", "b"), Member("b", "a", resolve=resolve, limits=replace(QUICK, connect_timeout_ms=20_000))
    await started(a, b, introduce=False)
    b.knows(a)
    await until(lambda: asked)
    caller = await Caller.authenticated(b)
    await until(lambda: b.transport.is_connected("a"))
    await caller.close()
    await until(lambda: b.events.of("a") == ["up", "down", "up"])
    assert b.events.refusals == {}
    await stopped(a, b)


async def is_let_in(*, secret: bytes, configured: str) -> bool:
    """Whether a node lets in a member that was added while it was down."""
    old = Member("a", configured, secret=secret)
    new = Member("d", "a", secret=secret, changes=MemberChanges(9, {"d": "there:1"}))
    await started(old, new, introduce=False)
    old.transport.set_peers(["b"], {})
    new.knows(old)
    await until(lambda: old.transport.is_connected("d") or "is not a member" in new.events.refusals.get("a", ""))
    is_connected = old.transport.is_connected("d")
    await stopped(old, new)
    return is_connected


@on_both_loops
async def test_a_member_that_was_added_meanwhile_needs_the_secret():
    assert await is_let_in(secret=b"secret", configured="b")
    assert not await is_let_in(secret=b"", configured="bd"), "a removed node may still be in the settings"
    assert not await is_let_in(secret=b"", configured="b")


@on_both_loops
async def test_a_member_that_can_not_dial_gets_its_bulk_connection_from_the_peer():
    a, b = Member("a", "b"), Member("b", "a")
    await started(a, b, introduce=False)
    a.knows(b)
    await until(lambda: a.transport.is_connected("b") and b.transport.is_connected("a"))
    b.transport.send_bulk("a", make_frame(7))
    a.transport.open_bulk("b")
    await until(lambda: a.events.numbers() == [7])
    await stopped(a, b)
