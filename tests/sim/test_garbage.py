"""No request leaves garbage that only the collector could free, however it ends.

A node freezes its old objects (`node/resources/garbage.py`), and a request that waits becomes old. So a reference cycle
that outlasts a request is a leak. These tests send every kind of request, to its shard and through another one, while
the collector is off. They then look for unreachable objects, and for whatever else is still held for the request.
"""

import asyncio
import gc
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from functools import cache
from unittest.mock import patch

import pytest

from falconq_cluster.server.broker.api.wait import Wait
from falconq_cluster.server.broker.jobs.waits import JobWait
from falconq_cluster.server.broker.proposals.waiters import Pending, Waiter
from falconq_cluster.server.broker.publish.submission import Submission
from falconq_cluster.server.gateway.http.routing import Request
from falconq_cluster.server.raft.contact import Contact
from falconq_cluster.server.shards.transport.pool import PendingRequest
from falconq_cluster.server.sqs.protocol import signatures
from tests.cycles import collect_cycles
from tests.sim.profiles import QUIET
from tests.sim.shards.every_request import HOME, EveryRequest, Sample
from tests.sim.shards.groups import NO_RESPONSE, Groups, begin, until
from tests.sim.shards.serving import Serving
from tests.sim.world.loop import AsyncWorld
from tests.sim.world.time import US_PER_S, Process

pytestmark = pytest.mark.slow

ITERATION_US = 100
OF_MSGSPEC = {"_get_class_mro_and_typevar_mappings.<locals>.inner", "_collect_component_types.<locals>.collect"}
"""It makes these cycles when it first inspects a type. They are garbage within that call, so they are never frozen."""
OF_REQUESTS = (Request, Wait, Pending, Submission, PendingRequest, JobWait, Waiter, BaseException)
"""These are counted too, because the collector does not see a cycle through a struct with `gc=False`."""
NEVER_SUCCEED = {"removeShard", "adoptShards", "sqsCancelMessageMoveTask"}
"""These need another shard, a restore or a running task, so only their refusals are tested."""


@cache
def _is_of_request(kind: type) -> bool:
    return issubclass(kind, OF_REQUESTS)


def _objects_of_requests() -> dict[int, object]:
    return {id(each): each for each in gc.get_objects() if _is_of_request(type(each))}


class Trial(EveryRequest):
    """The shards of one test, and what its requests have left."""

    def __init__(self) -> None:
        super().__init__(Groups(AsyncWorld("garbage"), QUIET))
        self.cycles: dict[str, str] = {}
        """Each kind of cycle, and what has left it first."""
        self.is_busy = False
        gc.unfreeze()
        self._of_earlier_tests = _objects_of_requests()
        """What this process held before the trial. The references keep their ids from being used again."""

    def run(self, story: Callable[[], Awaitable[None]], *, members: int = 1) -> None:
        async def play() -> None:
            await self.start(members)
            for is_sqs in (False, True):
                await self.prepare(is_sqs=is_sqs)
            self.all = self.samples()
            self.groups.world.iteration_us = lambda _process: ITERATION_US
            for node in self.nodes:
                node.delay_turns(lambda: ITERATION_US / US_PER_S, lambda: self.is_busy)
            gc.collect()
            gc.freeze()
            await story()
            gc.unfreeze()
            await self.check("the frozen objects")

        gc.disable()
        try:
            with patch.object(signatures, "_check_time"):  # botocore signs with the real time.
                self.groups.run(play())
        finally:
            gc.unfreeze()
            gc.enable()
        if self.cycles:
            pytest.fail("\n".join(f"{what} left a cycle: {cycle}" for cycle, what in self.cycles.items()))

    def keep_busy(self) -> None:
        """From now on, each piece of each request waits for its turn."""
        self.is_busy = True
        for node in self.nodes:
            node.service.work.is_spent = True

    async def check(self, what: str) -> None:
        await asyncio.sleep(0.01)
        await until(lambda: not any(node.leftovers() for node in self.nodes))
        cycles = collect_cycles() - OF_MSGSPEC
        cycles |= {f"{name} objects that the collector can't free" for name in self.kept_kinds()}
        self.cycles = dict.fromkeys(cycles, what) | self.cycles

    def kept_kinds(self) -> list[str]:
        """Names the kinds of which more objects live than connections, which may keep a part of their last request."""
        own = (each for key, each in _objects_of_requests().items() if key not in self._of_earlier_tests)
        kept = Counter(type(each).__name__ for each in own)
        most = sum(len(node.loop.sockets) for node in self.groups.serving.values())
        return [name for name, count in kept.items() if count > most]

    async def send_all(self, samples: list[Sample]) -> list[int]:
        """Sends the requests at once, to each node, and returns their statuses."""
        sending = [self.send(node, sample) for node in self.nodes for sample in samples]
        return [status for status, _ in await asyncio.gather(*sending)]

    async def disconnect(self, node: Serving, sample: Sample, step: int) -> bool:
        """Sends the request, and cuts its connection after so many steps of the nodes. Returns whether it had as many.

        A step is an event that runs a node's callbacks or makes some ready. In the request's home, the link is cut.
        """
        world, after_event = self.groups.world, self.groups.world.after_event
        by_process = {each.loop.process: each for each in self.nodes}
        were_ready: set[Process] = set()

        def count_step(process: Process) -> None:
            nonlocal step
            after_event(process)
            if (stepped := by_process.get(process)) and (stepped.loop._ready or process in were_ready):
                (were_ready.add if stepped.loop._ready else were_ready.discard)(process)
                step -= 1
                if not step:
                    for socket in self._sockets_of_requests(stepped):
                        socket.lose_now()

        world.after_event = count_step
        try:
            await self.send(node, sample)
        finally:
            world.after_event = after_event
        return step <= 0

    def _sockets_of_requests(self, node: Serving) -> list:
        busy, outside = node.gateway._pipeline.busy, self.groups.outside
        return [each for each in node.loop.sockets if each.protocol in busy or each.peer.loop.process is outside]


@pytest.fixture
def trial() -> Trial:
    return Trial()


def test_a_cycle_is_found() -> None:
    def suspended(held: list) -> Iterator[None]:
        yield

    gc.collect()
    held: list = []
    held.append(suspended(held))
    next(held[0])
    del held
    assert any("generator" in cycle for cycle in collect_cycles())


@pytest.mark.parametrize("is_busy", [False, True], ids=["idle", "busy"])
def test_a_request_that_succeeds_or_is_refused_leaves_nothing(trial: Trial, is_busy: bool) -> None:
    failed = {}

    async def story() -> None:
        if is_busy:
            trial.keep_busy()
        for sample in trial.all:
            for node in trial.nodes:
                status, body = await trial.send(node, sample)
                if status >= 400:  # An earlier request may have removed what it names.
                    await trial.prepare(is_sqs=sample.is_sqs)
                    status, body = await trial.send(node, sample)
                if not 200 <= status < 400:
                    failed[sample.name] = status, body
            await trial.check(sample.name)
            await trial.send_all(list(sample.refused()))
            await trial.check(f"the refusals of {sample.name}")

    trial.run(story)
    assert failed.keys() == NEVER_SUCCEED, f"every_request.py needs an example that works: {failed}"


def test_a_client_that_disconnects_at_any_step_leaves_nothing(trial: Trial) -> None:
    async def story() -> None:
        trial.keep_busy()
        for sample in trial.all:
            await trial.prepare(is_sqs=sample.is_sqs)
            first, second = [(await trial.send(trial.nodes[1], sample))[0] for _ in range(2)]
            is_repeatable = second < 400 or first >= 400
            for node in trial.nodes:
                step, index = 1, 0
                while True:
                    if not is_repeatable and index != trial.nodes[1].service._engine.raft.applied_index:
                        await trial.prepare(is_sqs=sample.is_sqs)
                        index = trial.nodes[1].service._engine.raft.applied_index
                    if not await trial.disconnect(node, sample, step):
                        break
                    step += 1
                assert step > 1
            await trial.check(sample.name)

    trial.run(story)


@pytest.mark.parametrize("cause", ["no quorum", "cut off", "hung shard", "slow body"])
def test_a_request_that_reaches_its_deadline_leaves_nothing(trial: Trial, cause: str, monkeypatch) -> None:
    is_isolated = cause in ("no quorum", "cut off")
    if cause == "no quorum":  # The members answer each other, but commit nothing.
        monkeypatch.setattr(Contact, "_has_contact", lambda *_: True)

    async def story() -> None:
        groups, samples = trial.groups, trial.all
        trial.keep_busy()
        if is_isolated:
            for group in groups.groups.values():
                for host in group.hosts.values():
                    group.isolate(host)
        elif cause == "hung shard":
            for host in groups[HOME].hosts.values():
                groups.world.pause(host.process, 40 * US_PER_S)
        else:
            samples = [replace(sample, withholds_body=True) for sample in samples]
        assert (408 if cause == "slow body" else 504) in await trial.send_all(samples)
        if is_isolated:  # A node keeps the operations that it has sent until it learns their fate.
            for group in groups.groups.values():
                for host in group.hosts.values():
                    group.rejoin(host)
            for name in groups.groups:
                await groups.until_ok("GET", "/topics?consistency=linearizable", shard=name)
            await until(lambda: not trial.kept_kinds(), step_s=1)
        await trial.check(cause)

    trial.run(story, members=3 if is_isolated else 1)


@pytest.mark.parametrize("stopping", [0, 1], ids=["relaying", "home"])
@pytest.mark.parametrize("is_cut_off", [False, True], ids=["drained", "cut-off"])
def test_a_node_that_stops_leaves_nothing_of_its_requests(trial: Trial, stopping: int, is_cut_off: bool) -> None:
    async def story() -> None:
        node, groups = trial.nodes[stopping], trial.groups
        trial.keep_busy()
        if is_cut_off:
            groups[HOME].isolate(groups[HOME].leader())
        waiting = [replace(each, target=each.target.replace("=50", "=9000")) for each in trial.all]
        sending = begin(trial.send_all(waiting))
        await asyncio.sleep(0.02)
        assert node.gateway.inflight_count
        draining = node.loop.create_task(node.gateway.drain(0 if is_cut_off else 5000))
        statuses = await sending
        assert NO_RESPONSE in statuses or not is_cut_off
        await until(draining.done)
        await trial.check("the stop")

    trial.run(story, members=3 if is_cut_off else 1)
