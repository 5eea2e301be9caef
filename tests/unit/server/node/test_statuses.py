"""A queue's status in typical histories, which modelled or recorded workers play second by second on a real machine."""

from collections.abc import Callable
from dataclasses import dataclass
from itertools import groupby
from typing import NamedTuple

import pytest

from falconq_cluster.server.broker.api.activity import HISTORY_MS
from falconq_cluster.server.machine.commands.consumers import ConsumerSettings, Ordering, SetConsumer
from falconq_cluster.server.machine.commands.deliver import LeasePull, SettleKind
from falconq_cluster.server.machine.commands.topics import ConfigureTopic
from falconq_cluster.server.machine.later_settings import LaterTopicSettings
from falconq_cluster.server.machine.stored_settings import Retention, TopicSettings
from tests.unit.server.gateway.rig import running_gateway
from tests.unit.server.machine.dead_topics import NONCE, settle
from tests.unit.server.node.recorded_histories import LOADS, Recording, recordings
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

    def _begin(self) -> None:
        given, later = TopicSettings(retention=Retention(acked=True), overflow="reject"), LaterTopicSettings()
        self.command(ConfigureTopic(0, "t", 0, is_change=False, given=given, later=later))
        self.wait(2)

    def _sample(self, second: int, finished: int) -> list[Sample]:
        self.wait()
        samples = []
        for each in self.sampler.latest().consumers:
            figures = each.catch_up_ms, each.rates.backlog, each.name in self.sampler.behind
            samples.append(Sample(second, each.status, *figures, each.backlog, each.in_flight, finished))
        return samples

    def replay(self, recording: Recording) -> list[Sample]:
        self._begin()
        running: list[int] = []
        samples, finished = [], 0
        for second, published in enumerate(recording.published):
            if published:
                self.put("t", published)
            if due := sum(recording.started[: second + 1]) - finished - len(running):
                running += self._take(due)
            if done := running[: recording.ended[second]]:
                settle(self, SettleKind.ACK, *done)
                running, finished = running[len(done) :], finished + len(done)
            self.now_ms += 1000
            samples += self._sample(second, finished)
        return samples

    def play(self, history: History) -> list[Sample]:
        self._begin()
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
            samples += self._sample(second, finished)
        return samples

    def _take(self, count: int) -> list[int]:
        self.workers.heard([("t", "c")])
        ranges = self.result(LeasePull(0, "t", "c", count, 1 << 22, 3_600_000, 0, NONCE, 0)).ranges
        return [each.messages.offset + number for each in ranges for number in range(each.messages.count)]


def at(when: int, count: int) -> Callable[[int], int]:
    return lambda second: count * (second == when)


def since(when: int, count: int) -> Callable[[int], int]:
    return lambda second: count * (second >= when)


def every(seconds: int, count: int, *, backlog: int = 0) -> Callable[[int], int]:
    """The bursts begin at second 5, and the first one has `backlog` more jobs."""
    return lambda second: count * (second % seconds == 5) + backlog * (second == 5)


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
# One worker finishes a job each second. An overload is shown from its third burst on.
BURSTS = {
    "bursts every 20 s above capacity": History(200, every(20, 30), always(1), always(1), [UP, CATCHING, FALLING]),
    "bursts every 20 s below capacity": History(
        200, every(20, 15, backlog=200), always(1), always(1), [UP, CATCHING]
    ),
    "bursts every minute above capacity": History(400, every(60, 90), always(1), always(1), [UP, CATCHING, FALLING]),
    "bursts every minute below capacity": History(
        400, every(60, 30, backlog=250), always(1), always(1), [UP, CATCHING]
    ),
    "bursts every minute that end in time": History(
        180, every(60, 40), always(1), always(1), [UP, *[CATCHING, UP] * 3]
    ),
    "bursts every ten minutes above capacity": History(
        2000, every(600, 700), always(1), always(1), [UP, CATCHING, FALLING]
    ),
    "bursts every ten minutes below capacity": History(
        2000, every(600, 300, backlog=1000), always(1), always(1), [UP, CATCHING]
    ),
    "bursts above capacity that stop": History(
        400, lambda second: every(60, 90)(second) * (second < 200), always(1), always(1),
        [UP, CATCHING, FALLING, CATCHING, UP],
    ),
    "bursts above capacity until more workers start": History(
        400, every(60, 120), lambda second: 1 + 2 * (second > 260), always(1), [UP, CATCHING, FALLING, CATCHING]
    ),
    "two bursts beside a trickle": History(
        300, lambda second: (second % 3 == 0) + 300 * (second in (5, 65)), always(2), always(1.5), [UP, CATCHING]
    ),
    "an overload that begins while a backlog shrinks": History(
        200, lambda second: at(5, 1000)(second) + since(100, 2)(second), always(1), always(1), [UP, CATCHING, FALLING]
    ),
}  # fmt: skip
HISTORIES = DRAINING | OTHERS | BURSTS


@pytest.fixture
async def queue():
    async with running_gateway(admin_tokens=["of-admins"]) as rig:
        yield Queue(rig)


@pytest.mark.parametrize("name", HISTORIES)
async def test_the_status_follows_the_history_and_agrees_with_the_figures(queue, name):
    history = HISTORIES[name]
    samples = queue.play(history)
    lasting = [status for status, same in groupby(each.status for each in samples) if len(list(same)) > 1]
    assert [status for status, _ in groupby(lasting)] == history.statuses
    for each in samples:
        assert each.status != FALLING or each.growth >= 0, each
        assert each.status != CATCHING or each.growth <= 0, each
        assert each.status != UP or each.waiting <= 5 * TICKS * history.slots(each.second), each
    lasts_long = (samples[-1].catch_up_ms or 0) > HISTORY_MS
    assert samples[-1].is_behind == (history.statuses[-1] in (FALLING, STALLED) or lasts_long)


@pytest.mark.parametrize("name", LOADS)
async def test_real_workers_fall_behind_from_the_third_burst_on_only_if_those_exceed_their_capacity(queue, name):
    third_s = 5 + 2 * LOADS[name].every_s
    samples = queue.replay(recordings()[name])
    is_overloaded = "above capacity" in name
    later = {(each.status, each.is_behind) for each in samples if each.second >= third_s + 5}
    assert later == {(FALLING, True) if is_overloaded else (CATCHING, False)}


async def test_the_estimate_counts_the_bursts_that_will_arrive_meanwhile(queue):
    samples = queue.play(History(900, every(60, 40, backlog=240), always(1), always(1), []))
    end = min(each.second for each in samples if each.second > 5 and each.status == UP)
    for each in samples[185:500]:
        assert 0.5 <= each.catch_up_ms / 1000 / (end - each.second) <= 2, each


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
