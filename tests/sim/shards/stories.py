"""One story for each invariant of shards. Each brings about the moment in which only one guard keeps it."""

import asyncio
import os
from unittest.mock import patch

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.broker import Broker
from falconq_cluster.server.broker.delivery.topic_pulls import TopicsPull
from falconq_cluster.server.machine.commands.directory import FIRST
from tests.sim.faults.backups import Backups
from tests.sim.shards.groups import Groups, begin, node_of, state_of, until
from tests.sim.shards.ledger import Ledger
from tests.sim.world.loop import Socket
from tests.sim.world.time import US_PER_S, Violation

HANDSHAKE_BYTES = 200
CUT_STEP = int(os.environ.get("SHARD_CUT_STEP", "11"))
"""With 1, the hop is cut at each byte."""


async def a_first_publish_races_the_first_added_shard(groups: Groups) -> None:
    """A follower does not know of shards yet, and proposes a topic that has just got another home."""
    ledger = Ledger(groups)
    await groups.form(3)
    first, other = groups["shard-0"], groups.start("shard-1", 1)
    await asyncio.sleep(2)
    leader, behind = first.leader(), first.follower()
    await ledger.publish(behind, "warm")
    first.isolate(behind, only_incoming=True)
    await groups.request(leader, "POST", "/v1/shards", {"name": "shard-1"})
    await groups.request(leader, "PUT", "/v1/families/shop", {"shard": "shard-1"})
    await ledger.publish(other.live_hosts()[0], "shop")
    late = begin(ledger.publish(behind, "shop"))
    await asyncio.sleep(0.02)
    first.rejoin(behind)
    await late
    await ledger.check()


async def a_write_races_a_move(groups: Groups) -> None:
    """A follower has not seen the fence, and proposes a message after the family was copied."""
    ledger = Ledger(groups)
    await groups.form(3, 1)
    first = groups["shard-0"]
    leader, behind = first.leader(), first.follower()
    await ledger.publish(behind, "shop")
    first.isolate(behind, only_incoming=True)
    await groups.request(leader, "POST", "/v1/shards/shard-1/moves", {"families": ["shop"], "force": True})
    await until(lambda: state_of(leader).directory.home_of("shop") != FIRST)
    late = begin(ledger.publish(behind, "shop"))
    await asyncio.sleep(0.02)
    first.rejoin(behind)
    await late
    await ledger.check()


async def a_deposed_leader_has_an_old_copy(groups: Groups) -> None:
    """Its operation with a new token reaches the log after the token's revocation.

    It stalls after proposing. If it noticed its isolation, it would not send the operation again.
    """
    await groups.form(1, 3)
    other = groups["shard-1"]
    deposed = other.leader()
    other.isolate(deposed)
    creating = begin(groups.until_ok("POST", "/v1/tokens", {"name": "brief", "roles": ["admin"]}))
    await asyncio.sleep(0.1)
    other.pause(deposed, 2 * US_PER_S)
    await until(lambda: "brief" in other.state().tokens)
    revoking = begin(groups.until_ok("DELETE", "/v1/tokens/brief"))
    await until(lambda: "brief" not in other.state().tokens)
    other.rejoin(deposed)
    await asyncio.gather(creating, revoking, asyncio.sleep(3))
    assert all(
        state_of(host).directory.entries == groups["shard-0"].state().directory.entries for host in other.live_hosts()
    )


async def a_follower_of_shard_0_has_not_seen_a_placement(groups: Groups) -> None:
    ledger = Ledger(groups)
    await groups.form(3, 1, is_open=True)
    await groups.until_ok("PATCH", "/v1/shards/shard-0", {"open": False})
    await asyncio.sleep(0.1)
    first = groups["shard-0"]
    leader, behind = first.leader(), first.follower()
    first.isolate(behind, only_incoming=True)
    reply = await ledger.publish(leader, "shop")
    assert (reply.status, reply.shard) == (201, "shard-1")
    reading = asyncio.gather(ledger.read(behind, "shop"), ledger.list_topics(behind))
    await asyncio.sleep(0.02)
    first.rejoin(behind)
    await reading


async def a_follower_that_knows_of_no_shards_lists_topics(groups: Groups) -> None:
    ledger = Ledger(groups)
    await groups.form(3)
    first, other = groups["shard-0"], groups.start("shard-1", 1)
    await asyncio.sleep(2)
    leader, behind = first.leader(), first.follower()
    first.isolate(behind, only_incoming=True)
    await groups.request(leader, "POST", "/v1/shards", {"name": "shard-1"})
    await groups.request(leader, "PUT", "/v1/families/shop", {"shard": "shard-1"})
    assert (await ledger.publish(other.live_hosts()[0], "shop")).is_done
    listing = begin(ledger.list_topics(behind))
    await asyncio.sleep(0.02)
    first.rejoin(behind)
    await listing


async def the_hop_is_cut_anywhere(groups: Groups) -> None:
    """This covers the handshake, the request and the response, on new connections and on pooled ones."""
    ledger = Ledger(groups)
    await groups.form(1, 1)
    await groups.until_ok("PUT", "/v1/families/shop", {"shard": "shard-1"})
    asked, home = groups["shard-0"].leader(), groups["shard-1"].leader()
    left: int | None = None

    def passes(socket: Socket, data: bytes) -> int | None:
        nonlocal left
        dialler, acceptor = (socket, socket.peer) if socket.is_dialler else (socket.peer, socket)
        if left is None or (dialler.loop.process, acceptor.loop.process) != (asked.process, home.process):
            return None
        passed, left = left, left - len(data) if left > len(data) else None
        return passed if left is None else None

    groups.world.passes = passes
    for position in range(0, 2000, CUT_STEP):
        is_pooled = position // CUT_STEP % 4 == 0
        left = None
        if is_pooled:
            await ledger.publish(asked, "shop")  # This leaves a connection in the pool.
        left = position
        if (await ledger.publish(asked, "shop")).is_done and not is_pooled and position > HANDSHAKE_BYTES:
            break
    left = None
    assert {reply.status for reply in ledger.replies.values()} >= {201, 503}
    await ledger.check()


async def a_pull_takes_from_three_shards(groups: Groups, *, loses_response: bool = False) -> None:
    ledger = Ledger(groups)
    await groups.form(1, 1, 1)
    asked = groups["shard-0"].leader()
    for topic, shard in (("a", "shard-1"), ("b", "shard-2"), ("c", "shard-0")):
        await groups.until_ok("PUT", f"/v1/families/{topic}", {"shard": shard})
        for _ in range(2):
            await ledger.publish(asked, topic)
    if loses_response:
        home = groups["shard-1"].leader().process
        groups.world.passes = lambda socket, data: 0 if socket.loop.process is home and b"lease" in data else None
    reply = await groups.request(asked, "POST", "/v1/pull", {"topics": ["a", "b", "c"], "consumer": "w", "max": 3})
    ledger.check_leases("w", 3)
    assert reply.status == (504 if loses_response else 200)


async def a_pull_loses_the_response_of_a_shard(groups: Groups) -> None:
    await a_pull_takes_from_three_shards(groups, loses_response=True)


async def a_pull_does_not_learn_what_a_topic_has_leased(groups: Groups, topics: list[str]) -> tuple[int, int]:
    """Returns the status and the number of deliveries. The outcome of `a.unsure` is unknown, as after a snapshot."""
    ledger = Ledger(groups)
    await groups.form(1, 1)
    asked = groups["shard-0"].leader()
    for family, shard in (("a", "shard-1"), ("b", "shard-0")):
        await groups.until_ok("PUT", f"/v1/families/{family}", {"shard": shard})
    for topic in topics * 2:
        await ledger.publish(asked, topic)
    pulled = TopicsPull._pulled

    def hide(pull, consumer, result):
        pulled(pull, consumer, FalconQError("unknown_outcome", "lost") if consumer[0] == "a.unsure" else result)

    with patch.object(TopicsPull, "_pulled", hide):
        reply = await groups.request(asked, "POST", "/v1/pull", {"topics": topics, "consumer": "w", "max": 3})
    ledger.check_leases("w", 3)
    return reply.status, len(reply.body.get("deliveries", ()))


async def a_shard_hangs_under_many_requests(groups: Groups) -> None:
    """The run has a `requests_max` of 40."""
    ledger = Ledger(groups)
    await groups.form(1, 1, 1)
    asked = groups["shard-0"].leader()
    for topic, shard in (("hung", "shard-1"), ("well", "shard-2")):
        await groups.until_ok("PUT", f"/v1/families/{topic}", {"shard": shard})
        await ledger.publish(asked, topic)
    groups["shard-1"].pause(groups["shard-1"].leader(), 20 * US_PER_S)
    flood = asyncio.gather(*(ledger.publish(asked, "hung") for _ in range(60)))
    await asyncio.sleep(0.1)
    replies = [await ledger.publish(asked, topic) for topic in ("own", "well")]
    pull = {"topics": ["hung", "well"], "consumer": "w", "waitMs": 1000}
    replies.append(await groups.request(asked, "POST", "/v1/pull", pull))
    if not all(reply.is_done for reply in replies):
        raise Violation(f"a hung shard stops the others: {[reply.status for reply in replies]}")
    await flood
    await ledger.check()


async def a_leader_dies_during_a_move(groups: Groups, step: str, victim: str) -> None:
    """A family moves there and back under publishes. Each time, the victim's leader dies at this step."""
    ledger = Ledger(groups)
    await groups.form(3, 3)
    for _ in range(5):
        await ledger.publish(groups["shard-0"].leader(), "shop")

    async def publish() -> None:
        while True:
            sent.append(begin(ledger.publish(groups["shard-0"].live_hosts()[0], "shop")))
            await asyncio.sleep(0.05)

    for source, target in ((groups["shard-0"], groups["shard-1"]), (groups["shard-1"], groups["shard-0"])):
        await until(lambda: all(each.leader() and not each.state().directory.moving for each in groups.groups.values()))
        await until(lambda target=target: "shop" not in target.state().topics)
        reached = {
            "expected": lambda state: state.directory.moves,
            "copying": lambda state: state.imports.staging,
            "fenced": lambda state: state.directory.moving,
            "imported": lambda state: "shop" in state.topics,
        }[step]
        sent: list[asyncio.Task] = []
        publishing = begin(publish())
        asking = begin(groups.until_ok("POST", f"/v1/shards/{target.name}/moves", {"families": ["shop"]}))
        await until(lambda target=target, reached=reached: reached(target.state()), step_s=0.0002)
        dying = source if victim == "source" else target
        dying.crash(dying.leader(), is_power_loss=True)
        await asking
        await until(lambda source=source: "shop" not in source.state().topics)
        publishing.cancel()
        await asyncio.gather(*sent)
        await until(lambda dying=dying: len(dying.live_hosts()) == 3)
    await ledger.check()


async def time_a_move(groups: Groups) -> tuple[float, float]:
    """Returns the seconds of a move until its fence, and those of its pause."""
    ledger, loop = Ledger(groups), asyncio.get_running_loop()
    await groups.form(1, 1)
    first = groups["shard-0"]
    await ledger.publish(first.leader(), "shop")
    began_s = loop.time()
    asking = begin(groups.until_ok("POST", "/v1/shards/shard-1/moves", {"families": ["shop"]}))
    await until(lambda: first.state().directory.moving, step_s=0.0002)
    fenced_s = loop.time()
    await until(lambda: not first.state().directory.moving, step_s=0.0002)
    switched_s = loop.time()
    await asking
    assert "shop" in groups["shard-1"].state().topics
    await ledger.check()
    return fenced_s - began_s, switched_s - fenced_s


async def pulls_name_a_shard_that_hangs(groups: Groups) -> None:
    """Once the shard is known to hang, they take no longer than without it."""
    ledger = Ledger(groups)
    await groups.form(1, 1)
    asked, loop = groups["shard-0"].leader(), asyncio.get_running_loop()
    await groups.until_ok("PUT", "/v1/families/hung", {"shard": "shard-1"})
    for topic in ("hung", "well", "well", "well"):
        await ledger.publish(asked, topic)
    groups["shard-1"].pause(groups["shard-1"].leader(), 60 * US_PER_S)
    await groups.until_ok("POST", "/v1/pull", {"topics": ["hung", "well"], "consumer": "w"})
    await asyncio.sleep(3)
    began = loop.time()
    for topics in (["hung", "well"], ["hung*", "well*"]):
        await groups.until_ok("POST", "/v1/pull", {"topics": topics, "consumer": "w"})
    if loop.time() - began > 0.2:
        raise Violation("a hung shard delays the pulls of the others")


async def a_shard_restarts_while_shard_0_is_dead(groups: Groups) -> None:
    """Its steady traffic adds no entry to shard 0 either."""
    ledger = Ledger(groups)
    await groups.form(1, 1)
    await groups.until_ok("PUT", "/v1/families/shop", {"shard": "shard-1"})
    first, host = groups["shard-0"].leader(), groups["shard-1"].leader()
    before = node_of(first).applied_index
    for number in range(50):  # The store is flushed meanwhile, so the restart replays no copy.
        assert (await ledger.publish((first, host)[number % 2], "shop")).is_done
        await asyncio.sleep(0.1)
    assert node_of(first).applied_index == before
    groups["shard-0"].crash(first, restart=False)
    groups["shard-1"].crash(host, is_power_loss=True)
    await asyncio.sleep(6)
    if not (await ledger.publish(host, "shop.new")).is_done:
        raise Violation("a dead shard 0 stops another shard")
    assert (await ledger.publish(host, "unplaced")).status == 503


async def a_dead_target_returns_after_another_command(groups: Groups) -> None:
    """The target has a complete copy, and its move is about to get the fence."""
    ledger = Ledger(groups)
    await groups.form(1, 1, 1)
    first, dead = groups["shard-0"], groups["shard-1"]
    await ledger.publish(first.leader(), "shop")
    asking = begin(groups.until_ok("POST", "/v1/shards/shard-1/moves", {"families": ["shop"]}))
    await until(lambda: dead.state().staged, step_s=0.0002)
    groups.halt(dead)
    await asking
    await groups.until_ok("POST", "/v1/shards/shard-2/moves", {"families": ["shop"]})
    await until(lambda: "shop" not in first.state().topics)
    groups.revive(dead)
    await asyncio.sleep(10)
    assert ("shop" in groups["shard-2"].state().topics, dead.state().imports.staging) == (True, None)
    await ledger.check()


async def a_source_returns_after_its_target_was_restored(groups: Groups, *, is_written: bool = False) -> None:
    """The source went down before it had deleted its copy, which is now the last one."""
    ledger = Ledger(groups)
    await groups.form(1, 1, 1)
    await groups.until_ok("PUT", "/v1/families/shop", {"shard": "shard-1"})
    first, source = groups["shard-0"], groups["shard-1"]
    await ledger.publish(first.leader(), "shop")
    (backup := Backups(groups["shard-2"])).take(groups["shard-2"].leader())
    asking = begin(groups.until_ok("POST", "/v1/shards/shard-2/moves", {"families": ["shop"]}))
    await until(lambda: first.state().directory.homes["shop"].move_id, step_s=0.0002)
    groups.halt(source)
    await asking
    groups.start("shard-2", 1, backup=backup)
    await groups.until_ok("POST", "/v1/shards/shard-2/accept", {"force": True})
    if is_written:
        await groups.until_ok("PUT", "/v1/topics/shop", {})
        await groups.until_ok("PUT", "/v1/topics/shop/schedules/yearly", {"cron": "0 3 1 1 *", "message": 1})
    groups.revive(source)
    await asyncio.sleep(15)
    if is_written:
        (move,) = (await groups.until_ok("GET", "/v1/shards/shard-2/moves")).body["failed"]
        assert "shard-1 keeps the earlier 1 message" in move["error"]
        abort = await groups.request(first.leader(), "POST", "/v1/shards/shard-2/moves:abort", {"families": ["shop"]})
        assert abort.body["details"]["losses"]
        await groups.until_ok("GET", "/v1/topics/shop/schedules/yearly")
        await groups.until_ok("DELETE", "/v1/topics/shop")
        await asyncio.sleep(10)
    await ledger.check()
    assert not first.state().directory.moves


async def a_follower_learns_of_shards_while_a_read_waits_for_an_index(groups: Groups) -> None:
    """The index may be of another shard's log, so reaching it proves nothing, and the leader must be asked."""
    await groups.form(3)
    first, _ = groups["shard-0"], groups.start("shard-1", 1)
    for host in first.live_hosts():  # Each node opens its session with an entry.
        await Ledger(groups).publish(host, "shop")
    await asyncio.sleep(2)
    behind = first.follower()
    lines = f"FalconQ-Min-Index: {node_of(behind).applied_index + 1}\r\n"
    reading = begin(groups.request(behind, "GET", "/v1/topics/shop", lines=lines))
    await asyncio.sleep(0.02)
    with patch.object(Broker, "confirm_read", autospec=True, side_effect=Broker.confirm_read) as confirm_read:
        adding = begin(groups.request(first.leader(), "POST", "/v1/shards", {"name": "shard-1"}))
        assert (await reading).is_done
        assert state_of(behind).directory.layout is not None
        assert any(call.args[0]._engine is node_of(behind).node.engine for call in confirm_read.call_args_list)
    await adding
