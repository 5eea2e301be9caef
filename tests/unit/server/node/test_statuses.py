"""A queue's status in typical histories, which modelled workers play second by second on a real machine."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import pytest

from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Ordering, SetConsumer
from falconq_cluster.server.machine.commands.deliver import LeasePull, SettleKind
from falconq_cluster.server.machine.commands.topics import ConfigureTopic
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import Retention, TopicSettings
from tests.unit.server.gateway.rig import running_gateway
from tests.unit.server.machine.dead_topics import NONCE, settle
from tests.unit.server.node.watched_machine import Watched

TICKS = 2
"""The workers act this often in a second."""
UP, CATCHING, FALLING, NONE, STALLED = "keeping_up", "catching_up", "falling_behind", "no_workers", "stalled"


@dataclass
class History:
    """Each function takes the second, and `job_s` the job's offset."""

    seconds: int
    arrivals: Callable[[int], int]
    slots: Callable[[int], int]
    job_s: Callable[[int], float]
    statuses: list[str]
    """The statuses in their order, without those that last for only one sample."""


class Sample(NamedTuple):
    second: int
    status: str
    catch_up_ms: int | None
    growth: float
    is_behind: bool
    waiting: int
    running: int
    finished: int


class Queue(Watched):
    def step(self, ms: int) -> None:
        """Time passes in `play`, between the samples too."""

    def play(self, history: History) -> list[Sample]:
        given, later = TopicSettings(retention=Retention(acked=True), overflow="reject"), LaterTopicSettings()
        self.command(ConfigureTopic(0, "t", 0, is_change=False, given=given, later=later))
        self.wait(2)
        ends: dict[int, float] = {}
        samples, finished = [], 0
        for second in range(history.seconds):
            if count := history.arrivals(second):
                self.put("t", count)
            for tick in range(TICKS):
                now = second + tick / TICKS
                if done := [offset for offset, end in ends.items() if end <= now]:
                    settle(self, SettleKind.ACK, *done)
                    ends, finished = {key: end for key, end in ends.items() if end > now}, finished + len(done)
                if (free := history.slots(second) - len(ends)) > 0:
                    ends |= {offset: now + history.job_s(offset) for offset in self._take(free)}
                self.now_ms += 1000 // TICKS
            self.wait()
            for each in self.sampler.latest().consumers:
                figures = each.catch_up_ms, each.rates.backlog, each.name in self.sampler.behind
                samples.append(Sample(second, each.status, *figures, each.backlog, each.in_flight, finished))
        return samples

    def _take(self, count: int) -> list[int]:
        self.workers.heard([("t", "c")])
        ranges = self.result(LeasePull(0, "t", "c", count, 1 << 22, 3_600_000, 0, NONCE, 0)).ranges
        return [each.messages.offset + number for each in ranges for number in range(each.messages.count)]


def at(when: int, count: int) -> Callable[[int], int]:
    return lambda second: count * (second == when)


def since(when: int, count: int) -> Callable[[int], int]:
    return lambda second: count * (second >= when)


def always(value: float) -> Callable[[int], float]:
    return lambda _: value


DRAINING = {
    "a first worker on a backlog": History(175, at(0, 1000), since(40, 4), always(0.5), [CATCHING, UP]),
    "a burst": History(70, at(10, 400), since(0, 4), always(0.5), [UP, CATCHING, UP]),
    "restarted workers": History(
        180, at(0, 800), lambda second: 4 * (not 5 <= second < 50), always(0.5), [CATCHING, NONE, CATCHING, UP]
    ),
    "jobs of 40 s": History(330, at(0, 8), since(5, 1), always(40), [CATCHING, UP]),
    "jobs of 80 s": History(660, at(0, 8), since(5, 1), always(80), [CATCHING, UP]),
    "jobs of 80 s on four workers": History(420, at(0, 19), since(5, 4), always(80), [CATCHING, UP]),
    "workers that start one by one": History(420, at(0, 19), lambda second: min(second, 4), always(80), [CATCHING, UP]),
    "jobs of different lengths": History(330, at(0, 300), since(5, 4), lambda job: 1 + job * 5 % 7, [CATCHING, UP]),
}
OTHERS = {
    "a burst beside a trickle": History(
        100, lambda second: 1 + 400 * (second == 30), since(0, 4), always(0.5), [UP, CATCHING, UP]
    ),
    "a real overload": History(120, since(10, 12), since(0, 4), always(0.5), [UP, FALLING]),
    "an overload that ends": History(
        150, lambda second: 12 * (10 <= second < 80), since(0, 4), always(0.5), [UP, FALLING, CATCHING, UP]
    ),
    "an overload in batches": History(
        150, lambda second: 150 * (second % 10 == 5), since(0, 4), always(0.5), [UP, CATCHING, FALLING]
    ),
    "an overload with jobs of 40 s": History(
        400, lambda second: int(second % 15 == 5), since(0, 1), always(40), [UP, CATCHING, FALLING]
    ),
    "a hung job": History(120, at(0, 200), since(0, 1), lambda job: 999 if job == 40 else 0.5, [CATCHING, STALLED]),
    "a hung first job": History(330, at(0, 20), since(0, 1), always(999), [CATCHING, STALLED]),
    "a hung job beside others": History(
        90, at(0, 400), since(0, 4), lambda job: 999 if job == 9 else 0.5, [CATCHING, UP]
    ),
}


@pytest.fixture
async def queue():
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        yield Queue(rig)


@pytest.mark.parametrize("name", DRAINING | OTHERS)
async def test_the_status_follows_the_history_and_agrees_with_the_figures(queue, name):
    history = (DRAINING | OTHERS)[name]
    samples = queue.play(history)
    lasting = [status for status, same in groupby(each.status for each in samples) if len(list(same)) > 1]
    assert [status for status, _ in groupby(lasting)] == history.statuses
    for each in samples:
        assert each.status != FALLING or each.growth >= 0, each
        assert each.status != CATCHING or each.growth <= 0, each
        assert each.status != UP or each.waiting <= 5 * TICKS * history.slots(each.second), each
    assert samples[-1].is_behind == (history.statuses[-1] in (FALLING, STALLED))


@pytest.mark.parametrize("name", DRAINING)
async def test_without_arrivals_no_queue_falls_behind_and_its_estimate_is_right_within_a_factor_of_two(queue, name):
    history = DRAINING[name]
    samples = queue.play(history)
    assert [each for each in samples if each.status == FALLING] == []
    end = max(each.second for each in samples if each.waiting or each.running) + 1
    assert end < history.seconds
    # Nobody can foresee that the workers will stop, so the estimates count from their last start.
    start = max((second + 1 for second in range(history.seconds) if not history.slots(second)), default=0)
    finished_before = max((each.finished for each in samples if each.second < start), default=0)
    estimated = [each for each in samples if each.status == CATCHING and each.finished >= finished_before + 3]
    assert len(estimated) > 30
    for each in estimated:
        assert 0.5 <= (each.catch_up_ms or 0) / 1000 / (end - each.second) <= 2, each


async def test_a_first_worker_inherits_the_history_of_its_backlog(queue):
    queue.play(History(60, at(10, 1000), since(40, 4), always(0.5), []))
    backlogs = [point["backlog"] for point in (await queue.get("activity?topic=t&consumer=c"))["history"]]
    assert backlogs[:8] == [0, 0, *[1000] * 6]
    assert (await queue.consumer("t"))["backlogRate"] == pytest.approx(-8, abs=0.5)


@pytest.mark.parametrize(
    ("job_s", "status"), [(lambda job: 999 if job == 10 else 1, STALLED), (always(80), CATCHING)], ids=["hung", "long"]
)
async def test_a_job_that_holds_back_the_others_stalls_the_queue_only_if_it_hangs(queue, job_s, status):
    queue.put("t", 30)
    queue.command(SetConsumer(0, "t", "c", ConsumerSettings(ordering=Ordering.PARTITION)))
    samples = queue.play(History(200, always(0), since(0, 1), job_s, []))
    assert {(each.status, each.is_behind) for each in samples[100:]} == {(status, status == STALLED)}
