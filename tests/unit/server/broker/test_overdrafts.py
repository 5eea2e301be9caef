"""A token's quota beside a naive model of its topics: accepted work ends, and what it stores stays bounded (P29)."""

import math
import random
from collections import Counter, defaultdict, deque
from typing import NamedTuple

import pytest
from hypothesis import given
from hypothesis import strategies as st

from falconq_cluster.common.errors import FalconQError
from falconq_cluster.server.broker.api.publish import Options, PublishBatch
from falconq_cluster.server.broker.quotas.token_quotas import STORED_MS, Usage
from falconq_cluster.server.broker.room.overdrafts import RESERVES_MAX
from falconq_cluster.server.machine.room.rule import Claim, TopicSizes
from falconq_cluster.server.machine.stored_settings import Quotas

QUOTA, RESERVE_PERCENT = 100_000, 50
RESERVE = QUOTA * RESERVE_PERCENT // 100
PADDING_MAX = 2000


class Step(NamedTuple):
    """A write that a job needs in order to end."""

    topic: str
    count: int
    padding: int
    delay_ms: int = 0

    def batch(self):
        batch = PublishBatch(self.topic)
        for _ in range(self.count):
            batch.add(b'"%s"' % (b"x" * self.padding), options=Options(delay_ms=self.delay_ms))
        return batch


class Job(NamedTuple):
    size: int
    steps: tuple[Step, ...]


class Tenant:
    """One token's work queues, whose workers each take the first job and wait until its write passes."""

    def __init__(self, seed):
        self.random, self.now_ms, self.peak = random.Random(seed), 0, 0
        self.queues, self.backlogs, self.fed = defaultdict(deque), Counter(), Counter()
        self.fed_delayed, self.delayed = Counter(), Counter()
        self.usage = Usage(
            "token 'shop'", lambda: self.now_ms, lambda _: (self.backlogs.total(), 0, self.delayed.total())
        )
        self.usage.limit(Quotas(stored_bytes=QUOTA), ["*"])

    def sizes(self, topic):
        return TopicSizes(self.backlogs[topic], 0, self.fed[topic], 0, self.fed_delayed[topic], self.delayed[topic])

    def store(self, step, *later, is_circular=False):
        """Adds jobs without asking the quota, as another token does."""
        for record in step.batch().records:
            self.queues[step.topic].append(Job(len(record), later))
            self.backlogs[step.topic] += len(record)
            self.fed[step.topic] += 0 if is_circular else len(record)
        self.peak = max(self.peak, self.backlogs.total())

    def flood(self, size):
        """Fills the quota with jobs that no worker takes."""
        self.backlogs["idle"] += size

    def delay(self, topic, size):
        """Adds delayed messages without asking the quota."""
        for counter in (self.backlogs, self.fed, self.fed_delayed, self.delayed):
            counter[topic] += size

    def admits(self, step, claim):
        """Returns whether the quota admits the write, and charges it if so."""
        batch = step.batch()
        if not self.usage.has_room(batch.payload_bytes):
            try:
                self.usage.check_claim(batch, claim, self.sizes)
            except FalconQError:
                return False
        self.usage.take(step.count, batch.payload_bytes)
        return True

    def try_job(self, topic, *, forwards):
        """Returns whether the topic's first job has ended."""
        job = self.queues[topic][0]
        if job.steps:
            step = job.steps[0]
            claim = Claim(RESERVE_PERCENT, topic, step.topic == topic, int(forwards), job.size * forwards)
            if not self.admits(step, claim):
                return False
            self.store(*job.steps, is_circular=claim.is_circular)
        self.backlogs[topic] -= self.queues[topic].popleft().size
        return True

    def work(self, *, forwards, peak_max=math.inf):
        """Runs jobs until none has ended through several measurements of the usage, or until it exceeds `peak_max`."""
        idle_count = 0
        while idle_count < 4 and self.peak <= peak_max:
            busy = [topic for topic, jobs in self.queues.items() if jobs]
            self.random.shuffle(busy)
            ended = [self.try_job(topic, forwards=forwards) for topic in busy]
            idle_count = 0 if any(ended) else idle_count + 1
            self.now_ms += STORED_MS if idle_count else self.random.choice((1, 50, STORED_MS))

    @property
    def unfinished(self):
        return {topic: len(jobs) for topic, jobs in self.queues.items() if jobs}


paddings = st.integers(0, PADDING_MAX)
stages = st.lists(st.tuples(st.integers(1, 2), paddings), min_size=2, max_size=4)
floods = st.sampled_from([0, QUOTA, QUOTA + RESERVE, 10 * QUOTA])
seeds = st.integers(0, 2**32)


@given(st.lists(stages, min_size=1, max_size=6), floods, st.integers(0, QUOTA // 8), st.booleans(), seeds)
def test_pipelines_drain_however_full_the_quota_is(pipelines, flood, delayed_size, forwards, seed):
    tenant = Tenant(seed)
    tenant.flood(flood)
    for number, pipeline in enumerate(pipelines):
        steps = [Step(f"pipeline-{number}-{stage}", *each) for stage, each in enumerate(pipeline)]
        tenant.store(steps[0]._replace(count=20), *steps[1:])
        for step in steps:
            tenant.delay(step.topic, delayed_size)
    tenant.work(forwards=forwards)
    assert tenant.unfinished == {}


@given(st.lists(st.tuples(paddings, paddings), min_size=1, max_size=4), st.booleans(), seeds)
def test_circles_beyond_the_reserve_take_back_what_they_have_freed(circles, forwards, seed):
    tenant = Tenant(seed)
    tenant.flood(QUOTA + RESERVE)
    for number, sizes in enumerate(circles):
        large, small = (Step(f"circle-{number}", 1, each) for each in sorted(sizes, reverse=True))
        tenant.store(large._replace(count=40), small, large, small, large)
    tenant.work(forwards=forwards)
    assert tenant.unfinished == {}


@given(st.integers(1, 60), st.integers(200, PADDING_MAX), st.booleans(), seeds)
def test_jobs_that_multiply_stop_at_the_bound_in_any_number_of_topics(topic_count, padding, forwards, seed):
    tenant = Tenant(seed)
    for number in range(topic_count):
        tenant.store(*[Step(f"crawler-{number}", 1, padding), *[Step(f"crawler-{number}", 2, padding)] * 20])
    write_size = sum(map(len, Step("", 2, padding).batch().records))
    # The write that crosses the end of the reserve passes, and so does the one that crosses the end of the overdrafts.
    peak_max = QUOTA + RESERVE + RESERVES_MAX * RESERVE + 2 * write_size
    tenant.work(forwards=forwards, peak_max=peak_max)
    assert QUOTA < tenant.peak <= peak_max


def grow_by_delays(tenant, topic, claim, beside=lambda: None):
    """Makes each write into the topic a delayed message, as far as the quota allows. Returns the token's size."""
    for _ in range(1000):
        if tenant.admits(Step(topic, 1, PADDING_MAX), claim):
            tenant.backlogs[topic] += PADDING_MAX
            tenant.delayed[topic] += PADDING_MAX
        beside()
        tenant.now_ms += STORED_MS
    return tenant.backlogs.total()


def test_the_steps_of_a_flow_give_a_growing_circle_no_further_room():
    tenant = Tenant(0)

    def forward_step():
        assert tenant.admits(Step("parts", 1, 0), Claim(RESERVE_PERCENT, "steps", is_awaited=True))

    size = grow_by_delays(tenant, "pages", Claim(RESERVE_PERCENT, "pages", is_circular=True), forward_step)
    assert QUOTA + RESERVE <= size <= 2 * QUOTA


@pytest.mark.parametrize("flood", [0, QUOTA + RESERVE, 2 * QUOTA])
def test_a_stage_that_delays_its_jobs_gets_more_until_its_token_has_three_times_the_quota(flood):
    tenant = Tenant(0)
    tenant.flood(flood)
    size = grow_by_delays(tenant, "mails", Claim(RESERVE_PERCENT, "orders"))
    assert 3 * QUOTA <= size <= 3 * QUOTA + RESERVE // 2 + PADDING_MAX


def test_the_delayed_messages_that_others_keep_adding_take_no_room_of_a_stage():
    tenant = Tenant(0)
    tenant.flood(4 * QUOTA)
    for _ in range(100):
        tenant.store(Step("orders", 1, 0), Step("mails", 1, PADDING_MAX))
        assert tenant.try_job("orders", forwards=False)
        tenant.delay("mails", QUOTA // 10)
        tenant.now_ms += STORED_MS
        if len(tenant.queues["mails"]) == 2:
            assert tenant.try_job("mails", forwards=False)


def test_what_a_flow_adds_within_the_reserve_is_not_borrowed():
    tenant, claim = Tenant(0), Claim(RESERVE_PERCENT, "pages", is_circular=True, is_awaited=True)
    tenant.delay("reminders", QUOTA)
    for flood, count in ((2 * QUOTA, 1), (-2 * QUOTA, 20), (2 * QUOTA, 1)):
        tenant.flood(flood)
        tenant.now_ms += STORED_MS
        step = Step("pages", count, PADDING_MAX)
        assert tenant.admits(step, claim)
        tenant.store(step, is_circular=True)


def remind(tenant, topic, padding):
    """Lets a job write delayed messages into the topic until the quota refuses one. Returns their size."""
    step, size = Step(topic, 1, padding, delay_ms=1), 0
    while tenant.admits(step, Claim(RESERVE_PERCENT, "orders")):
        tenant.delay(topic, padding)
        tenant.now_ms += STORED_MS
        size += padding
    return size


@given(st.integers(1, 40), st.integers(500, RESERVE - 100), seeds)
def test_the_reminders_of_any_number_of_topics_leave_room_for_due_jobs(topic_count, padding, seed):
    tenant = Tenant(seed)
    tenant.flood(QUOTA + RESERVE)
    for number in range(topic_count):
        remind(tenant, f"reminders-{number}", padding)
    tenant.store(Step("orders", 10, 0), Step("mails", 1, PADDING_MAX))
    tenant.work(forwards=True)
    assert tenant.unfinished == {}


def test_delayed_writes_do_not_take_back_the_room_of_earlier_delayed_messages():
    tenant = Tenant(0)
    tenant.flood(QUOTA + RESERVE)
    tenant.delay("reminders", 2 * QUOTA)
    remind(tenant, "reminders", PADDING_MAX)
    tenant.backlogs["reminders"] = tenant.delayed["reminders"] = PADDING_MAX
    tenant.now_ms += STORED_MS
    assert 0 < remind(tenant, "reminders", PADDING_MAX) <= RESERVE // 2
